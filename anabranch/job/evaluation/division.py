"""Decides whether a worker shares an evaluation with the others, and gives a front end the result of every batch.

The front end passes these results through its trainer's own loop, so the metrics are computed as they are alone. The
first batch of the first evaluation shows whether that is worth its transfers. It runs on rank 0.

A divided evaluation must not change the script's state, which would lack the other workers' batches. A worker checks
that before it publishes any part. If it finds a change, it restores the state and evaluates all batches in order.
The others then miss that part, compute it themselves, and find the same change.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch

from anabranch.errors import AnabranchError, UsageError
from anabranch.identity.disclosure.predictions import Cipher, can_be_sent, on_device, tensor_bytes
from anabranch.identity.machine import short_digest
from anabranch.identity.trials.snapshot import StateSnapshot
from anabranch.job.evaluation import meeting
from anabranch.job.evaluation.parts import Parts
from anabranch.job.facts import JobFacts
from anabranch.merge.codecs import encoded_bytes
from anabranch.workers.common.notes import show
from anabranch.workers.model.fingerprint import is_readable, sample
from anabranch.workers.model.host_memory import available_bytes
from anabranch.workers.sampling.held_out import HeldOut, has_numbered_batches
from anabranch.workers.session.controls import Controls

SCHEMA = 9  # the first message schema with transient facts
LEAST_S = 2.0  # A shorter evaluation is not worth a meeting.
FIRST_PATIENCE_S = 2.0
LONGEST_STEP_S = 10.0  # Until its length is known, workers wait this long, and for a step.
PARTS_PER_WORKER = 8
SLOWEST = 5.0  # times this worker's own evaluation, for which it waits for another's at the end of the job
MOST_BYTES = 2**26  # of all results, which is a member's least quota
TELLING_BYTES = 2**18
USUAL_BYTES_PER_S = 1.25e6  # A smaller fragment's time shows the latency, not the bandwidth.
MOST_NEIGHBORS = 8  # workers that may share a machine, and copy their weights at the same moment

_RULES = 2  # is part of the key, because workers of earlier releases publish parts without checking them
_CHANGES = "it changes {}, which would lack the other workers' batches"


class CannotDivide(BaseException):
    """Ends a divided evaluation, and says why. The script's own handlers must not catch it."""


class BatchEvaluator(Protocol):
    """How a front end evaluates one batch."""

    holds: dict[str, Any]  # the script's objects and functions that take part
    without: list[Any]  # what may change meanwhile, because nothing depends on it

    def __call__(self, number: int, batch: Any) -> Any:
        """Return tensors and plain values, from which the front end can repeat the step. Raises `CannotDivide`."""


@dataclass(frozen=True)
class Unevaluated:
    """Takes the place of a result. The front end lets its trainer evaluate this batch as it does alone."""

    batch: Any


@dataclass
class _Cost:
    """Of the evaluation of one dataset by this worker alone."""

    seconds: float = 0.0
    bytes: int = 0
    obstacle: str = ""
    said: bool = False


