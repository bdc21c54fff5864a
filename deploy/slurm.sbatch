#!/bin/bash
# A job array with one worker per GPU. A task that is preempted or reaches its time limit leaves the run and is
# requeued. `anabranch stop` completes the tasks, and `scancel` ends them.
#
#   (umask 077; echo 'rediss://…' > ~/.anabranch-url)    # the URL from the join command of `anabranch up`
#   sbatch --partition PARTITION deploy/slurm.sbatch --batch auto    # further arguments go to the worker
#
# Submit it with `anabranch` on PATH. The URL is in a file because Slurm stores a job's environment.
#SBATCH --job-name=anabranch
#SBATCH --array=0-3
#SBATCH --gres=gpu:1
#SBATCH --cpus-per-task=4
#SBATCH --mem=32G
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

ANABRANCH_URL=$(cat "${ANABRANCH_URL_FILE:-$HOME/.anabranch-url}") || exit 2
export ANABRANCH_URL

# Slurm requeues a preempted task, but not one that times out. Ask for that two minutes before the limit.
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
end=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$task" --format %e)
if [[ $end =~ ^[0-9]+$ ]]; then
  (sleep $((end - $(date +%s) - 120)) && scontrol requeue "$task") &
else
  echo "the end time is '$end', so this task will not be requeued at a time limit" >&2
fi

# With exec, the worker receives Slurm's SIGTERM exactly once; a second one would stop it immediately. SIGKILL follows
# after KillWait, which is 30 s by default.
exec anabranch worker --name "slurm-$task" --label slurm --drain-s 20 "$@"
