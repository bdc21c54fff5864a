"""Prints whether the environment's torch can compute on each GPU.

The arguments are a `Backend` and the GPUs, as CUDA_VISIBLE_DEVICES names them. Without any, the first visible one is
tried.
"""

from __future__ import annotations

import importlib.util
import json
import os
import runpy
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Literal, TypedDict

Backend = Literal["CUDA", "ROCm", "MPS"]

KERNEL_S = 300.0  # to import torch from a slow disk and start the GPU
_VERSION_FIELDS = {"CUDA": "cuda", "ROCm": "hip"}
# `is_available` is also true for a GPU that is too new or too old for the build's kernels.
_KERNEL = """
import sys
try:
    import torch
    torch.ones(2, device=sys.argv[1]).sum().item()
except Exception as error:
    print("\\n" + (str(error).splitlines() or [type(error).__name__])[0])
    sys.exit(1)
"""


class Trial(TypedDict):
    """The name of torch's build, and why it cannot use some GPUs. The first visible GPU has the name ""."""

    build: str
    problems: dict[str, str]


def probe(backend: str, gpus: Sequence[str]) -> Trial:
    """Try the GPUs at the same time. An environment without torch passes, because a wrapper may provide that."""
    gpus = gpus or [""]
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return Trial(build="", problems={})
    version = runpy.run_path(str(Path(spec.origin).with_name("version.py")))  # Importing torch takes seconds.
    build = version["__version__"]
    device = "mps"
    if backend != "MPS":
        toolkit = version.get(_VERSION_FIELDS[backend])
        if not toolkit:
            return Trial(build=build, problems=dict.fromkeys(gpus, f"this build has no {backend}"))
        build = f"{build} for {backend} {toolkit}"
        device = "cuda"  # ROCm uses that name too.
    with ThreadPoolExecutor() as pool:
        problems = zip(gpus, pool.map(partial(_try_a_kernel, device), gpus), strict=True)
    return Trial(build=build, problems={gpu: problem for gpu, problem in problems if problem})


def _try_a_kernel(device: str, gpu: str) -> str:
    """Each GPU gets a process, because a broken one can crash it, or keep CUDA from starting for all that it sees."""
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    if gpu:
        variables["CUDA_VISIBLE_DEVICES"] = gpu
    command = [sys.executable, "-P", "-c", _KERNEL, device]
    try:
        ended = subprocess.run(command, env=variables, capture_output=True, timeout=KERNEL_S, check=False)
    except subprocess.TimeoutExpired:
        return f"it has not run a kernel within {KERNEL_S:g} s"
    if ended.returncode == 1 and ended.stdout.strip():
        return ended.stdout.strip().splitlines()[-1].decode(errors="replace")[:200].rstrip(".")
    return f"it has crashed with status {ended.returncode}" if ended.returncode else ""


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(probe(sys.argv[1], sys.argv[2:]))}\n")
