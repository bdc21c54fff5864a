"""Finds out how a step with fewer micro-batches gets the gradient that the script has alone.

| the script | treatment |
| --- | --- |
| divides each loss by a constant | `scale`: the gradient is multiplied up |
| divides by what the step really had, such as its tokens | `keep`: the gradient is right as it is |
| sets its rate or clears its gradients at a step's first index | `fill`: micro-batches are repeated |

Two rehearsals tell these apart: one with a micro-batch, and one with that micro-batch twice. Their gradients are made
so small that no clipping changes them. Until they have given an answer, `fill` is the safe treatment.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch

from anabranch.frontends.loop.step import LoopStep
from anabranch.job.worker import JobWorker
from anabranch.workers.common.notes import show

FACT = "fewer micro-batches"
PATIENCE = 20  # filled steps before the user is told
TINY = 2.0**-18
LARGER = 4  # the second rehearsal's factor over the first's. A gradient that ignores it proves nothing.
# The ratio of the norms is 1 or 2. Dropout that differs between the two copies lowers it by up to √2.
CONSTANT = (0.65, 1.2)
DOUBLED = (1.3, 2.3)


class Normalization:
    def __init__(self, worker: JobWorker) -> None:
        self._worker = worker
        self._answer: str | None = None
        self._seen: dict[int, tuple[float, bool, bool]] = {}  # the norm, a cleared gradient, a changed rate
        self._planted: tuple[torch.Tensor, torch.Tensor] | None = None  # a parameter, and the gradient that it got
        self._chances = 0
        self._filled = 0

    @property
    def treatment(self) -> str:
        return self._answer or "fill"

    def probes(self, step: LoopStep, *, may_rehearse: bool) -> Iterator[LoopStep]:
        """Yield the rehearsals that should precede a step with fewer micro-batches."""
        self._answer = self._answer or self._worker.known(FACT)
        self._chances += may_rehearse
        # After an unclear result, as with a gradient scaler's overflow, the attempts come at growing intervals.
        if self._answer is None and may_rehearse and self._chances.bit_count() == 1:
            self._seen.clear()
            for count, factor in ((1, TINY), (2, TINY * LARGER)):
                self._plant()
                yield replace(step, advances=False, is_rehearsal=True, micro_batches=count, probe_factor=factor)
            self._clear()
            answer = self._worker.on_rank_0(self._conclude)
            if answer is not None:
                self._answer = self._worker.agree(FACT, answer)
        self._filled += self.treatment == "fill"
        if self._filled == PATIENCE and self.treatment == "fill":
            show(
                "this worker repeats its micro-batches, which costs time, because the script seems to need all of a "
                "step's. Set the rate and clear the gradients beside optimizer.step(), not at the step's first index"
            )

    def _clear(self) -> None:
        self._planted = None
        for parameter in self._worker.optimizer_step.parameters():
            parameter.grad = None

    def _plant(self) -> None:
        self._clear()
        trained = (parameter for parameter in self._worker.optimizer_step.parameters() if parameter.requires_grad)
        parameter = min(trained, key=torch.numel)
        parameter.grad = torch.zeros_like(parameter)
        self._planted = parameter, parameter.grad

    def measure(self, step: LoopStep, optimizer: Any, *, has_set_rates: bool) -> None:
        """Call this before each optimizer's step in one of the rehearsals."""
        assert self._planted is not None
        gradients = [
            parameter.grad
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.grad is not None
        ]
        norms = [
            torch.linalg.vector_norm(gradient.coalesce().values() if gradient.is_sparse else gradient)
            for gradient in gradients
        ]
        is_cleared = self._planted[0].grad is not self._planted[1]
        self._seen.setdefault(step.micro_batches, (sum(map(float, norms)), is_cleared, has_set_rates))

    def _conclude(self) -> str | None:
        if len(self._seen) < 2:
            return None
        single, was_cleared, _ = self._seen[1]
        double, is_cleared, has_set_rates = self._seen[2]
        if has_set_rates or is_cleared != was_cleared:
            return "fill"
        ratio = double / LARGER / (single or float("nan"))
        if DOUBLED[0] < ratio < DOUBLED[1]:
            return "scale"
        if CONSTANT[0] < ratio < CONSTANT[1]:
            return "keep"
        return None
