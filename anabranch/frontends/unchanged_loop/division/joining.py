"""Joins a worker's own rows of a call's outputs with the others', and leads each backward pass through them.

Suppose that a worker has a quarter of the batch. Lockstep then multiplies its loss by 1/4, since whatever the script
computes outside the call, such as a penalty on the weights, is the same on all workers. The gradient of its own rows
is multiplied by 4 again, since no other worker has it.

A pass that lockstep does not sum, such as a call of `torch.autograd.grad`, needs the gradients of all rows. The
worker then computes the other parts again, as an activation checkpoint would.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.division.rows import RowCall, RowOutputs

Gradients = Sequence[torch.Tensor | None]


@dataclass(frozen=True)
class DividedCall:
    """How one call is divided, as far as its backward passes need to know.

    Attributes:
        own: The items that this worker has computed.
        is_counted: Whether those are a part of the deal. A worker without one computes a few for their shapes.
        others: The parts of the other workers.
        compute: Runs the call on one of those.
        is_summed: Says whether lockstep sums the running backward pass.
    """

    call: RowCall
    own: range
    is_counted: bool
    others: Sequence[range]
    parameters: Sequence[torch.Tensor]
    compute: Callable[[range], RowOutputs]
    is_summed: Callable[[], bool]

    def join(self, outputs: RowOutputs, others: Sequence[list[torch.Tensor]]) -> Any:
        """Return the result of the whole call, from this worker's outputs and the tensors of each other part."""
        own = outputs.tensors
        parts = [*zip(self.others, others, strict=True), *[(self.own, own)] * self.is_counted]
        in_order = [tensors for _, tensors in sorted(parts, key=lambda part: part[0].start)]
        wholes = [
            torch.cat([tensors[place].detach().to(like) for tensors in in_order]) for place, like in enumerate(own)
        ]
        return outputs.with_tensors(iter(_Join.apply(self, wholes, *own, *self.parameters)))

    def gradients(self, of_outputs: Gradients) -> Gradients:
        """Return the gradients of this worker's own outputs, and then those that the parameters get beside them."""
        is_summed = self.is_summed()
        factor = self.is_counted * (self.call.batch / len(self.own) if is_summed else 1.0)
        rows = self.call.rows_of(self.own)
        own = [None if gradient is None else factor * gradient[rows] for gradient in of_outputs]
        totals: Gradients = [None] * len(self.parameters)
        for part in () if is_summed else self.others:
            totals = list(map(_sum, totals, self._gradients_of(part, of_outputs), strict=True))
        return [*own, *totals]

    def _gradients_of(self, part: range, of_outputs: Gradients) -> Gradients:
        with torch.enable_grad():
            outputs = self.compute(part).tensors
        rows = self.call.rows_of(part)
        reached = [(one, given[rows]) for one, given in zip(outputs, of_outputs, strict=True) if given is not None]
        return torch.autograd.grad(
            [output for output, _ in reached if output.requires_grad],
            self.parameters,
            [gradient for output, gradient in reached if output.requires_grad],
            create_graph=torch.is_grad_enabled(),
            allow_unused=True,
        )


def _sum(first: torch.Tensor | None, second: torch.Tensor | None) -> torch.Tensor | None:
    if first is None or second is None:
        return second if first is None else first
    return first + second


class _Join(torch.autograd.Function):
    """Gives the whole outputs a graph. Its inputs are a worker's own outputs, followed by the parameters."""

    @staticmethod
    def forward(
        context: Any, divided: DividedCall, wholes: list[torch.Tensor], *inputs: torch.Tensor
    ) -> tuple[torch.Tensor, ...]:
        context.divided = divided
        context.set_materialize_grads(False)
        pairs = zip(wholes, inputs, strict=False)
        context.mark_non_differentiable(*(whole for whole, own in pairs if not own.requires_grad))
        return tuple(wholes)

    @staticmethod
    def backward(context: Any, *gradients: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
        _ = context.saved_tensors  # This raises torch's own error if an earlier pass has freed the graph.
        divided = context.divided
        if not torch._C._autograd._get_current_graph_task_keep_graph():
            del context.divided  # A script that adds up its loss tensors would keep the inputs of all its steps.
        return None, None, *divided.gradients(gradients)
