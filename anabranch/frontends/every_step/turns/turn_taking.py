"""Follows the script from batch to batch, and lets it train this worker's batches and repeat the others'.

There are three ways to tell where a batch begins:

- Usually the script takes one batch at a time from a loader. Another worker's batch is then not loaded, and the
  script gets a copy of this worker's last one.
- Otherwise the script gets its own data. If its steps accumulate independent backward passes, each is a batch.
- In any other loop, each whole step counts as a batch.
"""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import torch

from anabranch.frontends.backward import BackwardPass
from anabranch.frontends.every_step.membership.link import RunLink
from anabranch.frontends.every_step.patches.loaders import LoaderPass, TrackedBatch
from anabranch.frontends.every_step.repetition.replay import Obstacle, Replay
from anabranch.frontends.every_step.tracking.batches import BatchTracker
from anabranch.frontends.every_step.turns.dealing import Dealer, DealtBatch, further_indices
from anabranch.frontends.every_step.turns.running_statistics import RunningStatistics
from anabranch.job.memory_guard import MemorySearch
from anabranch.workers.sampling.examples import leaves


class TurnTaking:
    """The worker calls these methods in the order in which they stand here. Any thread may call `choose`.

    Attributes:
        batch: The batch that the script is processing, or None between two passes over its loader.
        step_batches: Those that have had a backward pass in the current step.
    """

    def __init__(
        self,
        link: RunLink,
        tracker: BatchTracker,
        replay: Replay,
        model: torch.nn.Module,
        stack: ExitStack,
        *,
        accumulated_passes: int,
    ) -> None:
        """`accumulated_passes` counts the independent backward passes of the first step, or is 0."""
        self._link = link
        self._tracker = tracker
        self._replay = replay
        self._dealer = Dealer()
        self._memory_search = MemorySearch(model, None, stack)
        self._statistics = RunningStatistics(model)
        stack.callback(self._statistics.restore)
        self._accumulation = accumulated_passes
        self._index = 0  # Where no loader counts the batches, this does.
        self._follows_loader = tracker.takes_one_at_a_time
        self._has_used_batch = True  # The current batch has had a backward pass.
        first = tracker.step_batches
        if not self._follows_loader:
            first = [tracker.batch or TrackedBatch(1, 1)] * max(1, accumulated_passes)
        # Every worker has trained the whole first step, before it joined.
        self.step_batches = [TrackedBatch(batch.whole, batch.size, 1.0) for batch in first]
        self.batch: TrackedBatch | None = self.step_batches[-1]

    @property
    def obstacle(self) -> Obstacle | None:
        return self._replay.obstacle

    @property
    def _needs_record(self) -> bool:
        status = self._link.status
        return self.obstacle is None and (status.turns is not None or not status.part)

    def _turn(self, index: int) -> DealtBatch:
        status = self._link.status
        if not status.part:
            return DealtBatch(0.0)
        if status.turns is None:
            return DealtBatch(1.0)
        return self._dealer.turn(status.turns, index)

    # --- batches from a loader ----------------------------------------------------------------------------

    def _can_replace(self, source: LoaderPass) -> bool:
        return self._follows_loader and source.read_ahead is not None and source.is_in_order

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch) -> Any:
        """Decide about a training batch that is about to be loaded, and return its indices."""
        status = self._link.status
        position = self._tracker.position + len(source.unused) + len(source.drawn)
        # A spare that has caught up may get turns before this batch arrives.
        if not self._can_replace(source) or (not status.part and position >= status.position):
            return indices
        turn = self._turn(position)
        batch.share = turn.share
        if turn.is_further and source.is_shuffled and status.turns is not None:
            return further_indices(indices, len(source.dataset), status.turns)
        is_full = source.batch_size in (None, batch.whole)
        if not turn.share and is_full and source.can_skip and self.obstacle is None:
            batch.is_loaded = not source.stand_in.is_discarded
        return indices

    def before_batch(self) -> None:
        """The script asks its training loader for a batch."""
        if self._follows_loader:
            self._end_batch()

    def deliver(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets for a training batch that was loaded."""
        if not self._can_replace(source):
            return data
        if batch.share is None:
            batch.share = self._turn(self._tracker.position + len(source.unused)).share
        if source.stand_in.is_stored:
            self._replay.obstacle = Obstacle.STORED_BATCHES
        # A script may skip an epoch's short last batch, so every worker must see that one.
        if not self._needs_record or batch.size < batch.whole or _is_short(source, batch, data):
            return data
        if not batch.share and source.stand_in.is_ready:
            batch.is_copy = True
            return source.stand_in.copy()
        batch.is_kept = source.stand_in.keep(data)
        return data

    def after_batch(self, source: LoaderPass) -> None:
        """The training loader has delivered a batch or has ended. A script that reads ahead takes an earlier one."""
        if not self._follows_loader:
            return
        place = self._tracker.place_of_current(source)
        if place is None:
            return
        batch = source.unused[place]
        if batch.share is None:
            batch.share = self._turn(self._tracker.position + place).share
        self._begin_batch(batch, is_repeated=batch.is_copy, is_recorded=batch.is_kept)

    # --- batches without one ------------------------------------------------------------------------------

    def _begin_unloaded_batch(self) -> None:
        self._index += 1
        batch = TrackedBatch(1, 1, self._turn(self._index).share)
        self._end_batch()
        self._begin_batch(batch, is_repeated=not batch.share, is_recorded=self._needs_record)

    def _begin_batch(self, batch: TrackedBatch, *, is_repeated: bool, is_recorded: bool) -> None:
        self.batch = batch
        self._has_used_batch = False
        source = self._tracker.source
        may_carry_state = source is None or not source.is_shuffled  # Shuffled batches do not continue each other.
        if is_repeated and self.obstacle is None:
            self._replay.repeat(may_carry_state=may_carry_state)
            return
        if batch.share and self.obstacle is None:
            self._statistics.speed_up(batch.share)
        if is_recorded and self.obstacle is None:
            self._replay.record()
        elif not self._needs_record:
            self._replay.forget()
        if self._needs_record and may_carry_state:
            self._memory_search.begin_step([])

    def _end_batch(self) -> None:
        self.batch = None
        self._replay.end()
        self._statistics.restore()
        self._memory_search.stop_tracing()
        if self._memory_search.memories:
            self._replay.obstacle = Obstacle.CARRIED_STATE

    def pause(self) -> None:
        """The script evaluates or saves, and may copy its model."""
        self._replay.pause()
        self._statistics.restore()

    # --- backward passes and steps ------------------------------------------------------------------------

    @property
    def has_used_batch(self) -> bool:
        return self._has_used_batch

    def before_backward(self, backward: BackwardPass, loaded: list[TrackedBatch]) -> TrackedBatch:
        """Return the batch of this pass. `loaded` has the loader's batches that it is the first to use."""
        if self.batch is None:  # Nothing has announced this batch, so every worker trains it.
            self.batch = TrackedBatch(1, 1, 1.0 if self._link.status.part else 0.0)
            self._has_used_batch = False
        batch = self.batch
        if loaded and batch is not loaded[-1]:
            batch.whole = loaded[-1].whole
            batch.size = loaded[-1].size
        if any(one.is_copy for one in loaded) and not self._tracker.replayed:  # A stored copy is data like any other.
            batch.share = 0.0
        if not self._has_used_batch:
            self._has_used_batch = True
            self.step_batches.append(batch)
        self._replay.before_backward(backward)
        return batch

    def after_backward(self) -> None:
        if self._follows_loader or not self._accumulation:
            return
        if len(self.step_batches) < self._accumulation:
            self._begin_unloaded_batch()
        else:  # The optimizer's step comes next.
            self._end_batch()

    def end_step(self) -> list[TrackedBatch]:
        """Return the step's batches."""
        batches = self.batches_of_step()
        self.step_batches = []
        if self._accumulation and not self._follows_loader:
            self._accumulation = len(batches)
        return batches

    def batches_of_step(self) -> list[TrackedBatch]:
        """A step without a backward pass of its own belongs to the current batch."""
        return self.step_batches or [self.batch or TrackedBatch(1, 1, 1.0)]

    def begin_step(self, *, is_between_batches: bool) -> None:
        """A GAN's discriminator may step several times before the script is done with its batch."""
        if not is_between_batches:
            return
        self._follows_loader = self._tracker.takes_one_at_a_time
        if not self._follows_loader:
            self._begin_unloaded_batch()
        else:
            self._memory_search.stop_tracing()
            self._has_used_batch = False


def _is_short(source: LoaderPass, batch: TrackedBatch, data: Any) -> bool:
    if source.batch_size is None:
        return False
    if not source.is_stream:
        return batch.whole < source.batch_size
    sizes = [len(leaf) for leaf in leaves(data) if isinstance(leaf, torch.Tensor) and leaf.ndim]
    return bool(sizes) and max(sizes) < source.batch_size