class Division:
    def __init__(
        self, controls: Controls, facts: JobFacts, model: torch.nn.Module, precision: str, *, can_divide: bool
    ) -> None:
        self._controls = controls
        self._facts = facts
        self._model = model
        self._can_divide = can_divide
        self._precision = precision
        self._costs: list[_Cost] | None = None  # for each dataset; None before the first evaluation with company
        self._whole_s = 0.0  # that the last evaluation took, if it was not divided
        self._overdue_at = 0.0  # for the last evaluation that was left to another worker
        self._key = ""
        self._weights = ""  # of the current evaluation; no key if this worker has it to itself
        self._datasets = 0  # of the current evaluation so far
        self._is_final = False
        self._was_divided = False
        self._is_evaluating = False

    @property
    def _is_enabled(self) -> bool:
        incarnation = self._controls.client.current
        if incarnation is None or incarnation.record.schema < SCHEMA or self._controls.stopped():
            return False
        return incarnation.settings.job.divide_evaluation and len(meeting.training(self._controls)) > 1

    @property
    def _saved_s(self) -> float:
        """The time that the datasets which are worth dividing take alone."""
        return sum(cost.seconds for cost in self._costs or () if not self._why_not(cost))

    def _why_not(self, cost: _Cost) -> str:
        if cost.obstacle or cost.seconds < LEAST_S:
            return cost.obstacle or "it is short"
        if cost.bytes > MOST_BYTES or self._transfer_s(cost.bytes) > cost.seconds / 2:
            return f"its predictions have {cost.bytes / 1e6:,.1f} MB, which would take too long to send"
        return ""

    def _transfer_s(self, size: int) -> float:
        incarnation = self._controls.client.current
        layout = self._controls.layout
        assert incarnation is not None
        assert layout is not None
        update = sum(
            encoded_bytes(incarnation.record.spec.workers.codec, fragment.size) for fragment in layout.fragments
        )
        fragment = update / len(layout.fragments)
        measured_s = size / fragment * incarnation.transfers.transfer_s
        if fragment >= TELLING_BYTES:
            return measured_s
        return min(measured_s, size / USUAL_BYTES_PER_S)

    # --- before an evaluation -----------------------------------------------------------------------------

    def delegate(self, key: str) -> int | None:
        """Return the other worker that makes this evaluation, if it is long and cannot be divided."""
        if not self._is_enabled or self._whole_s < LEAST_S or self._saved_s:
            return None
        own = self._controls.client.incarnation
        evaluator: int = self._facts.agree(f"{key}, evaluator", own, transient=True)
        self._overdue_at = time.monotonic() + SLOWEST * self._whole_s
        if evaluator != own and self.may_deliver(evaluator, waits=False):
            return evaluator
        return None

    def may_deliver(self, evaluator: int, *, waits: bool) -> bool:
        """Whether a delegated result may still come. Nobody `waits` for long, since the evaluator may hang."""
        job = self._controls.client.job
        is_overdue = waits and time.monotonic() > self._overdue_at
        return job is not None and evaluator in job.incarnations and not (is_overdue or self._controls.stopped())

    def prepare(self, key: str, *, is_merged: bool, is_final: bool) -> None:
        """Meet the others, if this worker's work `is_merged`. A model that `is_final` is the same everywhere."""
        self._key = ""
        self._is_final = is_final
        if not self._is_enabled or not (is_merged or is_final):
            return
        controls = self._controls
        facts = self._facts
        saved_s = self._saved_s
        if not is_final:
            meeting.arrive(controls, facts, key)
        if not self._can_divide or (self._costs is not None and not saved_s):
            return
        first_s = FIRST_PATIENCE_S + min(LONGEST_STEP_S, controls.client.vitals.step_s)
        if is_final or meeting.meet(controls, facts, key, saved_s / 3 if saved_s else first_s):
            self._key, self._weights = key, weights_of(self._model)
        else:  # The others have begun, and will be done sooner than this worker alone.
            facts.awaited(key, saved_s)

    @property
    def is_prepared(self) -> bool:
        """Whether the evaluation that is under way may be divided."""
        return self._is_evaluating and bool(self._key)

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        began = time.monotonic()
        self._datasets = 0
        self._was_divided = False
        self._is_evaluating = True
        try:
            yield
            if self._key and self._costs is None:  # The script's evaluation has its own loop.
                self._costs = []
            self._whole_s = 0.0 if self._was_divided else time.monotonic() - began
        finally:
            self._key = ""
            self._is_evaluating = False

    # --- one dataset --------------------------------------------------------------------------------------

    def results(
        self, loader: Any, step: BatchEvaluator, limit: int | None = None
    ) -> tuple[int, Iterator[Any]] | None:
        """Return the number of batches and their results, or None if the front end evaluates as it does alone.

        The iterator does the work, so it is read once the trainer has put the model into evaluation mode. Any of its
        results may be `Unevaluated`.
        """
        if not self.is_prepared:
            return None
        self._costs = self._costs or []
        self._datasets = self._datasets + 1
        is_new = len(self._costs) < self._datasets
        if is_new:
            self._costs.append(
                _Cost(obstacle="" if has_numbered_batches(loader) else "its loader has no sampler of batches")
            )
        cost = self._costs[self._datasets - 1]
        if cost.obstacle or (not is_new and self._why_not(cost)) or len(data := HeldOut(loader, limit)) < 2:
            return None
        return len(data), self._results(data, step, cost, is_new=is_new)

    def _results(self, data: HeldOut, step: BatchEvaluator, cost: _Cost, *, is_new: bool) -> Iterator[Any]:
        """No result stays referenced here after its turn, because it may take gigabytes of a GPU."""
        secret = data.secret()
        first: list[Any] = []
        if not secret:
            cost.obstacle = "its batches have no tensors or texts from which to derive a key"
        elif weights_of(self._model) != self._weights:
            cost.obstacle = "the script evaluates other weights than it trains"
        elif is_new:
            first = _try_first_batch(data, step, cost)
        if not self._is_final and not self._why_not(cost):
            cost.obstacle = self._lack_of_memory()
        if not self._why_not(cost):
            first.clear()
            results = self._divided(data, step, cost, secret)
            if results is not None:
                yield from results
                return
        began = time.monotonic()
        numbers = range(len(first), len(data))
        while first:
            yield first.pop()
        for number, batch in zip(numbers, data.load(numbers), strict=True):
            if number > numbers.start:
                cost.seconds = (time.monotonic() - began) * len(data) / (number - numbers.start)
            if number == numbers[-1]:  # A trainer may not ask again after the last result.
                self._explain(cost)
            yield Unevaluated(batch)

    def _lack_of_memory(self) -> str:
        """The worker's own weights wait in main memory while it evaluates the global ones."""
        assert self._controls.store is not None
        size = tensor_bytes(list(self._controls.store.parameters))
        copies = min(MOST_NEIGHBORS, max(2, len(meeting.training(self._controls))))
        if size * copies <= available_bytes():
            return ""
        return f"main memory has too little room for a copy of the trained weights ({size / 1e9:,.1f} GB)"

    def _explain(self, cost: _Cost) -> None:
        if not cost.said and cost.seconds >= LEAST_S and (why := self._why_not(cost)):
            cost.said = True
            show(f"the evaluation is not divided among the workers, because {why}")

    def _divided(self, data: HeldOut, step: BatchEvaluator, cost: _Cost, secret: str) -> Iterator[Any] | None:
        """Return None, with the script's state as it was, if the evaluation must be repeated whole."""
        controls = self._controls
        facts = self._facts
        key = self._key
        workers = meeting.training(controls)
        own = controls.client.incarnation
        assert controls.store is not None
        with nullcontext() if self._is_final else controls.store.global_weights():
            snapshot = StateSnapshot(step.holds, step.without)
            if snapshot.obstacle:
                cost.obstacle = snapshot.obstacle
                return None
            weights = [] if self._is_final else meeting.versions(controls), weights_of(self._model)
            count = facts.agree(f"{key}, parts", PARTS_PER_WORKER * max(1, len(workers)), transient=True)
            cipher = Cipher((key, self._datasets, weights, self._precision, secret, _RULES))
            parts = Parts(facts, key, cipher, len(data), count)
            begin_at = workers.index(own) / len(workers) if own in workers else 0.0
            try:
                results = parts.gather(partial(_evaluate, data, step, snapshot), own, begin_at, cost.seconds)
                _refuse_changes(snapshot)  # A part may have been left unfinished.
            except CannotDivide as refusal:
                cost.obstacle = str(refusal)
                _restore(snapshot, cost.obstacle)
                return None
        if parts.own_s:
            cost.seconds = parts.own_s / len(parts.own) * len(data)
        self._was_divided = True
        self._explain(cost)
        device = next(parameter.device for parameter in controls.store.parameters)
        return (on_device(result, device) for result in results)


