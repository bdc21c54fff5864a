# A worker on the cheapest spot GPU that SkyPilot finds. After a preemption, it continues on another one.
#
#   export ANABRANCH_URL='redis://…'    # from the join command that `anabranch up` or `anabranch invite` printed
#   sky jobs launch --secret ANABRANCH_URL deploy/skypilot.yaml    # once for each worker
#
# The run's server has to be reachable from there (docs/guides/networking.md).
name: anabranch-worker

resources:
  infra: aws # or azure, gcp: here and below
  accelerators: {L4: 1, A10G: 1, T4: 1}
  use_spot: true

workdir: . # a checkout of Anabranch

secrets:
  ANABRANCH_URL: null

# The image's python3 may be too old, so uv provides the interpreter.
setup: |
  set -e
  python3 -m venv ~/uv
  ~/uv/bin/pip install uv
  ~/uv/bin/uv venv --clear --python 3.14 ~/anabranch
  ~/uv/bin/uv pip install --python ~/anabranch/bin/python '.[worker,hf]'

# On a preemption notice, the worker exits with status 0. SkyPilot would consider the task done and not replace the
# machine, so the task keeps running until the machine is shut down.
run: |
  notice=$(mktemp -u)
  ~/anabranch/bin/anabranch worker --label skypilot --batch auto --spot aws --on-notice "touch $notice"
  status=$?
  sleep 1
  if [ -e "$notice" ]; then sleep infinity; fi
  exit $status
