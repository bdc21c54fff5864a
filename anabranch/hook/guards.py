"""Ends a script of `launch --on` as soon as it turns out to need something that its worker was not given.

The launcher gives each worker one GPU, and placeholders for the large outputs of earlier launches. Most scripts need
no more. Any other leaves a mark and exits, and the launcher starts it again with what it needs. This module runs at
the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import io
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from types import ModuleType
from typing import Any, NoReturn

from anabranch.hook import marks
from anabranch.hook.wrapping import wrap_safe_open

#: These start a process for each GPU, as programs or as modules.
RANK_LAUNCHERS = frozenset(
    {
        "torchrun",
        "torch.distributed.run",
        "torch.distributed.launch",
        "accelerate-launch",
        "accelerate.commands.launch",
        "deepspeed",
    }
)


def starts_ranks(program: str, arguments: list[str]) -> bool:
    """Whether a program, given by its name, starts a process for each GPU."""
    return program in RANK_LAUNCHERS or (program == "accelerate" and arguments[:1] == ["launch"])


def check_program(own_folder: str, program: str) -> None:
    """End a process that is about to start its own ranks on the worker's one GPU."""
    if starts_ranks(program, sys.argv[1:]):
        _halt(own_folder, marks.NEEDS_ALL_GPUS, f"{program} starts its own process for each GPU")


def check_visible_gpus(own_folder: str, own_gpu: str) -> None:
    """End a script that has chosen its own GPUs.

    Otherwise all workers of the machine would train on the GPU that the script names.
    """
    if os.environ.get("CUDA_VISIBLE_DEVICES") != own_gpu:
        _halt(own_folder, marks.NEEDS_ALL_GPUS, "the script chooses its GPUs itself, by CUDA_VISIBLE_DEVICES")


def check_device_map(own_folder: str, device_map: Mapping[str, object]) -> None:
    """End a script whose model is spread over several devices.

    With `device_map="auto"`, the layers that do not fit into the one GPU have gone to the CPU or the disk.
    """
    if len(set(map(str, device_map.values()))) > 1:
        _halt(own_folder, marks.NEEDS_ALL_GPUS, "the model does not fit into one GPU")


def check_file(own_folder: str, file: Any, mode: str) -> None:
    """End a script that opens a placeholder for reading."""
    if (
        "w" in mode
        or "x" in mode
        or not isinstance(file, str | bytes | os.PathLike)
        or not marks.is_placeholder(file)
    ):
        return
    with io.FileIO(file) as placeholder:
        stays_at_home = placeholder.read() == marks.NAME_ONLY
    is_log = "a" in mode and "+" not in mode  # The launcher keeps its earlier part.
    is_model_card = os.path.basename(os.fsdecode(file)) == "README.md"  # PEFT reads it only to rewrite it.
    if stays_at_home and (is_log or is_model_card):
        os.truncate(file, 0)
        return
    with suppress(OSError):  # The launcher finds the file by this time, which not every file system sets itself.
        os.utime(file, ns=(time.time_ns(), os.stat(file).st_mtime_ns))
    _halt(own_folder, marks.NEEDS_OUTPUTS, f"the script reads {os.fsdecode(file)}, which is an earlier output")


def watch_safetensors(own_folder: str, safetensors: ModuleType) -> None:
    """Apply `check_file` to safetensors. That library opens its files without Python's `open`."""

    def checked(file: Any) -> Any:
        check_file(own_folder, file, "r")
        return file

    wrap_safe_open(safetensors, checked)


def _halt(own_folder: str, mark: str, reason: str) -> NoReturn:
    """Leave a mark and exit.

    An exception would not do: a script that catches it would train from scratch instead of resuming.
    """
    with suppress(OSError):
        os.write(2, os.fsencode(f"anabranch: {reason}\n"))
    marks.add(own_folder, mark)
    os._exit(2)
