"""Lets a trainer's worker report what an unchanged loop reports, so that its host may give it as long a stride."""

from __future__ import annotations

import torch

from anabranch.engines.optimizer.gradient_noise import GradientNoise
from anabranch.engines.optimizer.rate_decay import RateDecay
from anabranch.engines.optimizer.transient_signal import TransientSignal
from anabranch.queue.protocol.messages import Capacity, JobRecipe

MIN_JOB_STEPS = 500  # A shorter job would end before the measurements have settled.


def is_wanted(recipe: JobRecipe) -> bool:
    """Only an optimizer such as Adam, whose steps are bounded, gets long strides under a trainer."""
    is_long = recipe.steps - recipe.start >= MIN_JOB_STEPS
    return is_long and recipe.averaged and recipe.response == "normalized"


class StrideEvidence:
    """Measures a trainer's only optimizer on rank 0, so the host can decide how many steps one step may replace.

    Attributes:
        may_skip_steps: The front end sets it once it has seen that a step changes nothing but the weights.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, noise: GradientNoise) -> None:
        self.may_skip_steps = False
        self._optimizer = optimizer
        self._noise = noise
        self._decay = RateDecay()

    def add_to(self, capacity: Capacity) -> Capacity:
        """Call this between two steps. The host knows a worker that follows long strides by its `rate_headroom`."""
        noise = self._noise
        if noise.transient is None:
            noise.transient = TransientSignal()
        self._decay.observe(self._optimizer)
        # The changing part of the true gradient is at most all of it, which is known sooner.
        scale = max(noise.scale, noise.mean_items * (1 / noise.transient.share - 1))
        return capacity.model_copy(update={"noise": scale, "rate_headroom": self._decay.headroom})
