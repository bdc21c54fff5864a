"""Compares the plan in force with what the workers measure, over whole cycles of training and pausing."""

from __future__ import annotations

from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.state import JobState, Member, State
from anabranch.orchestrator.planning.cost import PlanCost, PlanForecast
from anabranch.orchestrator.planning.situation import TOLERANCE
from anabranch.queue.protocol.messages import LoopTimes

WINDOW_S = 30.0  # A measurement takes at least so long.


def times_of(member: Member) -> LoopTimes | None:
    """Return a worker's times, with a loop's positions converted to its batches."""
    capacity = member.capacity
    if capacity is None:
        return None
    if capacity.pace is None:
        return capacity.times
    times = capacity.pace.times
    factor = capacity.pace.batches_per_position
    if times is None or factor == 1:
        return times
    return times.model_copy(update={"batches": factor * times.batches, "pause_batches": factor * times.pause_batches})


class Corrections:
    """Corrects the planner's predictions by measured times. Call `observe` regularly, and `restart` for new plans."""

    def __init__(self) -> None:
        self.slowdowns: dict[int, float] = {}
        self.late_s = 0.0
        self.extra_wait_s: float | None = None
        self._began: LoopTimes | None = None
        self._last: LoopTimes | None = None
        self._predicted_s = 0.0
        self._inner_steps = 0
        self._settled_at = 0  # the merge count from which the merged steps are those of the present H

    def restart(self) -> None:
        self._began = None
        self._last = None
        self._inner_steps = 0

    def observe(self, state: State, job: JobState, cost: PlanCost, forecast: PlanForecast) -> None:
        """Compare the times that one of the workers has reported with the plan's forecast for them."""
        shares = cost.candidate.shares
        if len(shares) > 1:
            self._observe_merges(state, cost)
        witness = state.members[max(shares, key=lambda number: shares[number] if cost.extra_lead else -number)]
        times = times_of(witness)
        if times is None or witness.idle or witness.evaluating:
            return
        last = self._last or times
        self._last = times
        pauses = times.pauses - last.pauses
        if times.script_s > last.script_s and len(shares) > 1:
            self._observe_wait(state, cost)
        training_s = forecast.batch_s - forecast.pause_s - forecast.seconds["unexplained"] - forecast.seconds["end"]
        self._predicted_s += (times.batches - last.batches) * training_s * forecast.discount / job.discount
        # An unusually long evaluation would be as long alone, so it counts as several.
        alone_s = times.script_s + times.saved_s - last.script_s - last.saved_s
        evaluations = alone_s / times.evaluation_s if times.evaluation_s else pauses
        pauses_s = pauses * forecast.seconds["waiting"] + evaluations * forecast.seconds["evaluation"]
        self._predicted_s += pauses_s * cost.situation.job.pause_batches
        if state.paused or not cost.situation.job.gradients.is_settled:
            self._began = None
        elif pauses or not times.script_s:
            self._end_window(times, len(shares))

    def _end_window(self, times: LoopTimes, workers: int) -> None:
        began = self._began
        if began is not None and times.elapsed_s - began.elapsed_s < WINDOW_S:
            return
        # Nothing had predicted the first pause.
        if began is not None and self._predicted_s > 0 and bool(began.pauses) == bool(times.pauses):
            slowdown = (times.elapsed_s - began.elapsed_s) / self._predicted_s
            self.slowdowns[workers] = average(self.slowdowns.get(workers), slowdown)
        self._began = times
        self._predicted_s = 0.0

    def _observe_wait(self, state: State, cost: PlanCost) -> None:
        """The last worker to arrive waits only for the exchange, all of which one beside the host does not see."""
        training = cost.candidate.shares
        far = [number for number in training if cost.situation.workers[number].shares_host_link]
        reports = (times_of(state.members[number]) for number in far or training)
        waits_s = [times.wait_s for times in reports if times is not None]
        if waits_s:
            self.extra_wait_s = average(self.extra_wait_s, min(waits_s) - cost.period_s)

    def _observe_merges(self, state: State, cost: PlanCost) -> None:
        if state.inner_steps != self._inner_steps:
            self._inner_steps = state.inner_steps
            self._settled_at = state.merges + 2 * len(state.fragments)
        if state.merges < self._settled_at:
            return
        self.late_s = 0.0
        if state.real_inner_steps > TOLERANCE * state.inner_steps:
            self.late_s = max(0.0, state.real_inner_steps * min(cost.steps_s) - cost.exchange_s)
