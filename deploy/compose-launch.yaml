# A host, and workers that share a training script, on one Docker host:
#
#   docker compose -f deploy/compose-launch.yaml up --build --scale worker=3
#   docker compose -f deploy/compose-launch.yaml cp host:/home/anabranch/run ./run    # then `anabranch export run weights`
#
# The status page is on http://127.0.0.1:8765/. For your own script, change the worker's command and its `scripts`
# folder. For GPUs, copy the `deploy` section of the gpu-worker in ../compose.yaml. After a change, the same
# Compose command starts the next job.
name: anabranch-launch

x-confined: &confined
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  host:
    <<: *confined
    build:
      context: ..
      target: orchestrator
    # The URL names this service, whose address changes with every new container.
    command: ["up", "--dir", "run", "--stay", "--host", "host", "--port", "6379", "--page-host", "0.0.0.0", "--page-port", "8765", "--drain-s", "90"]
    ports:
      - "127.0.0.1:8765:8765"
    volumes:
      - run-data:/home/anabranch/run
      - host-cache:/home/anabranch/.cache
    healthcheck:
      test: ["CMD", "test", "-s", "run/url"]
      interval: 2s
      start_period: 5m
    restart: unless-stopped
    stop_grace_period: 2m # merges finish, and a checkpoint is written (--drain-s)

  worker:
    <<: *confined
    build:
      context: ..
      target: worker
    # The URL is read from the host's folder, so no password is in this file or in the environment.
    command: ["launch", "--label", "compose", "run", "--", "python", "scripts/train.py", "--output", ".cache/output"]
    volumes:
      - run-data:/home/anabranch/run:ro
      - ../examples:/home/anabranch/scripts:ro
      - cache:/home/anabranch/.cache
    depends_on:
      host:
        condition: service_healthy
    restart: on-failure:3 # A worker that crashed joins again, and one that has finished stays down.
    stop_grace_period: 1m # time to finish the current step and send its work

volumes:
  cache:
  host-cache:
  run-data:
