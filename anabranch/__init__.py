"""Fault-tolerant, low-communication distributed training for PyTorch.

`share` divides a training loop's work among the workers of a run, and returns a `Loop`. At a lower level, `join`
connects a loop to a run and returns a `Participation`, and `Job` deals out its batches. `Muon` is an optional inner
optimizer, and `evaluator` measures held-out loss. `connect` makes a notebook a worker. These names load lazily,
so `import anabranch` does not need torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION as __version__

if TYPE_CHECKING:
    from anabranch.workers.evaluator import evaluator
    from anabranch.workers.job.job import Job
    from anabranch.workers.joining import Session, join
    from anabranch.workers.loop.interface import Loop
    from anabranch.workers.loop.share import share
    from anabranch.workers.muon import Muon
    from anabranch.workers.notebook import connect
    from anabranch.workers.session.participation import Participation

__all__ = ["Job", "Loop", "Muon", "Participation", "Session", "__version__", "connect", "evaluator", "join", "share"]


def __getattr__(name: str) -> Any:
    modules = {"Job": "job.job", "Muon": "muon", "Participation": "session.participation", "Session": "session"}
    modules |= {"join": "joining", "Loop": "loop.interface", "share": "loop.share", "connect": "notebook"}
    if name in __all__:
        return getattr(import_module(f"anabranch.workers.{modules.get(name, name)}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
