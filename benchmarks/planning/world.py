"""Moves the workers through a job under given orders. It imports nothing of the product.

Positions count the script's steps, and advance continuously from one event to the next. A loop's workers each have a
position, and may lead each other only so far. A trainer's workers take their examples from one pool.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.planning.network import traffic
from benchmarks.planning.scenarios import Scenario

LEAD_STEPS = 4  # of its own, by which a loop's worker may always lead the others
WHOLE_MODEL_UPDATES = 7.5  # A worker that lacks more versions downloads the weights in float32 instead.
EPSILON = 1e-6


@dataclass(frozen=True)
class Orders:
    """What the host tells the workers, which are given by the index of their machine."""

    amounts: Mapping[int, float]  # of those that train: a loop's turns, or the items in a trainer's step
    inner_steps: int
    discount: float = 1.0  # the progress that one trained example counts as
    resting: frozenset[int] = frozenset()
    pushing: frozenset[int] = frozenset()  # Rounds do not wait for them, but pauses do.
    extra_lead: float = 0.0  # in the script's steps
    own_weights: bool = False


class Pace:
    """The steady state between two pauses.

    Attributes:
        rates: The script's steps per second that each worker would pass in a loop, or adds to a trainer's job.
        step_s: The time from each training worker's step to its next.
        period_s: The time from one merge of the whole model to the next.
        merged_steps: Each training worker's steps in that time, or in an epoch if that is shorter.
    """

    def __init__(self, scenario: Scenario, orders: Orders) -> None:
        job = scenario.job
        training = frozenset(orders.amounts)
        receivers = frozenset(range(len(scenario.machines))) - orders.resting | training
        self.traffic = traffic(scenario, training, receivers)
        rates = {}
        self.strides = {}
        for index, amount in orders.amounts.items():
            speed = scenario.machines[index].speed
            if job.is_loop:
                share = min(1.0, amount / sum(orders.amounts.values()) / orders.discount)
                rates[index] = 1 / job.accumulation / (share * job.batch_s / speed + (1 - share) * job.repeat_s)
                self.strides[index] = max(1.0, 1 / share / job.accumulation)
            else:
                rates[index] = orders.discount * amount / job.step_items * speed / job.part_s(amount)
        rate = min(rates.values()) if job.is_loop else sum(rates.values())
        if not job.is_loop:
            for index, amount in orders.amounts.items():
                self.strides[index] = rate * job.part_s(amount) / scenario.machines[index].speed
        cycle_s = traffic(scenario, training - orders.pushing or training, receivers).cycle_s
        self.period_s = max(cycle_s, orders.inner_steps * min(self.strides.values()) / rate + job.sync_s)
        training_share = 1 - job.sync_s / self.period_s
        self.rate = rate * training_share
        self.rates = {index: one * training_share for index, one in rates.items()}
        self.step_s = {index: stride / self.rate for index, stride in self.strides.items()}
        self.merged_steps = [min(self.period_s * self.rate, job.epoch_steps) / one for one in self.strides.values()]


@dataclass
class Worker:
    index: int
    speed: float
    position: float = 0.0
    steps: float = 0.0  # that it has trained
    missed: float = 0.0  # of the script's steps, as a spare
    pauses: int = 0  # that have ended
    evaluation_left_s: float = 0.0
    script_s: float = 0.0
    saved_s: float = 0.0
    wait_s: float = 0.0  # in its last pause with a merge
    arrived_at: float | None = None  # at its next pause
    versions: float = 0.0  # of the whole model, which it has downloaded
    backlog: float = 0.0  # the updates' worth of bytes that it has yet to download
    is_waiting: bool = False


class World:
    """Call `obey` and `advance` until the job `has_ended`."""

    def __init__(self, scenario: Scenario, orders: Orders) -> None:
        self.scenario = scenario
        self.job = scenario.job
        self.workers = [Worker(index, machine.speed) for index, machine in enumerate(scenario.machines)]
        self.now = 0.0
        self.position = 0.0
        self.merges = 0.0
        self.merged_pauses = 0
        self._exchange_left_s = 0.0
        self.obey(orders)

    def obey(self, orders: Orders) -> None:
        self.orders = orders
        self.pace = Pace(self.scenario, orders)
        self.training = [self.workers[index] for index in orders.amounts]

    @property
    def has_ended(self) -> bool:
        """Whether a worker that trains has evaluated and saved the final model."""
        return any(worker.pauses == self.job.epochs for worker in self.training)

    @property
    def ended_pauses(self) -> int:
        return min(worker.pauses for worker in self.training)

    def advance(self, seconds: float) -> None:
        """Stop early when the last training worker ends a pause."""
        end = self.now + seconds
        pauses = self.ended_pauses
        while self.now < end - EPSILON and self.ended_pauses == pauses and not self.has_ended:
            self._begin_pauses()
            rates = [self._rate(worker) for worker in self.workers]
            span_s = min(end - self.now, self._until_event_s(rates))
            self.now += span_s
            self._train(rates, span_s)
            self._pause(span_s)

    def _next_pause(self, worker: Worker) -> int:
        epoch = worker.pauses if self.job.is_loop else self.merged_pauses
        return min(self.job.steps, (epoch + 1) * self.job.epoch_steps)

    def _rate(self, worker: Worker) -> float:
        if worker.evaluation_left_s or worker.position >= self._next_pause(worker) - EPSILON:
            return 0.0
        spare_rate = 1 / self.job.repeat_s / self.job.accumulation if self.job.is_loop else 0.0
        return self.pace.rates.get(worker.index, spare_rate)

    def _limit(self, worker: Worker) -> float:
        """Return the position at which a loop's worker has to wait."""
        lead = 0.0
        if worker.index in self.orders.amounts:
            lead = LEAD_STEPS * self.pace.strides[worker.index] + self.orders.extra_lead
        return min(self._next_pause(worker), self.position + lead)

    def _until_event_s(self, rates: list[float]) -> float:
        times = [self._exchange_left_s, *(worker.evaluation_left_s for worker in self.workers)]
        arrivals = []
        for worker, rate in zip(self.workers, rates, strict=True):
            if not rate:
                continue
            pause = self._next_pause(worker)
            arrival_s = (pause - worker.position) / (rate if self.job.is_loop else sum(rates))
            if self.job.is_loop and self._limit(worker) == pause:
                times.append(arrival_s)
            elif worker.index in self.orders.amounts:
                arrivals.append(arrival_s)
        if not self.job.is_loop or not any(worker.evaluation_left_s for worker in self.training):
            times.append(max(arrivals, default=0.0))
        return min(filter(None, times), default=math.inf)

    def _train(self, rates: list[float], seconds: float) -> None:
        before = self.position
        if self.job.is_loop:
            trained_s = self._move_loop(rates, seconds)
        else:
            trained_s = self._move_trainer(rates, seconds)
        merges = min(min(trained_s, seconds) / self.pace.period_s, self._most_merges(seconds))
        self.merges += merges
        for worker in self.workers:
            if worker.index not in self.orders.amounts:
                worker.missed += self.position - before
            self._download(worker, merges, seconds)

    def _most_merges(self, seconds: float) -> float:
        """The rounds of a single worker wait until its spares have downloaded the last version."""
        if len(self.training) > 1:
            return math.inf
        downloads = self.pace.traffic.download_s.items()
        return max(0.0, min(1 - self.workers[index].backlog + seconds / one_s for index, one_s in downloads))

    def _move_loop(self, rates: list[float], seconds: float) -> float:
        """Return the time for which any worker has trained."""
        free = [min(self._next_pause(one), one.position + rates[one.index] * seconds) for one in self.workers]
        self.position = max(self.position, min(free[worker.index] for worker in self.training))
        furthest = 0.0
        for worker in self.workers:
            moved = max(0.0, min(free[worker.index], self._limit(worker)) - worker.position)
            worker.position += moved
            worker.is_waiting = not moved
            if worker.index in self.orders.amounts:
                worker.steps += moved / self.pace.strides[worker.index]
                furthest = max(furthest, moved)
            if worker.arrived_at is None and worker.position >= self._next_pause(worker) - EPSILON:
                worker.arrived_at = self.now
        return furthest / self.pace.rate

    def _move_trainer(self, rates: list[float], seconds: float) -> float:
        self.position += sum(rates) * seconds
        for worker, rate in zip(self.workers, rates, strict=True):
            worker.position = self.position
            worker.is_waiting = not rate
            if rate:
                worker.steps += seconds / self.pace.step_s[worker.index]
                worker.arrived_at = self.now
        return seconds if any(rates) else 0.0

    def _download(self, worker: Worker, merges: float, seconds: float) -> None:
        download_s = self.pace.traffic.download_s.get(worker.index, math.inf)
        worker.backlog = min(WHOLE_MODEL_UPDATES, max(0.0, worker.backlog + merges - seconds / download_s))
        if worker.index not in self.orders.resting:
            worker.versions = self.merges - worker.backlog

    def _begin_pauses(self) -> None:
        job = self.job
        pause = (self.merged_pauses + 1) * job.epoch_steps
        are_there = all(one.position >= pause - EPSILON and not one.evaluation_left_s for one in self.training)
        if are_there and not self._exchange_left_s:
            if self.orders.own_weights and pause < job.steps:
                self.merged_pauses += 1
            else:
                late_s = max(one.backlog * self.pace.traffic.download_s[one.index] for one in self.training)
                self._exchange_left_s = late_s + self.pace.traffic.pause_s
        for worker in self.workers:
            is_there = worker.position >= (worker.pauses + 1) * job.epoch_steps - EPSILON
            if is_there and worker.pauses < self.merged_pauses and not worker.evaluation_left_s:
                self._begin_evaluation(worker)

    def _begin_evaluation(self, worker: Worker) -> None:
        """The Trainer's workers divide an evaluation, and its spares take no part. All others compute all of it."""
        alone_s = self.job.evaluation_s / worker.speed
        worker.evaluation_left_s = alone_s
        if self.job.front_end == "Trainer":
            worker.evaluation_left_s = self.job.evaluation_s / sum(one.speed for one in self.training)
            worker.saved_s += max(0.0, alone_s - worker.evaluation_left_s)
        if worker.index in self.orders.amounts and not self.orders.own_weights:
            worker.wait_s = self.now - (worker.arrived_at or self.now)

    def _pause(self, seconds: float) -> None:
        if self._exchange_left_s:
            self._exchange_left_s -= seconds
            if self._exchange_left_s < EPSILON:
                self._exchange_left_s = 0.0
                self.merged_pauses += 1
                self.merges += 1
                for worker in self.workers:
                    self._download(worker, 1.0, self.pace.traffic.pause_s)
        for worker in self.workers:
            if worker.evaluation_left_s:
                worker.script_s += seconds
                worker.evaluation_left_s -= seconds
                if worker.evaluation_left_s < EPSILON:
                    worker.evaluation_left_s = 0.0
                    worker.arrived_at = None
                    worker.pauses += 1
