"""Scales each step so that the mean of the workers' updates is the update that the script would make alone.

The mean of the parts' gradients is the batch's gradient, so plain SGD needs no correction. But a part's gradient has
more noise, and so a larger norm. Whatever divides by that norm, as clipping and Adam do, shrinks the true gradient
too. The measured ratio of the norms undoes this (docs/design/algorithm.md).
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from anabranch.engines.optimizer.gradient_noise import GradientNoise
from anabranch.engines.optimizer.response import OptimizerResponse
from anabranch.queue.protocol.messages import MAX_TUNED_RATES, Capacity, JobStatus

MAX_NORM_RATIO = 4.0  # A worker with noisier gradients takes shorter steps, or its own copy might diverge.
MIN_CHANGE = 1.05  # A factor changes only by more than this, because a compiled optimizer may compile each new rate.
FULL_WARMUP_FROM = 200  # A worker that joins before this step warms up faster, in proportion.


@dataclass(frozen=True)
class Factors:
    """The multipliers for an optimizer's rate, clipping limit and weight decay, and the `stride` for its momentum."""

    rate: float = 1.0
    limit: float = 1.0
    decay: float = 1.0
    stride: float = 1.0  # the script's steps that this one stands for, if that is more than one
    tuned_rate: float = 0.0  # the workers' median of Prodigy's own rate; 0 for any other optimizer
    whole_step_reason: str = ""  # as in `OptimizerResponse`


class Scaling:
    """Computes on rank 0 the `Factors` that correct one optimizer's steps for training on a part of the batch."""

    def __init__(self, response: OptimizerResponse, batch: int, earlier_steps: int = 0) -> None:
        """The optimizer's state may come from `earlier_steps` with the whole batch."""
        self.noise = GradientNoise()
        self._response = response
        self.batch = batch  # A script may change its accumulation during the job.
        self.begin_after(earlier_steps)
        self._division = 1.0  # batch ÷ part, averaged as the optimizer averages squared gradients
        self._normalizer = 1.0
        self._stride = 1.0
        self.tuned = response.tuned
        self.agreed_rate = 0.0  # `exchange_tuned_rates` sets these two.
        self.job_step: float | None = None

    def begin_after(self, earlier_steps: int) -> None:
        self._remembered = min(float(earlier_steps), 1 / max(1e-9, 1 - self._response.memory))  # steps

    def state_dict(self) -> dict[str, float]:
        """Describe the parts from which the optimizer's state has come, for a joiner that gets that state."""
        return {"remembered": self._remembered, "division": self._division}

    def load_state_dict(self, state: Mapping[str, float], /) -> None:
        self._remembered = max(0.0, state["remembered"])
        self._division = max(0.0, state["division"])

    def next(self, items: int, stride: float, fleet_items: float | None) -> Factors:
        """A step trains `items`, while all workers train `fleet_items` and the job advances by `stride` steps.

        Without `fleet_items`, only the host limits the stride by the gradients' noise.
        """
        response = self._response
        division = self.batch / items
        self._remembered = response.memory * self._remembered + 1
        self._division += (division - self._division) / self._remembered
        ratio = self._norm_ratio(division)
        # A larger batch allows a longer step only as far as it removes noise (AdaScale, Johnson et al. 2020).
        if fleet_items is not None:
            stride = min(stride, max(1.0, self._norm_ratio(self.batch / fleet_items) ** -2))
        self._stride = _sticky(self._stride, stride * min(1.0, MAX_NORM_RATIO / ratio))
        self._normalizer = _sticky(self._normalizer, self._norm_ratio(self._division) ** response.normalization)
        decay = 1.0
        if response.decays_with_rate:  # The weight decay is not normalized, so it must not get that correction.
            decay = self._normalizer**-1
        rate = self._stride * self._normalizer
        if self.tuned is not None and self.job_step is not None:
            rate *= self.tuned.late_start_factor(self.job_step)
        return Factors(rate, ratio, decay, max(1.0, self._stride), self.agreed_rate, response.whole_step_reason)

    def _norm_ratio(self, division: float) -> float:
        """Return the expected norm of the gradient of batch ÷ `division` items, relative to the whole batch's."""
        # For a larger batch, the lower figure is the cautious one, since it allows a shorter stride.
        scale = self.noise.full_scale if division > 1 else self.noise.scale
        noise = scale / self.batch
        return math.sqrt((1 + noise * division) / (1 + noise))


def shortened_warmup(factor: float, joined_at: int) -> float:
    """Return the factor on the rate of a late worker, given that of its session.

    Nobody makes up for the progress that a warm-up loses, which would be much of a short job.
    """
    return min(1.0, factor * max(1.0, FULL_WARMUP_FROM / max(1, joined_at)))


def noise_of(scalings: Iterable[Scaling]) -> float:
    """Return the noise scale that limits a step of all optimizers, or 0 if none is known."""
    return min((scaling.noise.scale for scaling in scalings if scaling.noise.scale), default=0.0)


def exchange_tuned_rates(scalings: Sequence[Scaling], job: JobStatus | None, capacity: Capacity) -> Capacity:
    """Take the rates that the workers agree on from the `job`, and add this worker's own to its report."""
    tuning = [scaling for scaling in scalings if scaling.tuned is not None][:MAX_TUNED_RATES]
    if not tuning or job is None:
        return capacity
    for scaling, rate in zip(tuning, job.tuned_rates, strict=False):
        scaling.agreed_rate = rate
        scaling.job_step = job.done / job.recipe.batch
    return capacity.model_copy(update={"tuned_rates": [scaling.tuned.own for scaling in tuning if scaling.tuned]})


def _sticky(old: float, new: float) -> float:
    """Keep the old factor if the new one is close to it. A factor of exactly 1 always applies."""
    if new != 1 and 1 / MIN_CHANGE < new / old < MIN_CHANGE:
        return old
    return new
