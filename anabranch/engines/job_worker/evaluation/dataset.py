"""Gives a front end the result of every batch of one held-out dataset, some of which other workers compute.

The front end passes these results through its trainer's own loop, so the metrics are computed as they are alone. The
first batch of the first evaluation shows whether that is worth its transfers.

A divided evaluation must not change the script's state, which would lack the other workers' batches. A worker checks
that before it publishes any part. If it finds a change, it restores the state and evaluates all batches in order.
The others then miss that part, compute it themselves, and find the same change.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch

from anabranch.engines import meeting
from anabranch.engines.facts import JobFacts
from anabranch.engines.job_worker.evaluation.costs import MAX_RESULT_BYTES, DatasetCost
from anabranch.engines.job_worker.evaluation.parts import EvaluationParts
from anabranch.engines.remedies import how_to_set
from anabranch.errors import AnabranchError, UsageError
from anabranch.identity.disclosure.predictions import Cipher, can_be_sent, on_device, tensor_bytes
from anabranch.inspection.machine import short_digest
from anabranch.trials.saved_state import SavedState
from anabranch.workers.model.fingerprint import is_readable, sample
from anabranch.workers.model.host_memory import available_bytes
from anabranch.workers.sampling.held_out import HeldOut
from anabranch.workers.session.controls import Controls

PARTS_PER_WORKER = 8
MAX_NEIGHBORS = 8  # So many workers may share a machine, and copy their weights at the same moment.

_CHANGES = "it changes {}, which would lack the other workers' batches"


class CannotDivide(BaseException):
    """An evaluation cannot be divided among the workers after all. The script's handlers must not catch this."""


class BatchEvaluator(Protocol):
    """How a front end evaluates one batch."""

    holds: dict[str, Any]  # the script's objects and functions that take part
    without: list[Any]  # what may change meanwhile, because nothing depends on it

    def __call__(self, number: int, batch: Any) -> Any:
        """Return tensors and plain values, from which the front end can repeat the step. Raises `CannotDivide`."""


@dataclass(frozen=True)
class Unevaluated:
    """A marker for an evaluation batch without a shared result, which the trainer evaluates as it does alone."""

    batch: Any


@dataclass
class JointEvaluation:
    """One evaluation, for which this worker has met the others. It may cover several datasets.

    Attributes:
        key: The name of the fact that holds its result.
        weights_digest: Identifies the model's weights at the meeting.
        is_final: Whether the model holds the job's final weights, which are the same everywhere.
        datasets: The number of datasets that it has begun.
        was_divided: Whether any of them was divided.
        saved_s: By how much that has shortened it.
    """

    controls: Controls
    facts: JobFacts
    model: torch.nn.Module
    precision: str
    key: str
    weights_digest: str
    is_final: bool
    datasets: int = 0
    was_divided: bool = False
    saved_s: float = 0.0

    def results(self, data: HeldOut, step: BatchEvaluator, cost: DatasetCost, *, is_new: bool) -> Iterator[Any]:
        """Yield the result of each batch. A dataset `is_new` in its first evaluation, which measures its `cost`.

        No result stays referenced here after its turn, because it may take gigabytes of a GPU.
        """
        secret = data.secret()
        first: list[Any] = []
        if not secret:
            cost.obstacle = "its batches have no tensors or texts from which to derive a key"
        elif weights_of(self.model) != self.weights_digest:
            cost.obstacle = "the script evaluates other weights than it trains"
        elif is_new:
            first = _try_first_batch(data, step, cost)
        if not self.is_final and not cost.reason_not_to_divide():
            cost.obstacle = self._lack_of_memory()
        if not cost.reason_not_to_divide():
            first.clear()
            results = self._divide(data, step, cost, secret)
            if results is not None:
                yield from results
                return
        yield from _undivided(data, cost, first)

    def _lack_of_memory(self) -> str:
        """The worker's own weights wait in main memory while it evaluates the global ones."""
        assert self.controls.store is not None
        size = tensor_bytes(list(self.controls.store.parameters))
        copies = min(MAX_NEIGHBORS, max(2, len(meeting.training_workers(self.controls))))
        if size * copies <= available_bytes():
            return ""
        return f"main memory has too little room for a copy of the trained weights ({size / 1e9:,.1f} GB)"

    def _divide(self, data: HeldOut, step: BatchEvaluator, cost: DatasetCost, secret: str) -> Iterator[Any] | None:
        """Return None, with the script's state as it was, if the evaluation must be repeated whole."""
        store = self.controls.store
        assert store is not None
        workers = meeting.training_workers(self.controls)
        own = self.controls.client.incarnation
        began = time.monotonic()
        with ExitStack() as stack:
            if not self.is_final:
                stack.enter_context(store.global_weights())
            saved = SavedState(step.holds, step.without)
            if saved.obstacle:
                cost.obstacle = saved.obstacle
                return None
            parts = self._parts(len(data), len(workers), secret)
            begin_at = workers.index(own) / len(workers) if own in workers else 0.0
            try:
                results = parts.gather(partial(_evaluate, data, step, saved), own, begin_at, cost.seconds)
                _refuse_changes(saved)  # A part may have been left unfinished.
            except CannotDivide as refusal:
                cost.obstacle = str(refusal)
                _restore(saved, cost.obstacle)
                return None
        if parts.own_s:
            cost.seconds = parts.own_s / len(parts.own) * len(data)
        self.was_divided = True
        self.saved_s += cost.seconds - (time.monotonic() - began)
        cost.explain()
        device = next(parameter.device for parameter in store.parameters)
        return (on_device(result, device) for result in results)

    def _parts(self, batches: int, workers: int, secret: str) -> EvaluationParts:
        """Only workers with the same weights, precision and data get the same cipher, and so see each other."""
        versions = [] if self.is_final else meeting.versions(self.controls)
        weights = (versions, weights_of(self.model))
        count = self.facts.agree(f"{self.key}, parts", PARTS_PER_WORKER * max(1, workers), transient=True)
        cipher = Cipher((self.key, self.datasets, weights, self.precision, secret))
        return EvaluationParts(self.facts, self.key, cipher, batches, count)


