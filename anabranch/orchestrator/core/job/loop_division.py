"""Chooses between the two ways to divide an unchanged loop: slices of each batch, or whole batches in turn."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from anabranch.orchestrator.core.job import division, slice_sizes, turns
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity

MIN_GAIN_OF_TURNS = 1.25  # Slices keep the script's steps, so turns with a longer stride must be so much faster.


class LoopDivision(NamedTuple):
    """The workers that train.

    Attributes:
        sizes: Each one's items of a batch.
        turns: Each one's batches of a cycle. It is empty if the batches are sliced, or if one worker trains.
    """

    sizes: dict[int, int]
    turns: dict[int, int]


class LoopCosts:
    """Estimates the time of each division among these workers. Those listed first are preferred."""

    def __init__(self, state: State, job: JobState, workers: Mapping[int, Capacity]) -> None:
        self._state = state
        self._job = job
        self._workers = workers
        self._slice_costs = slice_sizes.costs_of(job.recipe.batch, workers)
        self._turn_costs = turns.costs_of(job.recipe.batch, workers)
        accumulations = [worker.pace.accumulation if worker.pace else 0 for worker in workers.values()]
        self.can_take_turns = len(workers) > 1 and all(accumulations)
        self._accumulation = max([1, *accumulations])

    def best(self) -> LoopDivision:
        batch = self._job.recipe.batch
        keeps_slow = not self._state.spec.job.spares
        sliced = LoopDivision(slice_sizes.divide(batch, self._slice_costs, keeps_slow=keeps_slow), {})
        if not self.can_take_turns:
            return sliced
        # Only a worker that scales its rate can let one step stand for several.
        most_workers = len(self._workers) if self._job.recipe.averaged else self._accumulation
        dealt = turns.deal(self._turn_costs, self._accumulation, most_workers=most_workers, keeps_slow=keeps_slow)
        if len(dealt) < 2:
            return sliced
        in_turn = LoopDivision(dict.fromkeys(dealt, batch), dealt)
        if len(sliced.sizes) == 1:
            return in_turn
        if len(dealt) <= self._accumulation:  # Whole batches keep the script's steps too, and need no new shape.
            needed_gain = 1 / MIN_GAIN_OF_TURNS
        elif self._state.slicing.turns:
            needed_gain = 1.0
        else:
            needed_gain = MIN_GAIN_OF_TURNS
        if self.batch_s(sliced) > needed_gain * self.batch_s(in_turn):
            return in_turn
        return sliced

    def batch_s(self, chosen: LoopDivision) -> float:
        """Return the time in which the job would advance by one batch."""
        if chosen.turns:
            return turns.batch_s(self._turn_costs, chosen.turns, self.passes(chosen.turns))
        return slice_sizes.step_s(self._slice_costs, chosen.sizes)

    def passes(self, dealt: Mapping[int, int]) -> float:
        """Return the batches that the workers train for each of the script's, if they take these turns."""
        if not dealt or self._state.spec.job.exact_epochs:
            return 1.0
        noise = division.noise(self._job.recipe.batch, {number: self._workers[number] for number in dealt})
        return turns.passes(dealt, self._accumulation, noise, self._state.inner_steps, self._job.recipe.response)
