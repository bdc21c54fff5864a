"""Reads and sets the counters with which Lightning tracks its epochs, batches and optimizer steps."""

from __future__ import annotations

import copy
from dataclasses import dataclass, is_dataclass
from typing import Any

from anabranch.engines.job_worker.progress import EpochPosition

_SCHEDULED = {"lr", "momentum", "betas"}


@dataclass(frozen=True)
class SavedCounters:
    """A copy of Lightning's progress counters and scheduled rates, from which they can be restored."""

    counters: list[dict[str, Any]]
    scheduled: list[dict[str, Any]]  # the scheduled values of each parameter group


class Counters:
    """Reads and sets the counters with which a Lightning trainer tracks its epochs, batches and steps."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        # The objects that hold counters are listed once, because their `state_dict` is too slow for every step.
        self._trackers = [
            self._loop.batch_progress,
            self._loop.automatic_optimization.optim_progress,
            self._loop.manual_optimization.optim_step_progress,
        ]
        for tracker in self._trackers:  # The list grows by the trackers within these.
            self._trackers += filter(is_dataclass, vars(tracker).values())

    def save(self) -> SavedCounters:
        scheduled = [{key: copy.copy(group[key]) for key in group.keys() & _SCHEDULED} for group in self._groups()]
        return SavedCounters([vars(tracker).copy() for tracker in self._trackers], scheduled)

    def load(self, saved: SavedCounters) -> None:
        for tracker, counters in zip(self._trackers, saved.counters, strict=True):
            vars(tracker).update(counters)
        for group, scheduled in zip(self._groups(), saved.scheduled, strict=False):
            group.update(scheduled)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._trainer.optimizers for group in optimizer.param_groups]

    def set_batch(self, index: int) -> None:
        """Make the batch with this index the next one of the epoch."""
        _set_all(self._loop.batch_progress.current, index)

    def resume(self, step: int, position: EpochPosition, accumulation: int) -> None:
        """Continue with the step after a checkpoint's `step`, in whichever hook that checkpoint was saved."""
        fit_loop = self._trainer.fit_loop
        is_within_epoch = position.index and fit_loop.restarted_mid_epoch
        if not is_within_epoch:
            _set_all(fit_loop.epoch_progress.current, position.epoch)
            _set_all(fit_loop.epoch_progress.total, position.epoch)
            fit_loop.on_iteration_done()
        self._loop.on_iteration_done()
        self._loop.val_loop.on_iteration_done()
        batches = self._loop.batch_progress
        unfinished = 0  # batches of a step that the checkpoint had begun
        if position.index:
            unfinished = batches.current.ready % accumulation
        _set_all(batches.total, batches.total.ready - unfinished)
        self._loop._batches_that_stepped = step


def _set_all(tracker: Any, count: int) -> None:
    tracker.ready = count
    tracker.started = count
    tracker.processed = count
    tracker.completed = count
