# A run on one Docker host: Redis, the synchronizer with its page, and CPU or GPU workers.
#
#   (umask 077; echo "ANABRANCH_PASSWORD=$(openssl rand -hex 24)" > .env)    # every Compose command needs this
#   docker compose up --build --scale worker=3
#   docker compose --profile gpu up --build --scale worker=0    # needs the NVIDIA Container Toolkit
#
# The status page is on http://127.0.0.1:8765/. Workers on other machines need Redis' port published on an
# address they can reach; keep the password long, or use a tunnel.
name: anabranch

x-url: &url
  ANABRANCH_URL: redis://:${ANABRANCH_PASSWORD:?set a long random password}@redis:6379/0?run=compose

# Containers run unprivileged on a read-only file system.
x-confined: &confined
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

# The cache holds models, tokenized text and compiled kernels. A tmpfs would belong to root and fill the memory.
x-member: &member
  <<: *confined
  build:
    context: .
    target: worker
  environment: *url
  volumes:
    - cache:/home/anabranch/.cache
  depends_on:
    - orchestrator
  restart: on-failure
  stop_grace_period: 30s # time to finish the current step and leave (--drain-s, 10 s)

services:
  redis:
    image: redis:7.4-alpine
    command:
      - redis-server
      - --appendonly
      - "yes"
      - --appendfsync
      - everysec
      - --auto-aof-rewrite-min-size # avoids frequent rewrites; the file reaches this size even for small models
      - 2gb
      - --save
      - ""
      - --maxmemory-policy
      - noeviction
      - --requirepass
      - ${ANABRANCH_PASSWORD:?set a long random password}
    volumes:
      - redis-data:/data
    healthcheck:
      test: ["CMD-SHELL", "redis-cli -a \"$$ANABRANCH_PASSWORD\" --no-auth-warning ping | grep -q PONG"]
      interval: 5s
      timeout: 3s
      retries: 10
      start_period: 1h # Redis does not answer while it loads a large run
    environment:
      ANABRANCH_PASSWORD: ${ANABRANCH_PASSWORD:?set a long random password}
    restart: unless-stopped

  orchestrator:
    <<: *confined
    build:
      context: .
      target: orchestrator
    command: ["synchronizer", "--dir", "/home/anabranch/run", "--page-host", "0.0.0.0", "--page-port", "8765", "--drain-s", "90"]
    environment: *url
    ports:
      - "127.0.0.1:8765:8765"
    volumes:
      - run-data:/home/anabranch/run
      - orchestrator-cache:/home/anabranch/.cache
    depends_on:
      redis:
        condition: service_healthy
    restart: on-failure # not after `anabranch stop`
    stop_grace_period: 2m # merges finish, and a checkpoint is written (--drain-s)

  worker:
    <<: *member
    command: ["worker", "--label", "compose"]

  gpu-worker:
    <<: *member
    profiles: [gpu]
    command: ["worker", "--label", "compose", "--device", "all"]
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: all, capabilities: [gpu]}

  evaluator:
    <<: *member
    command: ["evaluator"]

volumes:
  cache:
  orchestrator-cache:
  redis-data:
  run-data:
