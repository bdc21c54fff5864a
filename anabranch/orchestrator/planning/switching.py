"""Decides when the plan in force gives way to a better one.

A failure changes it at once, and a new worker gets a trial, which measures it. Any other change waits until the old
plan has lost as much time as a change may cost. A large gain thus applies within seconds, and noise never does.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from anabranch.orchestrator.planning import search, shares
from anabranch.orchestrator.planning.cost import CandidatePlan, PlanForecast
from anabranch.orchestrator.planning.situation import MARGIN, NEGLIGIBLE, TOLERANCE, Situation

REGROUP_S = 15.0  # the cost of training on other workers. It doubles with each return to the same ones.
REBALANCE_S = 0.2  # That of other shares. It doubles with each change, because a new size may compile the model.
WHOLE_DOWNLOAD_UPDATES = 7.5  # A model in float32 is as large as so many updates.


class PlanSwitch:
    """Decides when a better plan replaces the current one. Call `repair`, and then `improve` if speeds are known.

    Attributes:
        current: The plan in force, or None while nobody can train.
        tried: The workers that have had their trial.
    """

    def __init__(self, tried: Collection[int]) -> None:
        self.current: CandidatePlan | None = None
        self.tried = set(tried)
        self._left = Counter[frozenset[int]]()
        self._rebalance_s = REBALANCE_S
        self._lost_s = {"shares": 0.0, "group": 0.0}

    def repair(self, situation: Situation, training: Collection[int]) -> None:
        """Follow the workers that have come or gone, and those that can no longer train as planned."""
        present = _without_resting(situation)
        ready = [number for number, worker in present.workers.items() if worker.can_train]
        kept = [number for number in ready if number in training]
        lost = set(self.current.shares if self.current else ()) - set(kept)
        self.tried = (self.tried - lost) & situation.workers.keys()
        if not situation.job.allows_spares:
            self.tried.clear()
        joiners = [number for number in ready if number not in self.tried and number not in training]
        self.tried.update(ready)
        factor = self.current.factor if self.current else 1
        chosen = None
        for count in range(len(joiners), -1, -1):
            if not count and self._still_fits(situation, kept):
                return
            if chosen := _first_division(situation, kept + joiners[:count], factor):
                break
        if chosen is None or (lost and not joiners):
            chosen = search.best_plan(present, kept if chosen else ()) or chosen
        resting = self.current.resting if self.current and situation.job.allows_spares else frozenset()
        if chosen and lost:
            resting &= chosen.candidate.resting
        self.current = None if chosen is None else replace(chosen.candidate, resting=resting)
        self._rebalance_s = REBALANCE_S
        self._lost_s = dict.fromkeys(self._lost_s, 0.0)
        if lost and (best := search.best_plan(situation)):
            self._recall(situation, best.candidate)

    def _still_fits(self, situation: Situation, training: list[int]) -> bool:
        plan = self.current
        job = situation.job
        if plan is None or plan.shares.keys() != set(training) or (plan.resting and not job.allows_spares):
            return False
        if job.against_local_steps and len(training) > 1:
            return False
        group = {number: situation.workers[number] for number in plan.shares}
        if plan.mode == "turns":
            has_steps = job.recipe.averaged or len(group) <= job.accumulation
            return has_steps and all(worker.repeat_s is not None for worker in group.values())
        if plan.mode == "slices":
            return all(size >= group[number].least for number, size in plan.shares.items())
        self.current = replace(plan, shares=shares.parts(plan.factor * job.recipe.batch, group))  # as the core does
        if plan.factor == 1 or job.exact_epochs:
            return plan.factor == 1
        # Once a script has shown that it counts on every step, only drift justifies larger parts.
        return bool(job.gradients.rate_headroom) or TOLERANCE * next(search.forecasts(situation, group)).drift > 1

    def improve(self, situation: Situation, passed_s: float) -> None:
        """Change the workers or their shares once the present plan has lost as much time as that change costs."""
        assert self.current is not None
        plan = self.current
        current = search.with_best_interval(situation, plan)
        others = [one for one in search.forecasts(situation, plan.shares) if _is_small_change(current, one)]
        balanced = min([current, *others], key=search.rank)
        best = search.best_plan(_without_resting(situation) if balanced.drift > 1 else situation) or balanced
        if self._loss_s("group", situation, balanced, best, passed_s) >= self._regroup_s(situation, balanced, best):
            self._lost_s = dict.fromkeys(self._lost_s, 0.0)
            self._left[frozenset(plan.shares)] += 1
            if not self._recall(situation, best.candidate):
                self.current = best.candidate
        elif self._loss_s("shares", situation, current, balanced, passed_s) >= self._rebalance_s:
            self._lost_s["shares"] = 0.0
            self._rebalance_s = min(REGROUP_S, 2 * self._rebalance_s)
            self.current = balanced.candidate

    def _regroup_s(self, situation: Situation, old: PlanForecast, new: PlanForecast) -> float:
        """Return the cost of the change, or infinity if it cannot pay."""
        if old.drift > 1:
            return REGROUP_S
        job = situation.job
        returns = self._left[frozenset(new.candidate.shares)]
        recalled = old.candidate.resting - new.candidate.resting
        download_s = WHOLE_DOWNLOAD_UPDATES * len(recalled) * situation.network.host_link_s
        is_too_late = (old.batch_s - new.batch_s) * job.steps_left * job.accumulation < download_s
        is_at_the_limit = returns and not job.fixed_inner_steps and new.drift * MARGIN > 1
        if is_too_late or is_at_the_limit:
            return math.inf
        if recalled and returns == 1 and old.batch_s > MARGIN * new.batch_s:
            return REBALANCE_S  # The rest has proved futile, and every further version adds to their download.
        return REGROUP_S * 2.0**returns

    def _loss_s(
        self, kind: str, situation: Situation, old: PlanForecast, new: PlanForecast, passed_s: float
    ) -> float:
        """Count the time that the `old` plan has lost, and return it with what its next pause would lose."""
        old_drift, old_s = search.rank(old)
        new_drift, new_s = search.rank(new)
        workers = [situation.workers[number] for number in old.candidate.shares]
        loss = old_s / new_s - 1 - NEGLIGIBLE
        if new_drift < old_drift and (new_drift == 1 or TOLERANCE * new_drift < old_drift):
            loss = max(loss, _urgency(situation, old))
        elif len(workers) == len(new.candidate.shares) == 1 and workers[0].repeat_s is None:
            loss = old_s / new_s - TOLERANCE  # The spare's script has not seen the same steps.
        if loss <= 0 or new_drift > old_drift:
            self._lost_s[kind] *= 0.5 ** (passed_s / REGROUP_S)
            return 0.0
        self._lost_s[kind] += loss * passed_s
        saved_s = max(0.0, min(old.pause_s - new.pause_s, old_s - new_s))
        return self._lost_s[kind] + saved_s * situation.job.pause_batches

    def _recall(self, situation: Situation, wanted: CandidatePlan) -> bool:
        """Wake the resting workers that this plan needs, if any. They get a trial once they have the model."""
        needed = {number for number in wanted.shares if situation.workers[number].is_resting}
        self.tried -= needed
        if self.current is not None:
            self.current = replace(self.current, resting=self.current.resting - needed)
        return bool(needed)


def _urgency(situation: Situation, drifting: PlanForecast) -> float:
    """Return the lost time that each second of this drift counts as. A measured one may be noise, or a busy host."""
    if situation.job.fixed_inner_steps:
        return drifting.drift**2
    has_slow_link = any(situation.workers[number].shares_host_link for number in drifting.candidate.shares)
    return min(drifting.drift**2 - 1, math.inf if has_slow_link else 1.0)


def _without_resting(situation: Situation) -> Situation:
    resting = {number: replace(one, can_train=False) for number, one in situation.workers.items() if one.is_resting}
    return replace(situation, workers={**situation.workers, **resting})


def _first_division(situation: Situation, training: list[int], factor: int) -> PlanForecast | None:
    """Prefer a division that keeps the script's steps. Within an accumulation, turns also need no new shape."""
    preferred = "turns" if len(training) <= situation.job.accumulation else "slices"

    def rank(forecast: PlanForecast) -> tuple[bool, tuple[float, float]]:
        candidate = forecast.candidate
        return candidate.mode not in (preferred, "parts") or candidate.factor > factor, search.rank(forecast)

    return min(search.forecasts(situation, training), key=rank, default=None) if training else None


def _is_small_change(old: PlanForecast, new: PlanForecast) -> bool:
    """The times of another mode are less certain, so a slight gain by it must last as long as for other workers."""
    if new.candidate.factor != old.candidate.factor and old.drift <= 1 < MARGIN * new.drift:
        return False  # Noise would soon undo that.
    return new.candidate.mode == old.candidate.mode or old.batch_s > TOLERANCE * new.batch_s
