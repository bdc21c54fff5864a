"""Turns the workers' reports into the planner's inputs. It smooths their noise, and remembers a spare's speed."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from statistics import fmean

from anabranch.orchestrator.core.job import division, plan, progress
from anabranch.orchestrator.core.state import JobState, State
from anabranch.orchestrator.planning.corrections import WINDOW_S, Corrections, times_of
from anabranch.orchestrator.planning.network import LinkEstimates
from anabranch.orchestrator.planning.situation import (
    NEGLIGIBLE,
    TOLERANCE,
    GradientProfile,
    NetworkProfile,
    Situation,
    TrainingProfile,
    WorkerProfile,
)
from anabranch.queue.protocol.messages import Capacity, ScriptPace

ASSUMED_STEPS = 1000  # of a loop that reveals no length. Later, it is assumed to be half done.
MEASURING_STEPS = 128  # of the script, in which the workers measure their gradients' noise


@dataclass
class _WorkerSpeed:
    batch_s: float
    overhead: float = 0.0
    measured_s: float = 0.0
    reported: float = 0.0  # A spare repeats its last report, which has more noise than the average.
    done: float = 0.0  # the job's work when this speed was last counted
    work: float = 0.0  # that the job has done since the speed was first known
    weighted_s: float = 0.0  # the sum of each piece of that work times the `batch_s` of its time

    def count_work(self, done: float) -> None:
        work = max(0.0, done - self.done)
        self.done = done
        self.work += work
        self.weighted_s += work * self.batch_s

    @property
    def mean_batch_s(self) -> float:
        """Its time for an average batch of the job so far. A machine may be busy for a while, or batches may grow."""
        return self.weighted_s / self.work if self.work else self.batch_s


def _weight(passed_s: float, measured_s: float) -> float:
    """Return the weight of a new measurement. An average soon forgets a job's first seconds, and later a minute."""
    memory_s = min(measured_s / 2, 2 * WINDOW_S)
    return passed_s / (passed_s + memory_s) if memory_s else 1.0


