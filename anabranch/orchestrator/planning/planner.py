"""`Planner`, through which a driver steps the core, and which answers the core's requests for a plan."""

from __future__ import annotations

from anabranch.orchestrator.core.events import Event, Planned
from anabranch.orchestrator.core.job import links, progress, resting_spares
from anabranch.orchestrator.core.job.plan import JobPlan
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.core.state import JobState, State
from anabranch.orchestrator.planning import network, reasons, search, stride
from anabranch.orchestrator.planning.corrections import WINDOW_S
from anabranch.orchestrator.planning.cost import CandidatePlan, PlanCost, PlanForecast
from anabranch.orchestrator.planning.lockstep_planner import LockstepPlanner
from anabranch.orchestrator.planning.measurements import Measurements
from anabranch.orchestrator.planning.situation import MARGIN, NEGLIGIBLE, TOLERANCE, Situation
from anabranch.orchestrator.planning.switching import PlanSwitch

RETRY_S = 3000.0  # Spares are judged anew after this time, which then doubles. A futile trial costs under 1 % of it.


class Planner:
    """Chooses which workers train a job, and how much. It stores nothing, so a new leader measures again."""

    def __init__(self) -> None:
        self._of_job: _JobPlanner | None = None
        self._of_lockstep: LockstepPlanner | None = None

    def step(self, core: Core, event: Event, now: float) -> None:
        core.step(event, now)
        if core.state.wants_plan:
            core.step(self.plan(core.state, now), now)

    def plan(self, state: State, now: float) -> Planned:
        assert state.job is not None
        if state.lockstep is not None:
            if self._of_lockstep is None or self._of_lockstep.record is not state.lockstep:
                self._of_lockstep = LockstepPlanner(state, state.job, state.lockstep, now)
            return self._of_lockstep.plan(now)
        if self._of_job is None or self._of_job.job is not state.job:
            self._of_job = _JobPlanner(state, state.job, now)
        return self._of_job.plan(now)


class _JobPlanner:
    def __init__(self, state: State, job: JobState, now: float) -> None:
        self.job = job
        self._state = state
        self._measurements = Measurements()
        self._switch = PlanSwitch(tried=job.spares)
        self._began_at = now
        self._planned_at = now
        self._searched_at = now
        self._changed_at = now
        self._interval_fit_at = now
        self._safe_at = now  # A brief drift needs no warning, since the plan changes if it lasts.
        self._retry_s = RETRY_S
        self._has_retired = False

    def plan(self, now: float) -> Planned:
        """Update the measurements, repair or improve the present plan, and return it as an event for the core."""
        state = self._state
        switch = self._switch
        if self.job.spares and now - self._began_at > self._retry_s:
            self._retry_s = 2 * (now - self._began_at)
            self._measurements.forget_spares(state, self.job)
        self._measurements.observe(state, self.job, now - self._planned_at)
        self._planned_at = now
        situation = self._measurements.situation(state, self.job, switch.tried)
        old = switch.current
        switch.repair(situation, self.job.batches)
        if switch.current is None:
            return Planned(JobPlan(spares=tuple(self.job.spares)))
        self._improve(situation, switch.current, now)
        new = switch.current
        if old is None or _outline(old) != _outline(new):
            self._changed_at = now
            self._measurements.corrections.restart()
        notes = () if old is None else tuple(reasons.of_change(state, situation, old, new))
        return Planned(self._describe(PlanCost(situation, new), now), notes)

    def _improve(self, situation: Situation, before: CandidatePlan, now: float) -> None:
        """A search takes milliseconds, so an older plan is reviewed less often."""
        passed_s = now - self._searched_at
        if passed_s < min(NEGLIGIBLE * len(situation.workers) * (now - self._changed_at), WINDOW_S / 10):
            return
        self._searched_at = now
        speeds = self._measurements.speeds.keys()
        is_measured = before.shares.keys() <= speeds or (speeds and now - self._changed_at > WINDOW_S)
        if is_measured and self._state.initialized and not (self._state.paused or self._is_recalling()):
            self._switch.improve(situation, passed_s)
        after = self._switch.current or before
        self._has_retired |= len(after.shares) < len(before.shares)

    def _is_recalling(self) -> bool:
        """A spare's whole download fills the host's link, and says nothing about the plan."""
        return any(
            one.live and resting_spares.is_catching_up(self._state, one) for one in self._state.members.values()
        )

    def _describe(self, cost: PlanCost, now: float) -> JobPlan:
        state = self._state
        job = self.job
        situation = cost.situation
        chosen = cost.candidate
        forecast = search.with_best_interval(situation, chosen)
        is_measured = chosen.shares.keys() <= self._measurements.speeds.keys()
        if network.is_clearing(state) or self._is_recalling():
            self._measurements.corrections.restart()
        elif is_measured:
            self._measurements.corrections.observe(state, job, cost, forecast)
        if forecast.drift <= 1 or not is_measured:
            self._safe_at = now
        # A trainer's worker that hangs keeps its part, since nobody waits for it.
        spares = tuple(sorted(state.ready.union(job.spares) - chosen.shares.keys()))
        oversize = cost.oversize
        if chosen.mode == "parts":
            _, oversize = progress.divide(job, progress.training(state, spares), chosen.factor)
        discount = stride.allowed_discount(situation.job, oversize, cost.speeds, state.real_inner_steps)
        if chosen.factor > 1 and not situation.job.gradients.rate_headroom:
            # Their further examples must make up for drift.
            discount = min(discount, stride.cautious_discount(situation.job, oversize))
        discount = max(discount, stride.least_discount(situation.job, chosen.mode, oversize))
        has_idle_spares = bool(spares) and (self._has_retired or bool(links.slow_spares(state, job)))
        return JobPlan(
            slices=chosen.shares if chosen.mode == "slices" else {},
            turns=chosen.shares if chosen.mode == "turns" else {},
            factor=chosen.factor,
            spares=spares,
            resting=tuple(sorted(chosen.resting)),
            oversize=oversize,
            discount=discount,
            inner_steps=0 if situation.job.fixed_inner_steps else self._interval(forecast, now),
            extra_lead=cost.extra_lead // situation.job.batches_per_position,
            own_weights=has_idle_spares or bool(situation.job.against_local_steps),
            drifts=now - self._safe_at > (WINDOW_S if situation.job.allows_spares else 0.0),
            seconds=forecast.seconds,
            measured_speedup=self._measurements.speedup(state, job, forecast.seconds["end"]),
        )

    def _interval(self, forecast: PlanForecast, now: float) -> int:
        """Too small an H is harmless, because the rounds then follow each other as fast as they can."""
        present = self._state.inner_steps
        wanted = forecast.inner_steps
        if not self._measurements.speeds or present / MARGIN < wanted < TOLERANCE * present:
            self._interval_fit_at = now
            return present
        if now - self._interval_fit_at < min(now - self._changed_at, 2 * WINDOW_S) / 4:
            return present
        self._interval_fit_at = now
        return wanted


def _outline(plan: CandidatePlan) -> object:
    """Return what identifies a plan. The core rounds a trainer's parts by itself."""
    return plan.mode, plan.factor, plan.resting, plan.shares.keys() if plan.mode == "parts" else plan.shares
