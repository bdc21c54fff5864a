"""Fault-tolerant, low-communication distributed training for PyTorch.

`join` connects a training loop to a run and returns a `Participation`, and `Job` divides that loop's work among the
workers. `Muon` is an optional inner optimizer, and `evaluator` measures held-out loss. These names load lazily, so
`import anabranch` does not need torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION as __version__

if TYPE_CHECKING:
    from anabranch.workers.evaluator import evaluator
    from anabranch.workers.job.job import Job
    from anabranch.workers.joining import Session, join
    from anabranch.workers.muon import Muon
    from anabranch.workers.participation import Participation

__all__ = ["Job", "Muon", "Participation", "Session", "__version__", "evaluator", "join"]


def __getattr__(name: str) -> Any:
    modules = {"Job": "job.job", "Muon": "muon", "Participation": "participation", "Session": "session"}
    modules["join"] = "joining"
    if name in __all__:
        return getattr(import_module(f"anabranch.workers.{modules.get(name, name)}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
