"""Gives a script that reads its gradients zeros in place of the backward pass that a worker skips."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from anabranch.frontends.every_step.repetition.recorded_calls import ANCHOR
from anabranch.frontends.every_step.tracking.graphs import leaves_of


class ZeroGradients:
    """A gradient scaler refuses a step without gradients, and many scripts log or clip theirs."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._unreached = list(parameters)
        self._reached: list[torch.Tensor] = []
        self._sparse: set[int] = set()
        self.after_real_pass()

    def after_real_pass(self) -> None:
        """Note the parameters that get dense gradients. The others must keep None, as they do alone."""
        if not self._unreached:
            return
        self._reached += [one for one in self._unreached if one.grad is not None and not one.grad.is_sparse]
        self._sparse |= {id(one) for one in self._unreached if one.grad is not None and one.grad.is_sparse}
        self._unreached = [one for one in self._unreached if one.grad is None]

    def fill(self, tensors: list[torch.Tensor]) -> None:
        """Fill in the parameters, and any other leaf behind these tensors, such as an adversarial perturbation."""
        others = [leaf for leaf in leaves_of(tensors) if id(leaf) not in self._sparse]
        for leaf in [*self._reached, *others]:
            if leaf.grad is None and leaf.requires_grad and not hasattr(leaf, ANCHOR):
                leaf.grad = torch.zeros_like(leaf)
