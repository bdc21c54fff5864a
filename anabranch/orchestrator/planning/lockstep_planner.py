"""`LockstepPlanner`, which gives `lockstep.py` a running job's measurements, and acts on its lasting answers."""

from __future__ import annotations

from dataclasses import replace

from anabranch._util.values import brief
from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core.events import Planned
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.job.plan import JobPlan
from anabranch.orchestrator.core.lockstep.records import Lockstep
from anabranch.orchestrator.core.state import JobState, State
from anabranch.orchestrator.planning import cost, lockstep, reasons
from anabranch.orchestrator.planning.lockstep import ExchangeProfile, LockstepForecast
from anabranch.orchestrator.planning.measurements import Measurements
from anabranch.orchestrator.planning.situation import Situation

SLOW_LINK_S = 0.25  # A worker whose link needs longer for a 4-bit gradient may have to wait for the plan,
ARRIVAL_S = 60.0  # and in a job's first minute until all that were started have come.
SAME_TRIAL_S = 2.0  # Workers that report their links within this time have tried them at once.
PATIENCE_S = 10.0  # A measured slowness must last so long, since other workers may still be starting.
PATIENCE_STEPS = 6  # The change to local steps is for good, so it also waits until medians have outvoted a slow step.
RETRY_S = 3000.0  # Spares are judged anew after this time, which then doubles.


