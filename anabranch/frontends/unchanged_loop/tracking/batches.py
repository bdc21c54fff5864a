"""Finds the batch that a backward pass belongs to, and so tells the loaders for training from all others."""

from __future__ import annotations

import itertools
import threading
from collections import deque
from typing import Any
from weakref import WeakSet

import torch

from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.states import TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.further_sources import FurtherSources
from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_of

MAX_READ_AHEAD = 2  # Accelerate and the usual prefetchers hold one batch.
MAX_STEPS_PER_BATCH = 16  # After so many steps without a new batch, the script has left its loader behind.
SEVERAL_STEPS = 4  # Fewer steps in a row with several batches for one pass have merely skipped some.
SHORT_PASS = 16  # batches
TRUSTED_PASSES = 3
MIXED_BATCHES = 2  # So many in a row show that the script combines loaders, and has not merely looked at another.
INTERLEAVED_USES = 16  # A script that turns to another loader twice within so many batches reads them side by side.


class BatchTracker:
    """Matches backward passes with batches, and so finds the training loader and the script's position.

    Call `receive` for each batch that the script gets, `use` at each backward pass, and `end_step` after a step.

    Attributes:
        position: The batches that this process has used. It is the same on all workers at one point of the script.
            Without a loader, it counts steps.
        uses: The backward passes that were the first to use any of those batches.
        skipped: The batches that had no such pass of their own.
        step_lengths: Those uses in each of the last steps.
        source: The pass that the last backward pass has belonged to.
        batch: The last batch that was used.
        reused: The steps in a row that have reused batches which the script has kept, as in `itertools.cycle`.
        skipped_slices: The slices and copies that the script has received since its last backward pass.
        has_pass: Whether the current step has had a backward pass. An optimizer's closure makes it only later.
    """

    def __init__(self) -> None:
        self.position = 0
        self.uses = 0
        self.skipped = 0
        self.step_lengths: deque[int] = deque([1], maxlen=SEVERAL_STEPS)
        self._newest_pass: LoaderPass | None = None  # over the training data
        self._trained_passes = 0  # in a row
        self.source: LoaderPass | None = None
        self.batch: TrackedBatch | None = None
        self.reused = 0
        self.skipped_slices = 0
        self.has_pass = False
        self._has_scored_a_pass = False
        self._altered_pass: LoaderPass | None = None  # the last one with a slice or a copy
        self._recent: dict[int, LoaderPass] = {}  # that have delivered since the last backward pass, the latest last
        self._has_stepped = False  # since then
        self._step: list[TrackedBatch] = []
        self._training_loaders: WeakSet[Any] = WeakSet()
        self._trained_data: tuple[object, int | None] = (None, None)  # the dataset and batch size of the last step
        self._mixed = 0
        self._lacks_main_loader = False  # The last use has had several loaders, any of which may be the main one.
        self._provisional: WeakSet[Any] = WeakSet()  # the training loaders that were chosen so
        self._received_slices = 0
        self._has_used_a_slice = False
        self._smallest_use = 0  # the fewest batches that a backward pass of this step has been the first to use
        self._took_several = 0  # the steps in a row in which each one has used several
        self._switched_at = -INTERLEAVED_USES  # the last use that has involved another running pass
        self._uncertain_until = 0  # the use before which no single batch counts as the current one
        self._has_skipped_first = False  # More batches have preceded the first backward pass than any script holds.
        self._has_lost_read_ahead = False  # The script may hold a batch of an ended pass, which nothing has shown.
        self._fetches_early = False  # It takes its next batch between a forward pass and its backward pass.
        self.further_sources = FurtherSources()
        self._steps_without_batch = 0

    def is_for_training(self, source: LoaderPass) -> bool:
        """Whether its loader has fed a step, or is rebuilt from the dataset that the last step has used."""
        dataset, batch_size = self._trained_data
        if source.dataset is dataset and source.batch_size == batch_size:
            return True
        return source.loader() in self._training_loaders

    @property
    def combines_loaders(self) -> bool:
        """The slices of two loaders might not match, as those of inputs and their labels must."""
        return self._mixed >= MIXED_BATCHES

    @property
    def may_slice(self) -> bool:
        return not self.combines_loaders and (self._mixed == 0 or self.uses > MIXED_BATCHES)

    @property
    def has_loader(self) -> bool:
        """Whether the script's steps take their batches from a loader."""
        return self.source is not None and self._steps_without_batch <= MAX_STEPS_PER_BATCH

    @property
    def has_batch_boundaries(self) -> bool:
        """Whether the training thread asks a loader for each batch, and so shows when it is done with the last."""
        source = self.source
        is_in_this_thread = source is not None and source.thread == threading.get_ident()
        return is_in_this_thread and self.has_loader and not (self.reused or self._fetches_early)

    @property
    def counts_skipped_batches(self) -> bool:
        """Whether the position advances by a batch without a backward pass, and no step needs such batches."""
        return self.has_batch_boundaries and not self._lacks_main_loader and self._took_several < SEVERAL_STEPS

    @property
    def takes_one_at_a_time(self) -> bool:
        """Whether it is certain which of its loader's batches the script is processing."""
        source = self.source
        if source is None or not self.has_loader or source.thread != threading.get_ident() or not source.is_in_order:
            return False
        if self._mixed or self._has_lost_read_ahead or self._fetches_early or self.uses < self._uncertain_until:
            return False
        return not (self._took_several >= SEVERAL_STEPS or self._smallest_use > 1 or self.reused)

    @property
    def allows_whole_steps(self) -> bool:
        """Within a job's first step, whether all workers could compute each step in lockstep."""
        return self.takes_one_at_a_time or (self.source is None and self.has_pass)

    def observe_read_ahead(self, source: LoaderPass, forwarded: list[TrackedBatch], *, is_last_chance: bool) -> bool:
        """Correct the estimate by the batches that have reached a forward pass. Return whether the
        examination has watched too few of the right batches.

        Counting cannot tell a script that reads one batch ahead from one that has skipped its first. All workers must
        call this at the same batches, because it moves the position.
        """
        if source.read_ahead is None or source.is_exhausted or source.is_read_ahead_observed:
            return False
        estimate = source.read_ahead
        held = itertools.islice(reversed(source.unused), estimate + 1)
        ahead = next((number for number, batch in enumerate(held) if any(batch is one for one in forwarded)), None)
        if ahead is not None:
            source.read_ahead = ahead
            source.is_read_ahead_observed = True
        elif is_last_chance and self._has_skipped_first:
            source.read_ahead = 0
        return source.read_ahead != estimate or ahead == MAX_READ_AHEAD

    def observe_first_loss(self, roots: list[torch.Tensor]) -> None:
        """Find out whether the loader has delivered a batch while this loss was being computed, as in llama2.c.

        Call this after `use`, for the backward passes with which a job begins.
        """
        source = self.source
        if source is not None and source.thread == threading.get_ident() and source.read_ahead and self.uses == 1:
            self._fetches_early = any(node._sequence_nr() < source.next_node for node in nodes_of(roots))

    def reads_across(self, following: LoaderPass) -> bool:
        """Whether the script asks this pass for a batch while it has yet to train the last one of the pass before."""
        ended = self.source
        return (
            ended is not None and not following.unused and ended.read_ahead == 1 and _is_read_across(ended, following)
        )

    def place_of_current(self, source: LoaderPass) -> int | None:
        """Return the index in `source.unused` of the batch that the script takes now, or None.

        Accelerate reads one batch ahead. When its loader has received the batches 0 and 1, the script takes 0.
        """
        if source.read_ahead is None or not source.unused:
            return None
        if source.is_exhausted:
            place = len(source.unused) - source.read_ahead
        else:
            place = len(source.unused) - source.read_ahead - 1
        if 0 <= place < len(source.unused):
            return place
        return None

    def begin_pass(self, source: LoaderPass) -> None:
        """The script reads a further pass over its training data as it has read the last one."""
        last = self.source
        if last is not None and last.dataset is source.dataset and last.batch_size == source.batch_size:
            source.read_ahead = last.read_ahead
            source.is_read_ahead_observed = last.is_read_ahead_observed
            source.stand_in = last.stand_in
            self._trained_passes = self._trained_passes + 1 if (self._newest_pass or last).used else 0
            self._newest_pass = source

    @property
    def repeats_short_passes(self) -> bool:
        """Whether the script has trained several passes in a row, of which one batch would be a large part."""
        is_short = self.source is not None and len(self.source.used) < SHORT_PASS
        return is_short and self._trained_passes >= TRUSTED_PASSES

    @property
    def awaits_first_pass(self) -> bool:
        """Whether a backward pass now would be the first of its batch or its step."""
        return bool(self._recent) or self._has_stepped

    @property
    def refused_slices(self) -> int:
        """The slices that the script has got, if it has never trained one. Those that it reads ahead do not count."""
        source = self.source
        if self._has_used_a_slice or source is None or source.thread != threading.get_ident():
            return 0
        return max(0, self._received_slices - (source.read_ahead or 0))

    @property
    def has_scored_batches(self) -> bool:
        """Whether a pass had slices or copies, and no backward pass. A script may look at a single batch."""
        source = self._altered_pass
        if source is None or source.used or source.thread != threading.get_ident():
            return self._has_scored_a_pass
        return self._has_scored_a_pass or len(source.unused) > 1 + (source.read_ahead or 0)

    def receive(self, source: LoaderPass, batch: TrackedBatch | None) -> None:
        """The batch is None at the end of a pass."""
        if batch is None and not source.used and any(map(_is_altered, source.unused)):
            self._has_scored_a_pass |= len(source.unused) > (source.read_ahead or 0)
        if batch is not None and _is_altered(batch):
            self._altered_pass = source
            self.skipped_slices += 1
            self._received_slices += batch.size < batch.whole
        elif not torch.is_grad_enabled() and not self.is_for_training(source):
            return
        if batch is not None:
            source.unused.append(batch)
        self._recent.pop(id(source), None)
        self._recent[id(source)] = source

    def use(self) -> list[TrackedBatch]:
        """Note a backward pass, and return the batches that it is the first to use."""
        recent = self._recent
        self._recent = {}
        candidates = [source for source in list(recent.values()) if source.unused]
        if candidates:
            batches = self._take_delivered(candidates)
        elif self.source is not None:
            batches = self._take_kept(self.source)
        else:
            batches = []
        self._has_stepped = False
        self.has_pass = True
        self.skipped_slices = 0
        if not batches:
            return []
        self.uses += 1
        self._smallest_use = min(self._smallest_use or len(batches), len(batches))
        # An augmentation may read a loader of its own at random, and so take other numbers of batches on each worker.
        self.position += 1 if self._lacks_main_loader else len(batches)
        self.skipped += 0 if self._lacks_main_loader else len(batches) - 1
        self.batch = batches[-1]
        self._step.append(self.batch)
        self._has_used_a_slice |= self.batch.size < self.batch.whole
        return batches

    def _take_delivered(self, candidates: list[LoaderPass]) -> list[TrackedBatch]:
        """Choose the training loader among those that have delivered batches, and return the batches of this pass."""
        if self.source is not None and _is_read_across(self.source, candidates[-1]):
            return self._take(self.source, 1)
        running = [source for source in candidates if not source.is_exhausted]
        self._lacks_main_loader = len(running) > 1 and sum(map(self._has_fed_a_step_alone, running)) != 1
        if len(running) > 1:
            self._mixed += 1
        elif running and not self.combines_loaders:
            self._mixed = 0
        if running:
            candidates = [source for source in candidates if not _is_left_behind(source)]
        source = max(reversed(candidates), key=lambda source: (self.is_for_training(source), not source.is_exhausted))
        if self.source is not None and source.dataset is not self.source.dataset:
            self._step.clear()  # Those were the gradients of an evaluation, or of another part of the model.
        if len(running) > 1 or (source is not self.source and source.used):
            self._note_switch()
        if self.source is not None and source is not self.source:
            self._has_lost_read_ahead |= _may_be_read_across(self.source, source)
            self.count_skipped_rest()
        self.source = source
        self.reused = 0
        for other in running:
            if other is not source:
                self._take_current(other)
        return self._take_current(source)

    def _has_fed_a_step_alone(self, source: LoaderPass) -> bool:
        return self.is_for_training(source) and source.loader() not in self._provisional

    def _take_current(self, source: LoaderPass) -> list[TrackedBatch]:
        """Take the batch that the script trains, and those that it has skipped before."""
        waiting = len(source.unused)
        if source.is_exhausted or source.thread != threading.get_ident():
            return self._take(source, 1)
        if source.read_ahead is None:
            self._has_skipped_first = waiting - 1 > MAX_READ_AHEAD
            is_examined = not self.uses
            source.read_ahead = 0 if self._has_skipped_first and not is_examined else MAX_READ_AHEAD
        source.read_ahead = min(source.read_ahead, waiting - 1)  # An earlier pass may only have skipped its first.
        return self._take(source, waiting - source.read_ahead)

    def _note_switch(self) -> None:
        if self.uses - self._switched_at < INTERLEAVED_USES:
            self._uncertain_until = self.uses + 2 * INTERLEAVED_USES
        self._switched_at = self.uses

    def count_skipped_rest(self) -> None:
        """Count the last batches of a pass that has ended, since the script may have skipped them only here.

        All workers skip a short last batch alike.
        """
        source = self.source
        if source is None or not source.is_exhausted or source.is_rest_counted or source.read_ahead is None:
            return
        source.is_rest_counted = True
        if not self._lacks_main_loader:
            skipped = sum(source.batch_size in (None, batch.whole) for batch in source.unused)
            self.position += skipped
            self.skipped += skipped

    def _take_kept(self, source: LoaderPass) -> list[TrackedBatch]:
        """Without a new batch, a backward pass belongs to the last one, unless the script has a store of them."""
        is_threaded = source.thread != threading.get_ident()
        if source.unused and (is_threaded or (source.is_exhausted and self._has_stepped)):
            return self._take(source, 1)
        if not (source.is_exhausted and self._has_stepped and source.used):
            return []
        self.reused += 1
        source.used.rotate(-1)
        return [source.used[-1]]

    def _take(self, source: LoaderPass, count: int) -> list[TrackedBatch]:
        batches = [source.unused.popleft() for _ in range(count)]
        source.used.extend(batches)
        source.used_count += len(batches)
        return batches

    @property
    def step_batches(self) -> list[TrackedBatch]:
        """The batches that the current step has used so far."""
        return self._step

    def end_step(self) -> list[TrackedBatch]:
        """Return the step's batches, whose loader is for training from now on."""
        batches = self._step
        self._step = []
        self._has_stepped = True
        self.has_pass = False
        self.further_sources.end_step()
        if batches:
            self.step_lengths.append(len(batches))
            self._steps_without_batch = 0
            self._took_several = self._took_several + 1 if self._smallest_use > 1 else 0
            if self.uses == len(batches):  # The first step sets the expectation.
                self._took_several *= SEVERAL_STEPS
            if self._took_several >= 2 * SEVERAL_STEPS:  # The end of a pass may interrupt such a habit.
                self._uncertain_until = self.uses + INTERLEAVED_USES
            self._smallest_use = 0
        else:
            self._steps_without_batch += 1
        if not self.has_loader:
            self.position += 1
        if batches and self.source is not None:
            self._note_training_loader(self.source)
        return batches

    def _note_training_loader(self, source: LoaderPass) -> None:
        """The first step may also have read a loader that only every fourth step reads."""
        is_new = not self.is_for_training(source)
        loader = source.loader()
        if not self._lacks_main_loader and not source.is_exhausted:
            self._training_loaders -= {other for other in self._provisional if other is not loader}
            self._provisional.clear()
        if is_new:
            self._trained_data = (source.dataset, source.batch_size)
        if is_new and loader is not None:
            self._training_loaders.add(loader)
            if self._lacks_main_loader:
                self._provisional.add(loader)


def _is_read_across(ended: LoaderPass, following: LoaderPass) -> bool:
    """Whether the script trains the rest of one pass while it reads ahead in the next."""
    return ended.is_read_ahead_observed and not ended.is_rest_counted and _may_be_read_across(ended, following)


def _may_be_read_across(ended: LoaderPass, following: LoaderPass) -> bool:
    has_rest = following is not ended and ended.is_exhausted and bool(ended.unused)
    return has_rest and len(following.unused) <= (ended.read_ahead or 0)


def _is_left_behind(source: LoaderPass) -> bool:
    """Whether the script will not train the remaining batches of a pass."""
    has_skipped_them = source.is_rest_counted or (source.is_exhausted and source.read_ahead == 0)
    return has_skipped_them or _was_only_scored(source)


def _was_only_scored(source: LoaderPass) -> bool:
    """Whether a pass has ended without a backward pass, although the script trains such batches as they arrive."""
    if source.read_ahead is None or source.used or source.thread != threading.get_ident():
        return False
    return source.is_exhausted and len(source.unused) > source.read_ahead


def _is_altered(batch: TrackedBatch) -> bool:
    return batch.is_copy or batch.size < batch.whole
