"""Prints whether the environment's torch can compute on the first visible NVIDIA GPU."""

from __future__ import annotations

import importlib
import importlib.util
import json
import runpy
import sys
import warnings
from pathlib import Path


def probe() -> dict[str, str]:
    """Return torch's `build`, and the `problem` or "". Both are empty without torch, which a wrapper may provide."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return {"build": "", "problem": ""}
    version = runpy.run_path(str(Path(spec.origin).with_name("version.py")))  # Importing torch takes seconds.
    if not version.get("cuda"):
        return {"build": version["__version__"], "problem": "this build has no CUDA"}
    return {"build": f"{version['__version__']} for CUDA {version['cuda']}", "problem": _try_a_kernel()}


def _try_a_kernel() -> str:
    """`is_available` is also true for a GPU that is too new or too old for the build's kernels."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            torch = importlib.import_module("torch")
            torch.ones(2, device="cuda").sum().item()
    except Exception as error:
        lines = str(error).splitlines() or [type(error).__name__]
        return lines[0][:200].rstrip(".")
    return ""


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(probe())}\n")
