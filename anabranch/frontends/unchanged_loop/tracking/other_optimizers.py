"""Notices a script that changes its weights without one of torch's optimizers, as Keras and fastai do."""

from __future__ import annotations

import weakref

import torch

from anabranch.frontends.unchanged_loop.tracking.graphs import leaves_of

FIRST_PASS = 4  # The weights are sampled at this backward pass, and whenever the count has doubled.
SAMPLED_VALUES = 1024
MAX_CHANGES = 2  # A single change may be a pruning or an initialization from gradients.
PROBLEM = (
    "the script changes its weights without an optimizer from torch.optim or a subclass of one, as Keras and fastai "
    "do. Anabranch cannot see such steps, so further machines cannot finish it sooner. Give it one of torch's "
    "optimizers, or run it on one machine"
)


class OtherOptimizerCheck:
    """Detects a script that updates its weights without a torch optimizer.

    Call `observe` at each backward pass or `autograd.grad` before the script's first optimizer step.
    """

    def __init__(self) -> None:
        self._passes = 0
        self._changes = 0
        self._samples: list[tuple[weakref.ref[torch.Tensor], torch.Tensor]] = []

    def observe(self, roots: list[torch.Tensor]) -> bool:
        """Return whether the weights keep changing."""
        self._passes += 1
        if self._passes < FIRST_PASS or self._passes.bit_count() > 1:
            return False
        earlier = [(parameter(), values) for parameter, values in self._samples]
        if any(
            parameter is not None and not torch.equal(_sample(parameter), values) for parameter, values in earlier
        ):
            self._changes += 1
        parameters = [leaf for leaf in leaves_of(roots) if type(leaf) is torch.nn.Parameter]
        self._samples = [(weakref.ref(parameter), _sample(parameter)) for parameter in parameters[:2]]
        return self._changes >= MAX_CHANGES


def _sample(parameter: torch.Tensor) -> torch.Tensor:
    return parameter.detach().flatten()[:SAMPLED_VALUES].to("cpu", torch.float32, copy=True)
