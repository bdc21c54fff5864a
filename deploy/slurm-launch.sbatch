#!/bin/bash
# A job array whose tasks share one training script. They may start at different times. A task that is preempted or
# reaches its time limit sends its work, is requeued and joins again. All tasks complete when the script ends.
#
#   (umask 077; echo 'rediss://…' > ~/.anabranch-url)    # the URL from the join command of `anabranch up --stay`
#   sbatch --partition PARTITION deploy/slurm-launch.sbatch python examples/train.py
#   sbatch --gres=gpu:4 deploy/slurm-launch.sbatch torchrun --standalone --nproc-per-node gpu train.py
#
# Submit it with `anabranch` on PATH. The URL is in a file because Slurm stores a job's environment. With --stay, the
# host still has the result for a task that leaves the queue after the others have finished.
#SBATCH --job-name=anabranch
#SBATCH --array=0-2
#SBATCH --gres=gpu:1
#SBATCH --cpus-per-task=4
#SBATCH --mem=32G
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

ANABRANCH_URL=$(cat "${ANABRANCH_URL_FILE:-$HOME/.anabranch-url}") || exit 2
export ANABRANCH_URL

# Slurm requeues a preempted task, but not one that times out. Ask for that two minutes before the limit. The outer
# parentheses detach the timer, because `launch` waits for its own child processes.
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
end=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$task" --format %e)
if [[ $end =~ ^[0-9]+$ ]]; then
  ( (sleep $((end - $(date +%s) - 120)) && scontrol requeue "$task") & )
else
  echo "the end time is '$end', so this task will not be requeued at a time limit" >&2
fi

exec anabranch launch --name "slurm-$task" --label slurm -- "$@"