def _undivided(data: HeldOut, cost: DatasetCost, first: list[Any]) -> Iterator[Any]:
    """Yield the `first` result if there is one, and then the other batches, while measuring their time."""
    began = time.monotonic()
    numbers = range(len(first), len(data))
    while first:
        yield first.pop()
    for number, batch in zip(numbers, data.load(numbers), strict=True):
        if number > numbers.start:
            cost.seconds = (time.monotonic() - began) * len(data) / (number - numbers.start)
        if number == numbers[-1]:  # A trainer may not ask again after the last result.
            cost.explain()
        yield Unevaluated(batch)


def _try_first_batch(data: HeldOut, step: BatchEvaluator, cost: DatasetCost) -> list[Any]:
    """Estimate the `cost`, and return the batch's result unless the batch must be evaluated again."""
    batch = next(data.load([0]))
    saved = SavedState(step.holds, step.without)
    if saved.obstacle:
        cost.obstacle = saved.obstacle
        return []
    began = time.monotonic()
    try:
        result = step(0, batch)
    except CannotDivide as refusal:
        cost.obstacle = str(refusal)
        _restore(saved, cost.obstacle)
        return []
    cost.result_bytes = tensor_bytes(result) * len(data)
    can_send = cost.result_bytes > MAX_RESULT_BYTES or can_be_sent(result)  # This also waits for the device.
    cost.seconds = (time.monotonic() - began) * len(data)
    if not can_send:
        cost.obstacle = "its results are not only tensors and numbers"
    elif changed := saved.change():
        cost.obstacle = _CHANGES.format(changed)
    return [result]


def _evaluate(data: HeldOut, step: BatchEvaluator, saved: SavedState, numbers: list[int]) -> Iterator[Any]:
    for number, batch in zip(numbers, data.load(numbers), strict=True):
        try:
            result = on_device(step(number, batch), "cpu")
        except AnabranchError:
            raise
        except Exception as error:  # The step may rely on an earlier batch. Otherwise it fails again in its turn.
            raise CannotDivide(f"a batch raised {error!r:.120} when it came out of its order") from None
        if number == numbers[-1]:
            _refuse_changes(saved)
        yield result


def _refuse_changes(saved: SavedState) -> None:
    changed = saved.change()
    if changed:
        raise CannotDivide(_CHANGES.format(changed))


def _restore(saved: SavedState, obstacle: str) -> None:
    remaining = saved.restore()
    if remaining:
        raise UsageError(
            f"the evaluation cannot be divided, because {obstacle}. It cannot be repeated either, because "
            f"{remaining} cannot be restored: {how_to_set('job.divide_evaluation', 'false')}"
        )


def weights_of(model: torch.nn.Module) -> str:
    """Hash a sample of every parameter and stored buffer, so that a moving average beside the model counts too."""
    tensors: list[torch.Tensor] = list(model.parameters())
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in module._non_persistent_buffers_set:
                tensors.append(buffer)
    samples = [sample(tensor).tobytes() for tensor in tensors if is_readable(tensor)]
    return short_digest(b"".join(samples))
