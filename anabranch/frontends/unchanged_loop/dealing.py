"""Turns the run's announcement into a decision about each batch: whether this worker trains it.

Suppose that the workers a and b have 2 turns and 1. Their cycle is "a b a", so b trains the batches 1, 4, 7 and so
on, and its *share* is 1/3. If the run asks for 1.5 passes, b's share is 1/2, and it also takes a quarter of the rest.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from anabranch.frontends.unchanged_loop.states import TrackedBatch

CYCLES_PER_SHIFT = 7  # The cycle then moves by one batch, or one worker might get every third step's extra loss.
UNDIVIDED_STEPS = 2  # In lockstep, the second step shows whether the script divides its gradients by its own count.


class Turns(NamedTuple):
    """This worker's places in the cycle by which the workers take turns to train whole batches.

    Attributes:
        cycle: Whether it trains each batch of the cycle.
        passes: The batches that all workers train for each of the script's.
        start: The position at which all workers change to this cycle.
    """

    cycle: tuple[bool, ...]
    passes: float
    start: int = 0

    @property
    def own_share(self) -> float:
        return sum(self.cycle) / len(self.cycle)

    @property
    def share(self) -> float:
        """The share of the script's batches that it trains, with the further ones."""
        return min(1.0, self.passes * self.own_share)


def turns_of(counts: Mapping[int, int], worker: int, passes: float, start: int = 0) -> Turns:
    """Spread each worker's turns evenly over the cycle. `counts` has the number of turns of each."""
    places = sorted(((turn + 0.5) / count, number) for number, count in counts.items() for turn in range(count))
    return Turns(tuple(number == worker for _, number in places), passes, start)


class DealtBatch(NamedTuple):
    """Whether this worker trains a batch: `share` is 0 if not. It `is_further` if another worker trains it too."""

    share: float
    is_further: bool = False


class Dealer:
    """Decides for each batch whether this worker trains it. `owed` counts the further turns that it must take."""

    def __init__(self) -> None:
        self.owed = 0.5
        self._last_step: tuple[int, DealtBatch] | None = None
        self._cycles: list[Turns] = []  # the one in force, and those that begin later

    def in_force(self, announced: Turns, position: int) -> Turns:
        """Return the turns at this position. The announced `passes` apply at once, since they limit the stride."""
        if announced not in self._cycles[-1:]:
            self._cycles.append(announced)
        begun = [place for place, turns in enumerate(self._cycles) if turns.start <= position]
        del self._cycles[: max(begun, default=0)]
        return self._cycles[0]._replace(passes=announced.passes)

    def step_turn(self, turns: Turns, step: int) -> DealtBatch:
        """Give all batches of a step the same answer."""
        if self._last_step is None or self._last_step[0] != step:
            self._last_step = (step, self.turn(turns, step))
        return self._last_step[1]

    def turn(self, turns: Turns, index: int) -> DealtBatch:
        """Deal the batch with this index. Another worker's may be trained too, to reach the announced share."""
        length = len(turns.cycle)
        if turns.cycle[(index + index // (CYCLES_PER_SHIFT * length)) % length]:
            return DealtBatch(turns.share)
        self.owed += (turns.share - turns.own_share) / (1 - turns.own_share)
        if self.owed < 1:
            return DealtBatch(0.0)
        self.owed -= 1
        return DealtBatch(turns.share, is_further=True)


class LockstepDealer:
    """Decides for each batch whether this worker trains it, while the job `is_active` in lockstep.

    A loader may draw a batch several steps before it is trained. All replicas then decide by the deal of the same
    earlier step, so that each example still has exactly one of them.

    Attributes:
        part: This worker's items of the last step that was dealt, or None if it only passes through that.
        allows_slices: Whether the replicas had agreed before that deal to slice the next batch.
    """

    def __init__(self, batch: int, accumulation: int) -> None:
        self.is_active = False
        self.part: range | None = None
        self.allows_slices = False
        self._batch = batch
        self._accumulation = accumulation

    @property
    def is_dividing(self) -> bool:
        """Whether some of the batches belong to other workers."""
        return self.is_active and len(self.part or ()) < self._batch * self._accumulation

    @property
    def divides_batches(self) -> bool:
        """Whether each step has a single batch, of which the replicas train slices."""
        return self.is_active and self._accumulation == 1

    @property
    def share(self) -> float:
        """The share of the script's batches that this worker computes."""
        return max(1, len(self.part or ()) // self._batch) / self._accumulation

    def deal_slice(self, batch: TrackedBatch, indices: Any, steps: int, *, can_be_sliced: bool) -> Any:
        """Return the indices to load. A batch that stays whole counts only on the replica with the first part.

        The others with a part train it too, because the checks of the slices compare them with whole batches.
        """
        if steps < UNDIVIDED_STEPS:
            return indices
        part = self.part or range(0)
        batch.items = self._batch if 0 in part else 0
        if part:
            batch.take()
        if part and self.allows_slices and can_be_sliced:
            batch.items = len(part)
            batch.size = len(part)
            return indices[part.start : part.stop]
        return indices

    def deal(self, batch: TrackedBatch, steps: int, place: int | None, *, may_repeat: bool) -> None:
        """The `place` counts the batches since the script made so many `steps`. It is None if that is uncertain."""
        may_repeat &= steps + (place or 0) // self._accumulation >= UNDIVIDED_STEPS
        if self.divides_batches and batch.items is not None:  # `deal_slice` has decided what it adds.
            is_own = batch.items > 0 or not may_repeat
        elif place is None or not may_repeat:
            is_own = self.part is not None or not may_repeat
            batch.items = None
        else:
            is_own = place % self._accumulation * self._batch in (self.part or ())
            batch.items = self._batch if is_own else 0
        if is_own:
            batch.take()
        else:
            batch.leave()


def further_indices(indices: list[int], examples: int, turns: Turns) -> list[int]:
    """Shift a shuffled batch to other examples, by a distance that differs between the workers."""
    distance = examples * (1 + turns.cycle.index(True)) // (1 + len(turns.cycle))
    return [(index + distance) % examples for index in indices]
