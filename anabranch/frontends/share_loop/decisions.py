"""The values on which the workers of a loop agree, named by the point of the loop at which each was given."""

from __future__ import annotations

from collections import Counter
from typing import Any

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.identity.disclosure.values import storable


class SharedDecisions:
    """Lets a loop's workers agree on values. After each `move_to`, the n-th `agree` returns the same on all."""

    def __init__(self, worker: JobWorker) -> None:
        self._worker = worker
        self._point = "the start"
        self._calls: Counter[str] = Counter()

    def move_to(self, point: str) -> None:
        self._point = point
        self._calls.clear()

    def agree(self, name: str, value: Any) -> Any:
        self._calls[name] += 1
        key = f"{name} at {self._point}, call {self._calls[name]}"
        return self._worker.agree(key, [storable(name, value)], comparable_only=True)[0]

    def is_writer(self, name: str) -> bool:
        """A script that gets a finished job may be the only one that runs."""
        worker = self._worker
        if worker.complete and not worker.has_trained:
            return True
        return bool(worker.agree(f"writer at {self._point}", name) == name)
