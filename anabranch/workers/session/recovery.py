"""Decides what a job's worker does when its training has exploded."""

from __future__ import annotations

import logging
from collections import deque

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobStatus

log = logging.getLogger("anabranch.worker")

MAX_DIVERGENCES = 5  # A worker gives up if its weights become non-finite so often
WITHIN_STEPS = 1000  # within so many of the job's steps.


class Recovery:
    """Decides whether a worker whose training has diverged goes back to the last merged weights or gives up."""

    def __init__(self) -> None:
        self._setbacks: int | None = None
        self._diverged_at: deque[float] = deque(maxlen=MAX_DIVERGENCES)

    def must_go_back(self, job: JobStatus) -> bool:
        """Whether the host has newly found the training unstable, so that all unmerged work must be dropped."""
        is_new = self._setbacks is not None and job.setbacks > self._setbacks
        self._setbacks = job.setbacks
        if is_new:
            log.warning("the training became unstable with long steps: continuing from the last merged weights")
        return is_new

    def count_divergence(self, job: JobStatus) -> None:
        """Raise `UsageError` if replacing the non-finite weights evidently does not help."""
        self._diverged_at.append(job.done / job.recipe.batch)
        if len(self._diverged_at) == MAX_DIVERGENCES and self._diverged_at[-1] - self._diverged_at[0] < WITHIN_STEPS:
            raise UsageError(
                f"the training has diverged: this worker's weights became NaN or infinite {MAX_DIVERGENCES} times. "
                "Lower the learning rate, or check the data. To train on regardless, set job.stop_on_divergence=false"
            )
