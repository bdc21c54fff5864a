"""Finds out whether the backward passes of a step belong to independent batches, where no loader says so.

They do in nanoGPT, which accumulates 40 of them. They do not in a GAN, in SAM or in adversarial training, whose
passes depend on each other. A step with such passes must stay on one worker.
"""

from __future__ import annotations

import weakref

import torch

from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.tracking.graphs import nodes_of

MIN_PASSES = 3  # Two alike passes may be a batch and its perturbed copy.


class AccumulationCheck:
    """Finds out whether the first backward passes of one step accumulate independent batches.

    The passes are independent if each has a new graph that reaches the same parameters and nothing else, and if the
    script leaves the gradients alone between them.
    """

    def __init__(self) -> None:
        self._passes = 0
        self._are_independent = True
        self._parameters: set[int] | None = None
        self._sample: weakref.ref[torch.Tensor] | None = None  # one of the parameters
        self._gradient: tuple[int, int] | None = None  # the id and version of its gradient after the last pass
        self._first_new_node = 0

    @property
    def passes(self) -> int:
        """The number of independent passes, or 0."""
        if self._are_independent and self._passes >= MIN_PASSES:
            return self._passes
        return 0

    def before_backward(self, backward: BackwardPass) -> None:
        self._passes += 1
        if not self._are_independent or self._passes > MIN_PASSES:
            return
        nodes = list(nodes_of(backward.roots))
        leaves = [node.variable for node in nodes if hasattr(node, "variable")]
        parameters = set(map(id, leaves))
        if self._parameters is None and leaves:
            self._parameters = parameters
            self._sample = weakref.ref(leaves[0])
        self._are_independent = (
            not backward.keeps_graph
            and parameters == self._parameters
            and all(isinstance(leaf, torch.nn.Parameter) for leaf in leaves)
            and all(node._sequence_nr() >= self._first_new_node for node in nodes)
            and (self._passes == 1 or self._sampled_gradient() == self._gradient)
        )

    def after_backward(self) -> None:
        if self._passes < MIN_PASSES:
            self._gradient = self._sampled_gradient()
            self._first_new_node = torch._C._autograd._get_sequence_nr()

    def _sampled_gradient(self) -> tuple[int, int] | None:
        parameter = self._sample() if self._sample is not None else None
        if parameter is None or parameter.grad is None:
            return None
        return id(parameter.grad), parameter.grad._version
