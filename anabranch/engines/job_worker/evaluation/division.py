"""Decides whether a worker divides an evaluation with the others, leaves it to one of them, or makes it alone."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch

from anabranch.engines import meeting
from anabranch.engines.facts import JobFacts
from anabranch.engines.job_worker.evaluation.costs import DatasetCost, is_long
from anabranch.engines.job_worker.evaluation.dataset import BatchEvaluator, JointEvaluation, weights_of
from anabranch.hook.brief import brief_run
from anabranch.trials.dataset_reads import is_stateful
from anabranch.workers.sampling.held_out import HeldOut, has_numbered_batches
from anabranch.workers.session.controls import Controls

# Before an evaluation's length is known, workers wait for each other this long, and for the time of one step.
FIRST_PATIENCE_S = 2.0
MAX_AWAITED_STEP_S = 10.0
MAX_DELEGATED_SLOWDOWN = 5.0  # A worker waits for another's evaluation for so many times the length of its own.


class EvaluationDivider:
    """Decides on rank 0 whether a worker shares an evaluation, leaves it to another, or makes it alone.

    For each evaluation, the `EvaluationCoordinator` and the front end call, in this order:

    1. `delegate`, if nothing depends on the result. The evaluation is over for this worker if another makes it.
    2. `expect` and `prepare`, which meets the other workers on one version of the model.
    3. `evaluating`, around the trainer's evaluation.
    4. `results` within that block, once for each held-out dataset.
    """

    def __init__(
        self,
        controls: Controls,
        facts: JobFacts,
        model: torch.nn.Module,
        precision: str,
        on_saving: Callable[[float], None],
        *,
        can_divide: bool,
    ) -> None:
        """`on_saving` gets the time that other workers have saved this one."""
        self._on_saving = on_saving
        self._controls = controls
        self._facts = facts
        self._model = model
        self._can_divide = can_divide
        self._precision = precision
        self._costs: list[DatasetCost] | None = None  # for each dataset; None before the first joint evaluation
        self._undivided_s = 0.0  # the time of the last evaluation, or 0 if it was divided
        self._expected_s = 0.0  # the time alone of the evaluation that begins
        self._overdue_at = 0.0  # for the last evaluation that was left to another worker
        self._joint: JointEvaluation | None = None  # from a successful meeting to the end of its evaluation
        self._is_evaluating = False
        self._is_brief = brief_run.current() is not None  # Its only worker then tries what several would do.
        self._divided_s = 0.0  # the time that all datasets which were divided so far take alone

    @property
    def _is_enabled(self) -> bool:
        incarnation = self._controls.client.current
        if incarnation is None or self._controls.stopped():
            return False
        has_partners = self._is_brief or len(meeting.training_workers(self._controls)) > 1
        return incarnation.settings.job.divide_evaluation and has_partners

    @property
    def _divisible_s(self) -> float:
        """The time that the datasets which are worth dividing take alone."""
        costs = self._costs or []
        return sum(cost.seconds for cost in costs if not cost.reason_not_to_divide())

    def delegate(self, key: str) -> int | None:
        """Return the other worker that makes this evaluation, if it is long and cannot be divided."""
        if not self._is_enabled or not is_long(self._undivided_s) or self._divisible_s:
            return None
        own = self._controls.client.incarnation
        evaluator: int = self._facts.agree(f"{key}, evaluator", own, transient=True)
        self._overdue_at = time.monotonic() + MAX_DELEGATED_SLOWDOWN * self._undivided_s
        if evaluator != own and self.may_deliver(evaluator, waits=False):
            self._on_saving(self._undivided_s)
            return evaluator
        return None

    def may_deliver(self, evaluator: int, *, waits: bool) -> bool:
        """Whether a delegated result may still come. Nobody `waits` for long, since the evaluator may hang."""
        job = self._controls.client.job
        if job is None or evaluator not in job.incarnations:
            return False
        is_overdue = waits and time.monotonic() > self._overdue_at
        return not is_overdue and not self._controls.stopped()

    def expect(self, seconds: float) -> float:
        """Return the time that a division would save. `seconds` is a guess at the evaluation's time."""
        if not (self._is_enabled and self._can_divide):
            return 0.0
        self._expected_s = self._divisible_s if self._costs is not None else self._undivided_s or seconds
        return self._expected_s * (1 - 1 / max(1, len(meeting.training_workers(self._controls))))

    def prepare(self, key: str, *, is_merged: bool, is_final: bool) -> None:
        """Meet the others, if this worker's work `is_merged`. A model that `is_final` is the same everywhere."""
        self._joint = None
        if not self._is_enabled or not (is_merged or is_final):
            return
        controls = self._controls
        facts = self._facts
        divisible_s = self._divisible_s
        if not is_final:
            meeting.arrive(controls, facts, key)
        is_known_to_be_futile = self._costs is not None and not divisible_s
        if not self._can_divide or is_known_to_be_futile:
            return
        if is_final or meeting.meet(controls, facts, key, self._patience_s(divisible_s)):
            digest = weights_of(self._model)
            self._joint = JointEvaluation(controls, facts, self._model, self._precision, key, digest, is_final)
        elif facts.awaited(key, divisible_s) is not None:  # The others had begun, and were sooner than it alone.
            self._on_saving(divisible_s)

    def _patience_s(self, divisible_s: float) -> float:
        if divisible_s:
            return divisible_s / 3
        step_s = min(MAX_AWAITED_STEP_S, self._controls.client.vitals.step_s)
        return max(FIRST_PATIENCE_S + step_s, self._expected_s / 3)

    @property
    def is_prepared(self) -> bool:
        """Whether the evaluation that is under way may be divided."""
        return self._is_evaluating and self._joint is not None

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose the trainer's evaluation, and measure its time or the time that dividing it has saved."""
        began = time.monotonic()
        joint = self._joint
        self._is_evaluating = True
        try:
            yield
            if joint is not None and self._costs is None:  # The script's evaluation has its own loop.
                self._costs = []
            if joint is not None and joint.was_divided:
                self._on_saving(joint.saved_s)
                self._undivided_s = 0.0
                self._divided_s += self._divisible_s
                brief_run.note(divided_evaluations_s=self._divided_s)
            else:
                self._undivided_s = time.monotonic() - began
        finally:
            self._joint = None
            self._is_evaluating = False

    def results(
        self, loader: Any, step: BatchEvaluator, limit: int | None = None
    ) -> tuple[int, Iterator[Any]] | None:
        """Return the number of batches and their results, or None if the front end evaluates as it does alone.

        The iterator does the work, so it is read once the trainer has put the model into evaluation mode. Any of its
        results may be `Unevaluated`.
        """
        joint = self._joint
        if joint is None or not self._is_evaluating:
            return None
        if self._costs is None:
            self._costs = []
        joint.datasets += 1
        is_new = len(self._costs) < joint.datasets
        if is_new:
            obstacle = "" if has_numbered_batches(loader) else "its loader has no sampler of batches"
            if not obstacle and is_stateful(loader.dataset):
                obstacle = "its dataset's examples depend on earlier reads"
            self._costs.append(DatasetCost(self._controls, obstacle=obstacle))
        cost = self._costs[joint.datasets - 1]
        if cost.obstacle or (not is_new and cost.reason_not_to_divide()):
            return None
        data = HeldOut(loader, limit)
        if len(data) < 2:
            return None
        return len(data), joint.results(data, step, cost, is_new=is_new)