def _try_first_batch(data: HeldOut, step: BatchEvaluator, cost: _Cost) -> list[Any]:
    """Estimate the `cost`, and return the batch's result unless the batch must be evaluated again."""
    batch = next(data.load([0]))
    snapshot = StateSnapshot(step.holds, step.without)
    if snapshot.obstacle:
        cost.obstacle = snapshot.obstacle
        return []
    began = time.monotonic()
    try:
        result = step(0, batch)
    except CannotDivide as refusal:
        cost.obstacle = str(refusal)
        _restore(snapshot, cost.obstacle)
        return []
    cost.bytes = tensor_bytes(result) * len(data)
    can_send = cost.bytes > MOST_BYTES or can_be_sent(result)  # This also waits for the device.
    cost.seconds = (time.monotonic() - began) * len(data)
    if not can_send:
        cost.obstacle = "its results are not only tensors and numbers"
    elif changed := snapshot.change():
        cost.obstacle = _CHANGES.format(changed)
    return [result]


def _evaluate(data: HeldOut, step: BatchEvaluator, snapshot: StateSnapshot, numbers: list[int]) -> Iterator[Any]:
    for number, batch in zip(numbers, data.load(numbers), strict=True):
        try:
            result = on_device(step(number, batch), "cpu")
        except AnabranchError:
            raise
        except Exception as error:  # The step may rely on an earlier batch. Otherwise it fails again in its turn.
            raise CannotDivide(f"a batch raised {error!r:.120} when it came out of its order") from None
        if number == numbers[-1]:
            _refuse_changes(snapshot)
        yield result


def _refuse_changes(snapshot: StateSnapshot) -> None:
    changed = snapshot.change()
    if changed:
        raise CannotDivide(_CHANGES.format(changed))


def _restore(snapshot: StateSnapshot, obstacle: str) -> None:
    remaining = snapshot.restore()
    if remaining:
        raise UsageError(
            f"the evaluation cannot be divided, because {obstacle}. It cannot be repeated either, because "
            f"{remaining} cannot be restored: start the host with --set job.divide_evaluation=false"
        )


def weights_of(model: torch.nn.Module) -> str:
    """Hash a sample of every parameter and stored buffer, so that a moving average beside the model counts too."""
    buffers = (
        buffer
        for module in model.modules()
        for name, buffer in module.named_buffers(recurse=False)
        if name not in module._non_persistent_buffers_set
    )
    return short_digest(
        b"".join(sample(tensor).tobytes() for tensor in (*model.parameters(), *buffers) if is_readable(tensor))
    )
