"""Gives this worker its slice of a batch, if all checks allow one."""

from __future__ import annotations

import threading
from typing import Any

from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.slicing.slice_check import SliceCheck, SliceObstacle
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits, Slicer
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker


class SliceChoice:
    """Gives this worker its slice of each batch, if all checks allow the batch to be split.

    Any thread may call `choose`. The training thread calls `exchange` after each step.
    """

    def __init__(
        self, limits: SliceLimits, check: SliceCheck, batches: BatchTracker, examination: Examination
    ) -> None:
        self.check = check
        self._limits = limits
        self._slicer = Slicer(limits)
        self._batches = batches
        self._examination = examination
        self._evidence = examination.evidence

    @property
    def is_allowed(self) -> bool:
        return self.check.allows_slices and self._evidence.allows_slices and not self._batches.combines_loaders

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch, status: LoopStatus) -> Any:
        """Return the indices to load, which are this worker's slice or all of them."""
        batch.take()
        if not status.others or not self._may_slice(source, batch) or self.check.wants_whole_batch():
            return indices
        own = indices[self._slicer.slice_of(batch.whole, status.offset, status.part)]
        batch.size = len(own)
        return own

    @property
    def _has_evidence(self) -> bool:
        drops_batches = self._examination.is_complete and not self._evidence.stores_batches
        return self._batches.may_slice and self.is_allowed and drops_batches

    def _may_slice(self, source: LoaderPass, batch: TrackedBatch) -> bool:
        # An epoch's short last batch stays whole, because each of its slices would be another shape.
        is_short = source.batch_size not in (None, batch.whole)
        return self._has_evidence and not is_short and self._can_slice(source)

    def _can_slice(self, source: LoaderPass) -> bool:
        return source.has_indices and (self._limits.splits_own_batches or not source.has_own_batches)

    def fits_a_deal(self, source: LoaderPass, batch: TrackedBatch) -> bool:
        """In lockstep, whether the parts of a deal can divide this batch. All replicas give the same answer."""
        return batch.whole == self._limits.batch and self._can_slice(source) and not source.is_stateful

    def votes_for_slices(self, step: int) -> bool:
        """In lockstep, whether this replica allows slices of the batch that is drawn after this step."""
        return self._has_evidence and not self.check.wants_whole_step(step)

    @property
    def lockstep_obstacle(self) -> str:
        """Why a job without accumulation can no longer divide its steps. It completes "the script …"."""
        source = self._batches.source
        if not self.is_allowed:
            return "has a single batch in each step, which must stay whole"
        if source is not None and not (self._can_slice(source) and source.batch_size in (None, self._limits.batch)):
            return "has changed to batches of another size or kind"
        return ""

    def exchange(self, whole_step_reason: str) -> None:
        """Forbid slices if the script has shown an obstacle, and share the verdict with the other workers."""
        source = self._batches.source
        if whole_step_reason:
            self.check.refuse(SliceObstacle.WHOLE_STEPS, whole_step_reason)
        elif self._evidence.stores_batches:
            self.check.refuse(SliceObstacle.STORED_BATCHES)
        elif source is not None and source.thread != threading.get_ident():
            self.check.refuse(SliceObstacle.OTHER_THREAD)
        self.check.exchange()
