# One image for both roles: `--target orchestrator` has no torch, `--target worker` has it.
FROM python:3.14-slim AS orchestrator
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY anabranch ./anabranch
RUN pip install --no-cache-dir . && useradd --create-home --uid 1000 anabranch
USER anabranch
WORKDIR /home/anabranch
# A new volume takes the owner of the folder that it is mounted on.
RUN mkdir -m 0700 run .cache
ENTRYPOINT ["anabranch"]

FROM orchestrator AS worker
USER root
# Triton compiles a launcher with the C compiler when it first runs a GPU kernel.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*
# pip installs CUDA by default. For a smaller image, name a CPU index: --build-arg PIP_ARGS='--index-url ...'.
ARG PIP_ARGS=""
RUN pip install --no-cache-dir ${PIP_ARGS} torch && pip install --no-cache-dir '/src[worker,hf]' bitsandbytes
# Compiled kernels need a folder that is writable and allows execution, which Docker's tmpfs does not.
ENV TRITON_CACHE_DIR=/home/anabranch/.cache/triton \
    TORCHINDUCTOR_CACHE_DIR=/home/anabranch/.cache/inductor \
    CUDA_CACHE_PATH=/home/anabranch/.cache/cuda
USER anabranch
