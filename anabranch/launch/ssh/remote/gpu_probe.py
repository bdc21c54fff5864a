"""Prints whether the environment's torch can compute on the first visible GPU. The argument is its `Backend`."""

from __future__ import annotations

import importlib
import importlib.util
import json
import runpy
import sys
import warnings
from pathlib import Path
from typing import Literal

Backend = Literal["CUDA", "ROCm", "MPS"]

_VERSION_FIELDS = {"CUDA": "cuda", "ROCm": "hip"}


def probe(backend: str) -> dict[str, str]:
    """Return torch's `build`, and the `problem` or "". Both are empty without torch, which a wrapper may provide."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return {"build": "", "problem": ""}
    version = runpy.run_path(str(Path(spec.origin).with_name("version.py")))  # Importing torch takes seconds.
    build = version["__version__"]
    if backend == "MPS":
        return {"build": build, "problem": _try_a_kernel("mps")}
    toolkit = version.get(_VERSION_FIELDS[backend])
    if not toolkit:
        return {"build": build, "problem": f"this build has no {backend}"}
    return {"build": f"{build} for {backend} {toolkit}", "problem": _try_a_kernel("cuda")}  # ROCm uses that name too.


def _try_a_kernel(device: str) -> str:
    """`is_available` is also true for a GPU that is too new or too old for the build's kernels."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch = importlib.import_module("torch")
            torch.ones(2, device=device).sum().item()
    except Exception as error:
        lines = str(error).splitlines() or [type(error).__name__]
        return lines[0][:200].rstrip(".")
    return ""


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(probe(sys.argv[1]))}\n")
