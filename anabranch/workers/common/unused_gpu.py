"""Finds a GPU that the installed torch cannot use, so that a worker does not fall back to its CPU unnoticed."""

from __future__ import annotations

import logging
import os
import platform
import re
import subprocess
from pathlib import Path

import torch

log = logging.getLogger("anabranch.worker")

_AMD_DRIVER = Path("/dev/kfd")
_INSTALL = "install a matching build from https://pytorch.org/get-started/locally/"


def warn_of_training_on_the_cpu(model: torch.nn.Module) -> None:
    """Most scripts take the CPU without a word if torch finds no GPU, and Accelerate's settings can ask for it."""
    if any(parameter.device.type != "cpu" for parameter in model.parameters()):
        return
    if torch.cuda.is_available():
        log.warning("the script's model is on the CPU, although torch can use a GPU of this machine")
    elif not torch.backends.mps.is_available():
        warn_of_unused_gpu("The script trains on the CPU")


def warn_of_unused_gpu(ending: str) -> None:
    """Call this when torch has found no accelerator. `ending` is the warning's last sentence."""
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):  # The GPUs are hidden on purpose.
        return
    gpu = _nvidia_gpu()
    if gpu:
        driver = f"check CUDA_VISIBLE_DEVICES, update the driver for CUDA {torch.version.cuda}, or "
        remedy = driver + _INSTALL if torch.version.cuda else _INSTALL
    elif _AMD_DRIVER.exists():
        gpu = "AMD"
        remedy = f"check the permissions of {_AMD_DRIVER}, and {_INSTALL}"
    elif (platform.system(), platform.machine()) == ("Darwin", "arm64"):
        gpu = "Apple silicon"
        remedy = f"update macOS, or {_INSTALL}"
    else:
        return
    log.warning(
        "this machine has a GPU (%s) that torch %s cannot use: %s. %s", gpu, torch.__version__, remedy, ending
    )


def _nvidia_gpu() -> str | None:
    try:
        listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, errors="replace", timeout=10, check=False)
    except OSError, subprocess.TimeoutExpired:
        return None
    if "version mismatch" in listed.stdout:
        return "NVIDIA, whose updated driver needs a reboot"
    found = re.search(r"^GPU \d+: ([^(\n]+)", listed.stdout, re.MULTILINE)
    if not found:
        return None
    return found[1].strip()
