"""Coordinates a script's evaluations with the run and with the other workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Protocol

import torch

from anabranch.engines.host_client import HostClient
from anabranch.engines.job_worker.evaluation.division import EvaluationDivider
from anabranch.engines.job_worker.rank_zero import RankZero
from anabranch.engines.merge_wait import ResultUse
from anabranch.identity.script import Script
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.member.updates.outgoing import finite
from anabranch.workers.session.controls import Controls

FORWARD_SHARE = 1 / 3  # of a training step's time


class EvaluatingWorker(Protocol):
    """The part of `JobWorker` that an evaluation needs."""

    script: Script
    is_lockstep: bool

    @property
    def has_steps_left(self) -> bool: ...
    @property
    def finished(self) -> bool: ...
    def to_job_step(self, step: int) -> int: ...
    def paused(self) -> AbstractContextManager[None]: ...


class EvaluationCoordinator:
    """Coordinates a script's evaluations with the other workers. All ranks call it, as `worker.evaluation`.

    A plain loop calls `begin`, evaluates, and calls `report`.

    A trainer may first call `delegate`, which leaves the evaluation to another worker. Otherwise it calls `prepare`,
    evaluates within `running`, where the `divider` shares the batches among the workers, and calls `report`.

    Attributes:
        divider: Divides the job's evaluations. Only rank 0 has one, and only if it trains on the job's data.
    """

    def __init__(self, worker: EvaluatingWorker, model: torch.nn.Module, rank_zero: RankZero) -> None:
        self._worker = worker
        self._model = worker.script.holds.get("the module", model)
        self._rank_zero = rank_zero
        self.divider: EvaluationDivider | None = None
        rank_zero.with_controls(self._create_divider)

    def _create_divider(self, controls: Controls) -> None:
        script = self._worker.script
        if self._rank_zero.client is None or script.own_data:  # A site's predictions stay with its data.
            return
        has_one_rank = rank_and_size()[1] == 1
        facts = self._rank_zero.facts
        on_saving = self._rank_zero.client.times.note_saving
        self.divider = EvaluationDivider(
            controls, facts, self._model, script.precision, on_saving, can_divide=has_one_rank
        )

    def begin(self, step: int, *, ranked: bool = True, waits: bool = True) -> None:
        """Announce the evaluation after `step` steps.

        Args:
            step: The script step for which the evaluation was scheduled.
            ranked: Let the run write a checkpoint, which it ranks by the result that `report` gives later.
            waits: First wait briefly until this worker's work is merged, so that it evaluates the global model.
        """
        if waits and self._worker.has_steps_left:
            self._rank_zero.with_client(HostClient.await_merges)
        client = self._rank_zero.client
        if client is not None and ranked:
            client.report("evaluating", step=self._worker.to_job_step(step))

    def prepare(self, key: str, step: int, *, ranked: bool, use: ResultUse, size: float) -> None:
        """Like `begin`, but also meet the other workers, to divide the evaluation whose result is the fact `key`.

        The evaluation has as many examples as `size` training steps, or that is 0.
        """

        def await_merges(client: HostClient) -> bool:
            expected_s = FORWARD_SHARE * size * client.whole_step_s
            return client.await_merges(use, self.divider.expect(expected_s) if self.divider else 0.0)

        worker = self._worker
        is_merged = worker.has_steps_left and self._rank_zero.with_client(await_merges)
        client = self._rank_zero.client
        is_common = worker.finished or worker.is_lockstep  # All workers have the same weights without a meeting.
        with nullcontext() if client is None else client.times.waiting():
            self._with_divider(lambda divider: divider.prepare(key, is_merged=is_merged, is_final=is_common))
        self._with_divider(lambda _: self._rank_zero.facts.forget_evaluations(worker.to_job_step(step)))
        self.begin(step, ranked=ranked, waits=False)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Surround the evaluation for which `prepare` was called."""
        with ExitStack() as stack:
            stack.enter_context(self._worker.paused())
            if self.divider is not None:
                stack.enter_context(self.divider.evaluating())
            yield

    def delegate(self, key: str) -> int | None:
        """Return the other worker that makes this evaluation while this one trains on, or None."""
        if not self._worker.has_steps_left or self._worker.is_lockstep:  # In lockstep, nobody could train on.
            return None
        return self._with_divider(lambda divider: divider.delegate(key))

    def may_deliver(self, evaluator: int, *, waits: bool) -> bool:
        """Whether the result of the worker that `delegate` has returned may still come."""
        return bool(self._with_divider(lambda divider: divider.may_deliver(evaluator, waits=waits)))

    def _with_divider[T](self, function: Callable[[EvaluationDivider], T]) -> T | None:
        def call() -> T | None:
            if self.divider is None:
                return None
            return function(self.divider)

        return self._rank_zero.run(call)

    def report(self, step: int, loss: float | None, score: float | None = None) -> None:
        """Rank the run's checkpoint of this step by the `score`, or else by the loss. Lower is better."""
        loss = _finite_or_none(loss)
        score = _finite_or_none(score)
        client = self._rank_zero.client
        if client is not None and (loss is not None or score is not None):
            client.report("evaluated", step=self._worker.to_job_step(step), loss=loss, score=score)


def _finite_or_none(value: Any) -> float | None:
    if value is None:
        return None
    return finite(float(value.detach() if isinstance(value, torch.Tensor) else value))
