"""Finds out how a step with fewer micro-batches gets the gradient that the script has alone.

| the script | treatment |
| --- | --- |
| divides each loss by a constant | `scale`: the gradient is multiplied up |
| divides by what the step really had, such as its tokens | `keep`: the gradient has the right size |
| sets its rate or clears its gradients at a step's first index | `fill`: micro-batches are repeated |
| adds a term to its loss only at the first or the last index | `fill` |

Two rehearsals tell these apart: one with a micro-batch, and one with that micro-batch twice. Their gradients are made
so small that no clipping changes them. Until they have given an answer, `fill` is the safe treatment.

Only `scale` is sure to give each example the weight that it has alone. Dividing a part by its own tokens favors
short examples, also if it is repeated. The other treatments therefore last only until the worker gets whole steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_of

FACT = "fewer micro-batches"
MAX_UNCLEAR_STEPS = 40  # After so many filled steps without an answer, the steps stay whole.
FIRST_FACTOR = 2.0**-18
FACTOR_RATIO = 4  # the second rehearsal's factor over the first's. A gradient that ignores it proves nothing.
# The ratio of the norms is 1 or 2. Dropout that differs between the two copies lowers it by up to √2.
CONSTANT_RATIOS = (0.65, 1.2)
DOUBLED_RATIOS = (1.3, 2.3)
_WHOLE_STEP_REASONS = {
    "keep": "the script divides by a count of its whole step, such as its tokens",
    "fill": (
        "the script seems to need all of a step's micro-batches, as when it sets the rate or clears the gradients at "
        "the first index instead of beside optimizer.step(), or adds a term to its loss at one index"
    ),
}


class _StepGradientMeasurement(NamedTuple):
    """The gradient's norm in one probe step, and what else the script has done in that step."""

    norm: float
    cleared_gradients: bool
    set_rates: bool
    graphs: list[int]  # the nodes of each backward pass


class NormalizationProbe:
    """Finds out by trial steps how a script normalizes its loss over accumulated micro-batches.

    `StepMonitor` runs the rehearsals that `probes` yields, and calls `note_pass` and `measure` in each of them.
    """

    def __init__(self, worker: JobWorker) -> None:
        self._worker = worker
        self._answer: str | None = None
        self._measurements: dict[int, _StepGradientMeasurement] = {}  # by the number of micro-batches
        self._planted: tuple[torch.Tensor, torch.Tensor] | None = None  # a parameter, and the gradient that it got
        self._graphs: list[int] = []  # of the current rehearsal
        self._chances = 0
        self._unclear_steps = 0

    @property
    def treatment(self) -> str:
        return self._answer or "fill"

    def probes(self, step: LoopStep, *, may_rehearse: bool) -> Iterator[LoopStep]:
        """Yield the rehearsals that should precede a step with fewer micro-batches."""
        self._answer = self._answer or self._worker.known(FACT)
        if may_rehearse:
            self._chances += 1
        # After an unclear result, as with a gradient scaler's overflow, the attempts come at growing intervals.
        if self._answer is None and may_rehearse and self._chances.bit_count() == 1:
            self._measurements.clear()
            for count, factor in ((1, FIRST_FACTOR), (2, FIRST_FACTOR * FACTOR_RATIO)):
                self._plant()
                yield replace(step, advances=False, is_rehearsal=True, micro_batches=count, probe_factor=factor)
            self._clear()
            answer = self._worker.on_rank_0(self._conclude)
            if answer is not None:
                self._answer = self._worker.agree(FACT, answer)
        if self._answer is None and self._unclear_steps < MAX_UNCLEAR_STEPS:
            self._unclear_steps += 1
        elif self.treatment != "scale":
            self._worker.keep_steps_whole(_WHOLE_STEP_REASONS[self.treatment])

    def _clear(self) -> None:
        self._planted = None
        self._graphs = []
        for parameter in self._worker.optimizer_step.parameters():
            parameter.grad = None

    def _plant(self) -> None:
        self._clear()
        trained = (parameter for parameter in self._worker.optimizer_step.parameters() if parameter.requires_grad)
        parameter = min(trained, key=torch.numel)
        parameter.grad = torch.zeros_like(parameter)
        self._planted = parameter, parameter.grad

    def note_pass(self, backward: BackwardPass) -> None:
        """Call this before each backward pass. A small term would not show in the gradient's norm."""
        if self._planted is not None:
            self._graphs.append(sum(1 for _ in nodes_of(backward.roots)))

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
        parameter, planted_gradient = self._planted
        is_cleared = parameter.grad is not planted_gradient
        measurement = _StepGradientMeasurement(sum(map(float, norms)), is_cleared, has_set_rates, self._graphs)
        self._measurements.setdefault(step.micro_batches, measurement)

    def _conclude(self) -> str | None:
        """Compare the probes with one and two micro-batches, and return the treatment if it is clear."""
        if len(self._measurements) < 2:
            return None
        single = self._measurements[1]
        double = self._measurements[2]
        if double.set_rates or double.cleared_gradients != single.cleared_gradients:
            return "fill"
        if len(double.graphs) > 1 and double.graphs != 2 * single.graphs:  # The two copies have had other losses.
            return "fill"
        if not single.norm:
            return None
        ratio = double.norm / FACTOR_RATIO / single.norm
        if DOUBLED_RATIOS[0] < ratio < DOUBLED_RATIOS[1]:
            return "scale"
        if CONSTANT_RATIOS[0] < ratio < CONSTANT_RATIOS[1]:
            return "keep"
        return None
