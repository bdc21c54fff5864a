#!/bin/bash
# A job array whose tasks share one training script. They may start at different times. A task that is preempted or
# reaches its time limit sends its work, is requeued and joins again. All tasks complete when the script ends.
#
#   sbatch --partition PARTITION deploy/slurm-launch.sbatch python examples/train.py
#   sbatch --gres=gpu:4 deploy/slurm-launch.sbatch torchrun --standalone --nproc-per-node gpu train.py
#
# Submit it with `anabranch` on PATH, from a folder that the nodes share. One task also runs the host, in
# runs/slurm-JOB. If that task is requeued, another one takes over from the same folder.
#
# To use a host elsewhere, start it with --stay and put its URL into a file, because Slurm stores a job's environment:
#
#   (umask 077; echo 'rediss://…' > ~/.anabranch-url)
#SBATCH --job-name=anabranch
#SBATCH --array=0-2
#SBATCH --gres=gpu:1
#SBATCH --cpus-per-task=4
#SBATCH --mem=32G
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append

task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
folder=runs/slurm-$SLURM_ARRAY_JOB_ID
url_file=${ANABRANCH_URL_FILE:-$HOME/.anabranch-url}
[[ -n $ANABRANCH_URL_FILE || -e $url_file ]] || url_file=
ask_every_s=${ANABRANCH_ASK_EVERY_S:-20} # Slurm's controller is shared, so it is asked rarely.
host= worker= url= leaving= asked_at=-$ask_every_s

is_alive() { [[ -n $1 ]] && kill -0 "$1" 2>/dev/null; }

finish() { # Send a process SIGTERM, and return its exit status.
  kill "$1" 2>/dev/null
  while is_alive "$1"; do wait "$1"; done
  wait "$1"
}

tasks_in() { squeue --noheader --array --jobs "$SLURM_ARRAY_JOB_ID" --states "$1" --format %i; }

# The link host.N names the Nth task that has hosted, and its node. Only one task can create a link, also over NFS.
find_host() {
  local number=0 holder= node= running
  while [[ -L $folder/host.$((number + 1)) ]]; do ((number += 1)); done
  read -r holder node < <(readlink "$folder/host.$number")
  if [[ -z $host ]] && ((SECONDS - asked_at >= ask_every_s)); then
    asked_at=$SECONDS
    if running=$(tasks_in RUNNING,SUSPENDED,COMPLETING) && ! grep -vx "$task" <<<"$running" | grep -qx "$holder" &&
      ln -s "$task $SLURMD_NODENAME" "$folder/host.$((++number))" 2>/dev/null; then
      node=$SLURMD_NODENAME
      start_host "$number"
    fi
  fi
  [[ -e $folder/ready.$number ]] && found=$(sed -E "s/@[^/]*:/@$node:/" "$folder/url")
}

start_host() { # Its join command has the password, which must stay out of Slurm's log.
  anabranch up --dir "$folder" --host 0.0.0.0 --tls --stay 2>&1 > >(
    while IFS= read -r line; do
      if [[ $line == "join with:"* ]]; then touch "$folder/ready.$1"; else echo "$line"; fi
    done
  ) &
  host=$!
}

# Slurm requeues a preempted task, but not one that times out. Ask for that two minutes before the limit.
end=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$task" --format %e)
[[ $end =~ ^[0-9]+$ ]] || { echo "the end time is '$end', so this task is not requeued at a limit" >&2; end=; }
is_late() { [[ -n $end ]] && (($(date +%s) > end - 120)); }

trap 'leaving=1' TERM
if [[ -n $url_file ]]; then found=$(cat "$url_file") || exit 2; else mkdir -p -m 700 "$folder" || exit 2; fi
until [[ -n $leaving ]] || { [[ -n $worker ]] && ! is_alive "$worker"; }; do
  [[ -n $url_file ]] || find_host
  if [[ -n $host ]] && ! is_alive "$host"; then
    echo "the host has failed" >&2
    [[ -z $worker ]] || finish "$worker"
    exit 2
  fi
  if [[ $found != "$url" ]]; then # A worker cannot follow its host to another node, so it starts again.
    [[ -z $worker ]] || finish "$worker"
    url=$found
    ANABRANCH_URL=$url anabranch launch --name "slurm-$task" --label slurm -- "$@" &
    worker=$!
  fi
  if is_late && scontrol requeue "$task"; then end=; fi
  sleep 1
done

# Slurm's signal has reached the worker too, and a second one would end it before it has sent its work.
status=143
if [[ -n $worker ]]; then
  while is_alive "$worker"; do wait "$worker"; done
  wait "$worker"
  status=$?
fi
if [[ -n $host ]]; then # The other tasks still need the final model.
  while [[ $status == 0 && -z $leaving ]] && ! is_late && tasks_in RUNNING | grep -qvx "$task"; do
    sleep "$ask_every_s"
  done
  if [[ -n $leaving ]]; then wait "$host"; else finish "$host"; fi
fi
exit "$status"
