"""Describes the hardware of a measurement, without the host name."""

from __future__ import annotations

import os
import subprocess
import timeit
from functools import cache
from pathlib import Path

import numpy as np

from anabranch.commands.gpu_check.report import processor as processor


def cores() -> int | None:
    return os.cpu_count()


def resident_bytes(pid: int | str = "self") -> int:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:  # not Linux
        return 0


def copy_ns() -> float:
    """Return the nanoseconds to copy one float32 in main memory, the yardstick for CPU times."""
    source, target = np.ones((2, 1 << 25), np.float32)
    return 1e9 * min(timeit.repeat(lambda: np.copyto(target, source), number=1, repeat=7)) / source.size


@cache
def commit() -> str:
    """The checkout's commit when this process first asked, or "" outside a git checkout."""
    try:
        found = subprocess.run(
            ["git", "rev-parse", "--short", "HEAD"], cwd=Path(__file__).parent, capture_output=True
        )
    except OSError:
        return ""
    return found.stdout.decode().strip()