class Measurements:
    """Turns the workers' noisy reports into the planner's inputs. Call `observe` before each `situation`."""

    def __init__(self) -> None:
        self.corrections = Corrections()
        self.speeds: dict[int, _WorkerSpeed] = {}
        self._links = LinkEstimates()
        self._divided_evaluation = 0.0
        self._age_s = 0.0
        self._knows_length = False

    def observe(self, state: State, job: JobState, passed_s: float) -> None:
        """Update the estimates of the links, the speeds and the evaluations from the workers' latest reports."""
        fleet = progress.workers(state)
        self.speeds = {number: speed for number, speed in self.speeds.items() if number in fleet}
        self._links.observe(
            state, fleet, _weight(passed_s, self._age_s) if state.merges > len(state.fragments) else 1.0
        )
        self._age_s += passed_s
        for number, capacity in fleet.items():
            known = self.speeds.get(number)
            is_news = number in job.batches or known is None or known.reported != capacity.alone_per_s
            if is_news and capacity.alone_per_s > division.MIN_ITEMS_PER_S:
                self._observe_speed(job, number, capacity, passed_s)
            times = capacity.times
            if times is not None and times.saved_s and number in job.batches and len(job.batches) > 1:
                others = 1 - job.batches[number] / sum(job.batches.values())
                saved = times.saved_s / (times.saved_s + times.script_s)
                self._divided_evaluation = min(1.0, max(self._divided_evaluation, saved / others))
        for speed in self.speeds.values():
            speed.count_work(job.done)

    def _observe_speed(self, job: JobState, number: int, capacity: Capacity, passed_s: float) -> None:
        batch = job.recipe.batch
        batch_s = batch / capacity.alone_per_s
        speed = self.speeds.setdefault(number, _WorkerSpeed(batch_s, done=job.done))
        if max(batch_s, speed.batch_s) > TOLERANCE * min(batch_s, speed.batch_s):
            speed.measured_s = 0.0  # The machine has changed.
        weight = _weight(passed_s, speed.measured_s)
        speed.batch_s = batch_s + (1 - weight) * (speed.batch_s - batch_s)
        speed.measured_s += passed_s
        speed.reported = capacity.alone_per_s
        part = job.batches.get(number, batch)
        if capacity.pace is not None:
            speed.overhead = capacity.pace.overhead
        elif TOLERANCE * part < batch and capacity.items_per_s > division.MIN_ITEMS_PER_S:
            time_share = min(1 - NEGLIGIBLE, part / capacity.items_per_s / batch_s)
            speed.overhead += weight * (max(0.0, time_share * batch - part) / (1 - time_share) - speed.overhead)

    def forget_spares(self, state: State, job: JobState) -> None:
        """Whatever has made them slow may have passed. The trial of a resting one would cost too much."""
        usual_s = fmean([speed.batch_s for speed in self.speeds.values()] or [0.0])
        for number in (job.spares.keys() - state.plan.resting) & self.speeds.keys():
            if self.speeds[number].batch_s > usual_s:  # The speed-up is measured against the fastest.
                del self.speeds[number]
        self.corrections = Corrections()

    def situation(self, state: State, job: JobState, tried: Collection[int]) -> Situation:
        """Only a worker that was `tried` may rest. The others are still catching up."""
        fleet = progress.workers(state)
        speeds = self.speeds.values() or [_WorkerSpeed(1.0)]
        usual = _WorkerSpeed(fmean(speed.batch_s for speed in speeds), fmean(speed.overhead for speed in speeds))
        reports = {number: times for number in fleet if (times := times_of(state.members[number]))}
        evaluations_s = {number: times.evaluation_s for number, times in reports.items() if times.pauses}
        in_batches = [seconds / self.speeds.get(number, usual).batch_s for number, seconds in evaluations_s.items()]
        evaluation_batches = fmean(in_batches or [0.0])
        usual_sync_s = max((state.members[number].sync_cost.cycle_s for number in fleet), default=0.0)
        workers = {}
        for number in sorted(fleet, key=lambda number: (number not in job.batches, number)):
            capacity = fleet[number]
            speed = self.speeds.get(number, usual)
            pace = capacity.pace
            is_resting = number in state.plan.resting
            workers[number] = WorkerProfile(
                batch_s=speed.batch_s,
                least=capacity.least if pace is None else min(capacity.least, job.recipe.batch),
                most=capacity.most,
                grain=capacity.grain,
                overhead=speed.overhead,
                repeat_s=pace.repeat_s if pace is not None and pace.accumulation else None,
                evaluation_s=evaluations_s.get(number, evaluation_batches * speed.batch_s),
                sync_s=state.members[number].sync_cost.cycle_s or usual_sync_s,
                link_s=self._links.own_s(number),
                shares_host_link=number in self._links.far,
                can_train=number in state.ready or is_resting,
                can_rest=number in tried and plan.can_rest(capacity),
                is_resting=is_resting,
            )
        return Situation(self._job(state, job, fleet), workers, self._network(state), self.corrections.slowdowns)

    def _job(self, state: State, job: JobState, fleet: Mapping[int, Capacity]) -> TrainingProfile:
        recipe = job.recipe
        training = {number: capacity for number, capacity in fleet.items() if number in job.batches} or fleet
        members = [state.members[number] for number in training]
        paces = [capacity.pace for capacity in training.values() if capacity.pace is not None]
        accumulation = max([1, *(pace.accumulation for pace in paces)])
        done = job.done / recipe.batch
        steps = recipe.steps - recipe.start
        steps_left = recipe.steps - done
        evident_steps_left = math.inf
        batches_per_position = max([1, *(pace.batches_per_position for pace in paces)])
        if recipe.is_unchanged_loop:
            batches, batches_left = (batches_per_position * count for count in self._length(paces, done))
            done *= batches_per_position
            steps = max(ASSUMED_STEPS, int(batches / accumulation))
            steps_left = batches_left / accumulation
            evident_steps_left = (batches - done) / accumulation
        times = max(filter(None, map(times_of, members)), key=lambda times: times.elapsed_s, default=None)
        has_paused = times is not None and times.script_s > 0
        allows_spares = state.allows_spares
        # Rounds that do not wait for every worker follow the rule of independent workers.
        are_called = not any(m.serving is not None or (m.distant and not allows_spares) for m in members)
        chooses_interval = state.spec.rounds.adaptive and state.spec.rounds_follow_links and are_called
        return TrainingProfile(
            recipe=recipe,
            steps=max(1, steps),
            steps_left=steps_left,
            evident_steps_left=evident_steps_left,
            accumulation=accumulation,
            batches_per_position=batches_per_position,
            pause_batches=max(1, times.pause_batches) if times and (has_paused or paces) else 0,
            has_paused=has_paused,
            divided_evaluation=self._divided_evaluation,
            can_run_ahead=all(one.pace is not None and one.pace.expected_batches for one in fleet.values()),
            gradients=gradients(job, training, is_settled=done - recipe.start >= MEASURING_STEPS * accumulation),
            fixed_inner_steps=0 if chooses_interval and state.initialized else state.spec.rounds.inner_steps,
            min_inner_steps=state.spec.job.min_inner_steps,
            allows_spares=allows_spares,
            exact_epochs=state.spec.job.exact_epochs,
            against_local_steps=max((one.against_local_steps for one in fleet.values()), default=""),
        )

    def _length(self, paces: list[ScriptPace], done: float) -> tuple[float, float]:
        """Return a loop's positions, and those that are left. An end within this epoch is only a lower bound."""
        revealed = max((pace.expected_batches for pace in paces), default=0)
        self._knows_length |= any(p.times and p.expected_batches > p.position + p.times.pause_batches for p in paces)
        if self._knows_length and any(pace.expected_batches > pace.position for pace in paces):
            return revealed, max(0.0, revealed - done)
        return max(revealed, 2 * done), math.inf

    def _network(self, state: State) -> NetworkProfile:
        return NetworkProfile(
            host_link_s=self._links.host_s,
            merge_s=len(state.fragments) * (state.averages.sync_s or 0.0),
            in_flight=state.spec.rounds.in_flight,
            late_s=self.corrections.late_s,
            extra_wait_s=self.corrections.extra_wait_s or 0.0,
        )

    def speedup(self, state: State, job: JobState, end_s: float) -> float | None:
        """Compare the job's time so far with that of its batches and evaluations on the fastest worker.

        `end_s` is each batch's share of the final merge. No worker times its first step, which is not divided.
        """
        reports = {number: times for number in self.speeds if (times := times_of(state.members[number]))}
        training = [times for number, times in reports.items() if number in job.batches and times.elapsed_s]
        if not training:
            return None
        oldest = max(training, key=lambda times: times.elapsed_s)
        fastest = min(reports, key=lambda number: self.speeds[number].mean_batch_s)
        script_s = oldest.script_s + oldest.saved_s
        if reports[fastest].pauses and oldest.evaluation_s:
            script_s *= reports[fastest].evaluation_s / oldest.evaluation_s
        batch_s = self.speeds[fastest].mean_batch_s
        return ((1 + oldest.batches) * batch_s + script_s) / (batch_s + oldest.elapsed_s + oldest.batches * end_s)


def gradients(job: JobState, fleet: Mapping[int, Capacity], *, is_settled: bool = True) -> GradientProfile:
    """Combine the reports. A joiner has no evidence yet and has missed the peak rate, so the best report counts."""
    workers = fleet.values()
    ceiling = job.stability.stride.ceiling if job.stability else None
    headroom = max((worker.rate_headroom for worker in workers), default=0.0)
    noise = division.noise(job.recipe.batch, fleet)
    if not job.recipe.is_unchanged_loop:
        # A trainer's worker that takes long strides reports a higher noise, which must not count for the others.
        plain = {number: worker for number, worker in fleet.items() if not worker.rate_headroom}
        noise = division.noise(job.recipe.batch, plain) or noise
        if plain or ceiling is not None or job.stability is None:
            headroom = 0.0
    return GradientProfile(
        noise=noise,
        is_settled=is_settled,
        is_scale_invariant=any(worker.scale_invariant for worker in workers),
        is_damped=all(worker.damps_stride for worker in workers),
        has_tuned_rate=any(any(worker.tuned_rates) for worker in workers),
        rate_headroom=headroom,
        ceiling=1.0 if job.recipe.response == "unknown" else ceiling,
    )
