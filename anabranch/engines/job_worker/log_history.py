"""The training metrics that a job's trainers have logged, for the workers that have not trained at those steps."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from anabranch.engines.job_worker.metrics import shareable
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.queue.protocol.messages import FACT_LIMIT

MAX_ENTRIES = 1024  # The job's facts also need room for its evaluations.
ENTRY_BYTES = 1024


class LogHistory:
    """Shares one kind of a trainer's log entries with the workers that missed them. All ranks make the same calls.

    A job with more than `MAX_ENTRIES` keeps an even sample. A site with its own data neither gives nor takes any.
    """

    def __init__(self, worker: JobWorker, kind: str, interval: float) -> None:
        """The script logs such an entry after each `interval` of steps."""
        self._worker = worker
        self._kind = kind
        self._interval = max(1, math.ceil(interval))
        self._stride = math.ceil(worker.total_steps / self._interval / MAX_ENTRIES)

    def _key(self, step: int) -> str:
        return f"{self._kind} log at {self._worker.to_job_step(step)}"

    def _is_kept(self, step: int) -> bool:
        return not self._worker.script.own_data and step // self._interval % self._stride == 0

    def get(self, step: int) -> dict[str, Any] | None:
        """Return the entry that follows `step` steps, if any worker has added it."""
        entry: dict[str, Any] | None = self._worker.known(self._key(step)) if self._is_kept(step) else None
        return entry

    def add(self, step: int, metrics: Mapping[str, Any]) -> None:
        if self._is_kept(step) and metrics:
            self._worker.propose(self._key(step), shareable(metrics, "loss", FACT_LIMIT // ENTRY_BYTES))
