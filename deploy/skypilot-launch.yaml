# A worker of a launched script on the cheapest spot GPU that SkyPilot finds. After a preemption, it joins again from
# another one. Run this in your project's folder, once for each worker:
#
#   pip wheel --no-deps --wheel-dir wheels PATH-TO-ANABRANCH
#   export ANABRANCH_URL='rediss://…'    # from the join command of `anabranch up --stay`
#   sky jobs launch --secret ANABRANCH_URL --env COMMAND='python train.py' skypilot-launch.yaml
#
# The host has to be reachable from there (docs/guides/networking.md). A worker's files end with its machine, so let the script
# write to a mounted bucket, or get the model with `anabranch export` on the host.
name: anabranch-launch

resources:
  infra: aws # or azure, gcp: here and below
  accelerators: {L4: 1, A10G: 1, T4: 1}
  use_spot: true

workdir: . # with the script, requirements.txt and wheels/

envs:
  COMMAND: python train.py

secrets:
  ANABRANCH_URL: null

# The image's python3 may be too old, so uv provides the interpreter.
setup: |
  set -e
  python3 -m venv ~/uv
  ~/uv/bin/pip install uv
  ~/uv/bin/uv venv --clear --python 3.14 ~/anabranch
  ~/uv/bin/uv pip install --python ~/anabranch/bin/python -r requirements.txt wheels/anabranch-*.whl

# On a preemption notice, the script sends its work and ends with SIGTERM's status. SkyPilot would take that for a
# failure and not replace the machine, so the task keeps running until the machine is shut down.
run: |
  export PATH=~/anabranch/bin:$PATH
  anabranch launch --label skypilot --spot aws -- sh -c "exec $COMMAND"
  status=$?
  if [ $status = 143 ]; then sleep 600; fi
  exit $status
