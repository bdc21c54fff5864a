"""The model and the file-based rendezvous of the peer processes. Needs only torch."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import torch

PATIENCE_S = 60.0


def model(width: int, layers: int) -> torch.nn.Module:
    """A stack of square matrices."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return torch.nn.Sequential(*[torch.nn.Linear(width, width, bias=False) for _ in range(layers)])


def say(path: Path, text: str) -> None:
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").rename(path)


def together(folder: Path, what: str, rank: int, workers: int) -> None:
    """Once all of them are there."""
    say(folder / f"{what}-{rank}", "yes")
    for other in range(workers):
        read(folder / f"{what}-{other}")


def read(path: Path) -> str:
    """Once it is there."""
    until(path.exists, f"there is a file {path.name}")
    return path.read_text()


def until(done: Callable[[], bool], what: str) -> None:
    """Return once `done()`."""
    deadline = time.monotonic() + PATIENCE_S
    while not done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE_S:.0f} s in vain until {what}")
        time.sleep(0.005)
