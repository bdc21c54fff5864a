"""Follows the script from batch to batch, and lets it train this worker's batches and repeat the others'.

There are three ways to tell where a batch begins:

- Usually the script takes one batch at a time from a loader. Another worker's batch is then not loaded, and the
  script gets a copy of this worker's last one.
- If it reads several loaders, stores its batches or fetches the next one before its backward pass, or if a copy might
  be taken for another batch, the script gets its own data. If its steps accumulate independent backward passes, each
  is a batch.
- In any other loop, each whole step counts as a batch.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.dealing import Dealer, DealtBatch, LockstepDealer, further_indices
from anabranch.frontends.unchanged_loop.evidence.examination import WINDOW_BATCHES, Examination
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.patches.stand_ins import cloned
from anabranch.frontends.unchanged_loop.repetition.repeater import Repeater
from anabranch.frontends.unchanged_loop.states import BatchContent, BatchState, Shortcuts, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.accounts import StepAccounts
from anabranch.frontends.unchanged_loop.structures import with_tensors
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_of
from anabranch.frontends.unchanged_loop.tracking.modes import ScriptMode
from anabranch.frontends.unchanged_loop.turns.running_statistics import RunningStatistics
from anabranch.frontends.unchanged_loop.turns.skipped_turns import SkippedTurns
from anabranch.workers.sampling.examples import leaves

REMEMBERED_STEPS = 4  # An epoch's last step may be shorter than the others.


class TurnTaking:
    """Lets the script train this worker's batches, and gives it a repetition in place of each other worker's.

    The worker calls these methods in the order in which they stand here. Any thread may call `choose`.

    Attributes:
        batch: The batch that the script is processing, or None between two passes over its loader.
        step_batches: Those that have had a backward pass in the current step.
    """

    def __init__(
        self,
        link: RunLink,
        tracker: BatchTracker,
        mode: ScriptMode,
        repeater: Repeater,
        examination: Examination,
        statistics: RunningStatistics,
        accounts: StepAccounts,
        skipped_turns: SkippedTurns,
        lockstep: LockstepDealer,
        *,
        accumulated_passes: int,
        resumed_steps: int,
    ) -> None:
        """`accumulated_passes` counts the independent backward passes of the first step, or is 0.

        The script's checkpoint has the `resumed_steps` of this job.
        """
        self._link = link
        self._tracker = tracker
        self._mode = mode
        self._repeater = repeater
        self._examination = examination
        self._evidence = examination.evidence
        self._dealer = Dealer()
        self._lockstep = lockstep
        self._statistics = statistics
        self._accumulation = accumulated_passes
        self._accounts = accounts
        self._skipped_turns = skipped_turns
        self._skips_batches = False  # other than its first ones
        self._has_changed_ways = False  # of telling where a batch begins, after it has repeated one
        self._has_irregular_steps = False  # as when each one ends after enough tokens
        self._is_in_backward = False
        self._begun_batches = 0
        self._first_node = 0  # of autograd, in the current batch
        self._unused_nodes = range(0)  # of a batch that the script has left before a backward pass
        self._sums_batches = False  # Such nodes have reached a later batch's loss.
        # Where no loader counts the turns, one of these two does.
        self._used_batches = resumed_steps * accumulated_passes
        self._steps = resumed_steps
        self._step_position = tracker.position  # at which the current step has begun
        self._step_lengths: deque[int] = deque([1], maxlen=REMEMBERED_STEPS)
        self._follows_loader = tracker.takes_one_at_a_time
        first = tracker.step_batches
        if not self._follows_loader:
            first = [tracker.batch or TrackedBatch(1, 1)] * max(1, accumulated_passes)
        # Every worker has trained the whole first step, before it joined.
        self.step_batches = [TrackedBatch(batch.whole, batch.size, BatchState.TRAINED) for batch in first]
        self.batch: TrackedBatch | None = self.step_batches[-1]

    @property
    def needs_record(self) -> bool:
        status = self._link.status
        if self._lockstep.is_active:
            return self._evidence.obstacle is None and self._lockstep.is_dividing
        return self._evidence.obstacle is None and (status.turns is not None or not status.part)

    @property
    def lockstep_obstacle(self) -> str:
        """Why the workers cannot be sure to give each batch to exactly one of them. It completes "the script …"."""
        if self._skips_batches and self._follows_loader:  # Otherwise the backward passes count the turns.
            return "skips some of its batches"
        if self._has_changed_ways:
            return "has changed how it takes its batches"
        if not (self._follows_loader or self._accumulation):
            return "neither takes one batch at a time from a loader, nor accumulates independent ones"
        return ""

    @property
    def may_act_at_random(self) -> bool:
        """Whether the script may be computing a batch with this worker's own draws, as for self-conditioning."""
        if not self._tracker.has_loader:
            return not self._repeater.needs_shared_draws
        return self.batch is not None and self.batch.state in (BatchState.OWN, BatchState.FOREIGN)

    @property
    def _may_repeat(self) -> bool:
        return self._evidence.shortcuts is Shortcuts.ALLOWED

    @property
    def divides_steps(self) -> bool:
        """Whether the batches of one step go to different workers."""
        return max(self._step_lengths) > 1 and not self._accounts.needs_whole_steps

    @property
    def _deals_unforeseeable_steps(self) -> bool:
        """Whether the workers take whole steps in turn, and only the true data can show where those end."""
        return self._accounts.needs_whole_steps and (self._skips_batches or self._has_irregular_steps)

    def _deal(self, batch: TrackedBatch, index: int | None) -> bool:
        """Without an `index`, all workers but the spares train the batch. Return whether it is a further one."""
        if self._lockstep.is_active:
            self._lockstep.deal(batch, self._steps, self._place_of(index), may_repeat=self._may_repeat)
            return False
        status = self._link.status
        if self._accounts.needs_whole_steps and self._follows_loader:
            ahead = 0 if index is None else index - self._step_position
            batch.step = self._steps + ahead // max(self._step_lengths)
        is_undecided = self._accounts.is_undecided and self.divides_steps
        if self._may_repeat and not status.part:
            turn = DealtBatch(0.0)
        elif self._may_repeat and status.turns is not None and index is not None and not is_undecided:
            turns = self._dealer.in_force(status.turns, self._tracker.position)
            batch.share = turns.share
            if batch.step is None:
                turn = self._dealer.turn(turns, index)
            else:
                turn = self._dealer.step_turn(turns, batch.step)
        else:
            turn = DealtBatch(1.0)
        if turn.share:
            batch.take(turn.share)
        else:
            batch.leave()
        return turn.is_further

    def _place_of(self, index: int | None) -> int | None:
        """Count the batches between the beginning of the current step and this one, or return None if uncertain."""
        if index is None or not (self._follows_loader or self._accumulation):
            return None
        return index - self._step_position if self._follows_loader else len(self.step_batches)

    # --- batches from a loader ----------------------------------------------------------------------------

    def _can_replace(self, source: LoaderPass) -> bool:
        is_followed = self._follows_loader and source.read_ahead is not None and source.is_in_order
        # A script may skip batches by their content, and a worker without a part would never get another to copy.
        may_lack_part = self._lockstep.is_active or not self._link.status.part
        skips_copies = may_lack_part and self._tracker.skipped_slices > (source.read_ahead or 0) + 1
        return is_followed and not skips_copies and self._may_copy(source)

    def _may_copy(self, source: LoaderPass) -> bool:
        """A copy that is trained in another batch's place would meet that one's cached targets.

        The last batches of a pass reach a script that holds several without any sign of where one begins.
        """
        is_certain = source.read_ahead == 0 or (source.read_ahead == 1 and source.is_read_ahead_observed)
        if self._evidence.has_other_data and not is_certain:
            return False
        if self._evidence.stores_batches or self._sums_batches or source.stand_in.failure is not None:
            return False
        return not self._deals_unforeseeable_steps

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch) -> Any:
        """Decide about a training batch that is about to be loaded, and return its indices."""
        status = self._link.status
        position = self._tracker.position + len(source.unused) + len(source.drawn)
        if not (self._may_repeat and self._can_replace(source) and self._mode.is_shown_to_train(source)):
            return indices
        may_get_turns = not status.part and position >= status.position  # before this batch arrives
        if may_get_turns and not self._lockstep.is_active:
            return indices
        if self._deal(batch, position) and source.is_shuffled and status.turns is not None:
            return further_indices(indices, len(source.dataset), status.turns)
        is_full = source.batch_size in (None, batch.whole)
        if not batch.is_own and is_full and source.can_skip and source.stand_in.is_ready:
            batch.content = BatchContent.COPY
        return indices

    def before_batch(self, source: LoaderPass) -> None:
        """The script asks its training loader for a batch."""
        if (
            self._follows_loader
            and self.batch is not None
            and self.batch.state in (BatchState.OWN, BatchState.FOREIGN)
        ):
            self._unused_nodes = range(self._first_node, torch._C._autograd._get_sequence_nr())
            if self._unused_nodes and not self._examination.is_complete:  # It would take a sum for a carried state.
                self._follows_loader = False
        if self._follows_loader and not self._tracker.reads_across(source):
            self._end_batch()

    def deliver(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets for a training batch."""
        if not self._can_replace(source):
            return data
        if not self._examination.is_complete:
            with suppress(Exception):  # Only a tensor that the dataset lacks can show that the script keeps it.
                data = with_tensors(data, cloned)
        if not batch.is_copy:
            data = self._keep_or_replace(source, batch, data)
        self._examination.receive(batch, data)
        return data

    def _keep_or_replace(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        is_certain = self._mode.is_shown_to_train(source)
        if batch.state is BatchState.UNDEALT:
            self._deal(batch, self._tracker.position + len(source.unused) if is_certain else None)
        # A script may skip an epoch's short last batch, so every worker must see that one.
        if not self.needs_record or batch.size < batch.whole or _is_short(source, batch, data):
            return data
        if not batch.is_own and is_certain and source.stand_in.is_ready:
            batch.content = BatchContent.COPY
            return source.stand_in.copy()
        if source.stand_in.keep(data):
            batch.content = BatchContent.KEPT
        return data

    def after_batch(self, source: LoaderPass) -> None:
        """The training loader has delivered a batch or has ended. A script that reads ahead takes an earlier one."""
        if not self._follows_loader:
            return
        place = self._tracker.place_of_current(source)
        if place is None:
            return
        batch = source.unused[place]
        is_outdated = batch.state in (BatchState.OWN, BatchState.FOREIGN) and not self._may_repeat
        if batch.state is BatchState.UNDEALT or is_outdated:
            self._deal(batch, None)
        self._begin_batch(batch, is_repeated=batch.is_copy, is_recorded=batch.content is BatchContent.KEPT)

    # --- batches without one ------------------------------------------------------------------------------

    def _begin_unloaded_batch(self) -> None:
        self._end_batch()
        tracker = self._tracker
        self._repeater.choose_draws(None if tracker.has_loader else (tracker.position, len(self.step_batches)))
        batch = TrackedBatch(1, 1)
        self._deal(batch, self._used_batches if self._accumulation else self._steps)
        self._begin_batch(batch, is_repeated=not batch.is_own, is_recorded=self.needs_record)

    def _begin_batch(self, batch: TrackedBatch, *, is_repeated: bool, is_recorded: bool) -> None:
        """Make this the current batch, and tell the repeater to repeat, record or only watch it."""
        self.batch = batch
        self._begun_batches += 1
        self._first_node = torch._C._autograd._get_sequence_nr()
        self._examination.begin_batch(batch)
        if is_repeated and self._may_repeat:
            source = self._tracker.source
            holds_several = source is not None and source.is_exhausted and (source.read_ahead or 0) > 1
            self._repeater.repeat(has_own_data=holds_several or not self._follows_loader)
            return
        if batch.is_own:
            self._statistics.speed_up(self._lockstep.share if self._lockstep.is_active else batch.share)
        if is_recorded and self._evidence.obstacle is None:
            self._repeater.record(has_own_data=not self._follows_loader)
            return
        if not self.needs_record:
            self._repeater.forget()
        self._repeater.watch()

    def _end_batch(self) -> None:
        self.batch = None
        self._repeater.end()
        self._statistics.restore()
        self._examination.end_batch()

    def pause(self) -> None:
        """The script evaluates or saves, and may copy its model."""
        self._repeater.pause()
        self._statistics.restore()

    # --- backward passes and steps ------------------------------------------------------------------------

    @property
    def has_used_batch(self) -> bool:
        """Whether the current batch has had a backward pass in this step."""
        return bool(self.step_batches) and self.step_batches[-1] is self.batch

    def observe_read_ahead(self) -> None:
        """Only the first examination covers the same batches on all workers."""
        source = self._tracker.source
        if source is None or self._examination.is_complete:
            return
        is_last_chance = self._begun_batches >= WINDOW_BATCHES
        if self._tracker.observe_read_ahead(source, self._examination.forwarded, is_last_chance=is_last_chance):
            self._examination.extend()

    def before_backward(self, backward: BackwardPass, loaded: list[TrackedBatch]) -> TrackedBatch:
        """Return the batch of this pass. `loaded` has the loader's batches that it is the first to use."""
        if self._unused_nodes:
            self._sums_batches |= any(node._sequence_nr() in self._unused_nodes for node in nodes_of(backward.roots))
            self._unused_nodes = range(0)
        skipped = self._skipped_before(loaded)
        self._is_in_backward = True
        if self.batch is None:
            self.batch = self._unannounced_batch(loaded)
        if loaded and self.batch is not loaded[-1]:
            self.batch = self._reconcile(self.batch, loaded)
        batch = self.batch
        self._skipped_turns.before_backward(batch, skipped)
        if not self.has_used_batch:
            self.step_batches.append(batch)
            self._used_batches += 1
        batch.note_backward()
        if any(one.is_copy for one in loaded):
            self._repeater.note_copy()
        self._repeater.before_backward(backward)
        return batch

    def _reconcile(self, batch: TrackedBatch, loaded: list[TrackedBatch]) -> TrackedBatch:
        """The turn was decided apart from its data. A copy is never trained, and each lost turn is made up for."""
        is_due = loaded[-1].is_own if self._follows_loader else batch.state is BatchState.OWN
        has_copy = loaded[-1].is_copy and not self._tracker.reused  # A stored copy is data like any other.
        if has_copy and batch.is_own and self._may_repeat:
            batch = TrackedBatch(1, 1, BatchState.FOREIGN)
        if is_due and not batch.is_own and self._link.status.turns is not None:
            self._dealer.owed += 1
        batch.whole = loaded[-1].whole
        batch.size = loaded[-1].size
        return batch

    def _skipped_before(self, loaded: list[TrackedBatch]) -> list[TrackedBatch]:
        skipped = loaded[:-1] if self._tracker.counts_skipped_batches else []
        if self._is_in_backward and self.step_batches:  # The script has caught an error of that pass, and gone on.
            failed = self.step_batches.pop()
            if loaded:  # Without a loader to follow, the next batch gets the same turn.
                skipped.append(failed if self._follows_loader else TrackedBatch(1, 1))
            self._used_batches -= 1
        self._skips_batches |= bool(skipped) and self._examination.is_complete
        return skipped

    def _unannounced_batch(self, loaded: list[TrackedBatch]) -> TrackedBatch:
        """If its data was dealt in the loader, the other workers rely on that decision."""
        batch = TrackedBatch(1, 1, step=loaded[-1].step if loaded else None)
        dealt = loaded[-1].state if loaded and self._may_repeat else None
        if dealt is BatchState.OWN:
            batch.take(loaded[-1].share)
            batch.items = loaded[-1].items
        elif dealt is BatchState.FOREIGN:
            batch.leave()
        else:
            self._deal(batch, None)
        return batch

    def after_backward(self) -> None:
        """In a loop that accumulates without a loader, take a backward pass as the end of a batch."""
        self._is_in_backward = False
        if self._follows_loader or not self._accumulation:
            return
        if len(self.step_batches) < self._accumulation:
            self._begin_unloaded_batch()
        else:  # The optimizer's step comes next.
            self._end_batch()

    def end_step(self) -> list[TrackedBatch]:
        """End the step, and return its batches."""
        batches = self.batches_of_step()
        self.step_batches = []
        self._step_lengths.append(len(batches))
        self._has_irregular_steps |= self._steps >= REMEMBERED_STEPS and len(set(self._step_lengths)) > 2
        self._examination.end_step()
        if self._accumulation and not self._follows_loader:
            self._accumulation = len(batches)
        return batches

    def batches_of_step(self) -> list[TrackedBatch]:
        """A step without a backward pass of its own belongs to the current batch."""
        return self.step_batches or [self.batch or TrackedBatch(1, 1, BatchState.OWN)]

    def make_up_for_skipped(self) -> str:
        """Say why this worker cannot train its share, or return ""."""
        batches_per_turn = 1 if self.divides_steps else min(self._tracker.step_lengths)
        return self._skipped_turns.settle(self._dealer, batches_per_turn)

    def begin_step(self, *, is_between_batches: bool) -> None:
        """A GAN's discriminator may step several times before the script is done with its batch."""
        if not is_between_batches:
            return
        source = self._tracker.source
        self._steps += 1
        if self._deals_unforeseeable_steps and self._tracker.position.bit_length() > self._step_position.bit_length():
            self._steps = 0  # Earlier copies may have given each worker another number of steps.
        self._step_position = self._tracker.position
        follows_loader = source is not None and self._tracker.takes_one_at_a_time and self._may_copy(source)
        self._has_changed_ways |= follows_loader != self._follows_loader and self._evidence.repetitions > 0
        self._follows_loader = follows_loader
        if self._accounts.needs_whole_steps:
            self._accumulation = 0
        if not self._follows_loader:
            self._begin_unloaded_batch()


def _is_short(source: LoaderPass, batch: TrackedBatch, data: Any) -> bool:
    if source.batch_size is None:
        return False
    if not source.is_stream:
        return batch.whole < source.batch_size
    sizes = [len(leaf) for leaf in leaves(data) if isinstance(leaf, torch.Tensor) and leaf.ndim]
    return bool(sizes) and max(sizes) < source.batch_size