class LockstepPlanner:
    """Chooses the spares of one job in lockstep, and says when that job should change to local steps."""

    def __init__(self, state: State, job: JobState, record: Lockstep, now: float) -> None:
        self.record = record
        self._state = state
        self._job = job
        self._measurements = Measurements()
        self._overhead = 0.0, 1  # the seconds of an exchange that its links do not explain, and its replicas
        self._tried_at: dict[int, float] = {}  # when each worker's link was first known
        self._began_at = now
        self._planned_at = now
        self._fit_at = now  # when lockstep was last fast enough
        self._fit_at_step = record.deal.step
        self._kept_at = now  # when all present replicas were last wanted
        self._retry_s = RETRY_S

    def plan(self, now: float) -> Planned:
        """Update the measurements, and return the plan as an event for the core."""
        situation = self._observe(now)
        speeds = self._measurements.speeds
        replicas = situation.workers.keys() & set(self.record.deal.replicas)
        untried = tuple(n for n, worker in situation.workers.items() if worker.shares_host_link and n not in replicas)
        if not speeds or not replicas:
            self._note_fit(now)
            self._kept_at = now
            return Planned(JobPlan(spares=() if self._is_cheap_to_try(situation, untried, now) else untried))
        exchange = self._exchange(situation)
        retired_before = self._state.plan.spares
        best = lockstep.best_forecast(situation, exchange, spares=retired_before)
        if replicas <= best.parts.keys() or not replicas <= speeds.keys():
            self._kept_at = now
        chosen = best
        if now - self._kept_at <= PATIENCE_S:
            chosen = lockstep.best_forecast(situation, exchange, replicas, retired_before)
        spares = tuple(sorted(situation.workers.keys() - chosen.parts.keys()))
        plan = JobPlan(
            spares=spares,
            seconds=chosen.seconds,
            measured_speedup=self._measurements.speedup(self._state, self._job, 0.0),
            local_because=self._reason_for_local_steps(situation, exchange, best, now),
        )
        retired = set(spares) - set(retired_before)
        if self._expects_workers(situation, now):  # They would share the host's link with these.
            return Planned(replace(plan, spares=tuple(sorted({*spares, *untried}))))
        if not retired or plan.local_because:
            return Planned(plan)
        return Planned(plan, (reasons.of_lockstep_spares(self._state, retired),))

    def _note_fit(self, now: float) -> None:
        self._fit_at = now
        self._fit_at_step = self.record.deal.step

    def _is_cheap_to_try(self, situation: Situation, untried: tuple[int, ...], now: float) -> bool:
        """Whether the first step has already lasted as long as an exchange with these workers would."""
        waited_s = now - self._state.exchange.answers.dealt_at
        return bool(untried) and waited_s > cost.update_s(situation, untried, ())

    def _expects_workers(self, situation: Situation, now: float) -> bool:
        expected = max((one.expected_workers for one in progress.workers(self._state).values()), default=0)
        return expected > len(situation.workers) and now - self._began_at < ARRIVAL_S

    def _observe(self, now: float) -> Situation:
        """Return the planner's inputs. No round measures the links, so they follow from the workers' uploads.

        The replicas' uploads have shared the host's link, so their times include that.
        """
        state = self._state
        if self._job.spares and now - self._began_at > self._retry_s:
            self._retry_s = 2 * (now - self._began_at)
            self._measurements.forget_spares(state, self._job)
        self._measurements.observe(state, self._job, now - self._planned_at)
        self._planned_at = now
        situation = self._measurements.situation(state, self._job, tried=())
        size = encoded_bytes("int4", state.exchange.elements)
        rates = state.exchange.upload_rates
        links_s = {number: rates[number] and size / rates[number] for number in situation.workers if number in rates}
        far = {number: link_s for number, link_s in links_s.items() if link_s > SLOW_LINK_S}
        has_untried = not far.keys() <= set(self.record.deal.replicas)
        workers = {
            number: replace(situation.workers[number], link_s=link_s, shares_host_link=number in far, can_train=True)
            for number, link_s in links_s.items()
        }
        self._tried_at = {number: self._tried_at.get(number, now) for number in links_s}
        network = replace(situation.network, host_link_s=self._host_link_s(far) if has_untried else 0.0)
        return replace(situation, workers=workers, network=network)

    def _host_link_s(self, far: dict[int, float]) -> float:
        """Presume that the host's link has limited the best trial. If three at once took 0.6 s, it needs 0.2 s."""

        def sharing(number: int) -> int:
            return sum(abs(self._tried_at[other] - self._tried_at[number]) < SAME_TRIAL_S for other in far)

        return min(link_s / sharing(number) for number, link_s in far.items())

    def _exchange(self, situation: Situation) -> ExchangeProfile:
        measured = self._state.exchange
        profile = ExchangeProfile(
            measured.elements, measured.grain, snapshot_s=measured.publishing_s, leads_s=measured.leads_s
        )
        if measured.exchange_s and measured.parts.keys() <= situation.workers.keys():
            links_s = lockstep.transfer_s(situation, profile, measured.parts)
            self._overhead = max(0.0, measured.exchange_s - links_s), len(measured.parts)
        return replace(profile, overhead_s=self._overhead[0], overhead_workers=self._overhead[1])

    def _reason_for_local_steps(
        self, situation: Situation, exchange: ExchangeProfile, best: LockstepForecast, now: float
    ) -> str:
        """Return why the job should give up lockstep, or "". Links that alone are too slow need no patience.

        Anything else may pass. Three workers divide a batch of 8 badly, for example, until the fourth has come.
        """
        local = lockstep.faster_local_plan(situation, best) if self._state.spec.job.method == "auto" else None
        if local is None:
            self._note_fit(now)
            return ""
        hoped = lockstep.best_forecast(situation, replace(exchange, overhead_s=0.0, snapshot_s=0.0))
        hoped = replace(hoped, seconds=hoped.seconds | {"division": 0.0})
        if self._expects_workers(situation, now):
            self._note_fit(now)
        has_slow_link = any(worker.shares_host_link for worker in situation.workers.values())
        is_certain = has_slow_link and lockstep.faster_local_plan(situation, hoped) is not None
        has_lasted = now - self._fit_at >= PATIENCE_S and self.record.deal.step - self._fit_at_step >= PATIENCE_STEPS
        if not (is_certain or has_lasted):
            return ""
        return f"lockstep would take {brief(best.batch_s / local.batch_s)} times as long"
