"""Fault-tolerant, low-communication distributed training for PyTorch.

`share` divides a training loop's work among the workers of a run, and returns a `Loop`. At a lower level, `join`
connects a loop to a run and returns a `Participation`, and `Job` deals out its batches. `Muon` is an optional inner
optimizer, and `evaluator` measures held-out loss. `connect` makes a notebook a worker, and `is_sender` tells
a script whether to upload for its job. These names load lazily, so `import anabranch` does not need torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION as __version__

if TYPE_CHECKING:
    from anabranch.engines.job_worker.job import Job
    from anabranch.frontends.notebook import connect
    from anabranch.frontends.share_loop.interface import Loop
    from anabranch.frontends.share_loop.share import share
    from anabranch.hook.trackers.hub_pushes import is_sender
    from anabranch.workers.evaluator import evaluator
    from anabranch.workers.joining import Session, join
    from anabranch.workers.muon import Muon
    from anabranch.workers.session.participation import Participation

__all__ = [
    "Job",
    "Loop",
    "Muon",
    "Participation",
    "Session",
    "__version__",
    "connect",
    "evaluator",
    "is_sender",
    "join",
    "share",
]

_MODULES = {
    "Job": "anabranch.engines.job_worker.job",
    "Loop": "anabranch.frontends.share_loop.interface",
    "Muon": "anabranch.workers.muon",
    "Participation": "anabranch.workers.session.participation",
    "Session": "anabranch.workers.session",
    "connect": "anabranch.frontends.notebook",
    "evaluator": "anabranch.workers.evaluator",
    "is_sender": "anabranch.hook.trackers.hub_pushes",
    "join": "anabranch.workers.joining",
    "share": "anabranch.frontends.share_loop.share",
}


def __getattr__(name: str) -> Any:
    if name in _MODULES:
        return getattr(import_module(_MODULES[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
