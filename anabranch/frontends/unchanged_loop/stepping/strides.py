"""Scales the optimizers' steps for this worker's share of the examples, as in other jobs (`engines/optimizer/`).

The merge takes a weighted mean, so each worker's update must estimate the script's whole progress. A worker that
trains a quarter of the batches therefore makes each of them count four times. With an accumulation of 4, it
multiplies the gradient by 4. Without one, it multiplies the rate by 4, which is its *stride*. With an accumulation of
2, it multiplies each by 2.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from statistics import fmean

import torch

from anabranch.engines.optimizer.rate_decay import RateDecay
from anabranch.engines.optimizer.response import OptimizerResponse
from anabranch.engines.optimizer.scale_invariance import ScaleInvariance
from anabranch.engines.optimizer.scaling import Factors, Scaling, exchange_tuned_rates
from anabranch.engines.optimizer.step import WHOLE, BatchPart
from anabranch.engines.optimizer.stride_damping import StrideDamping
from anabranch.engines.optimizer.transient_signal import TransientSignal
from anabranch.frontends.unchanged_loop.tracking.registry import parameters_of
from anabranch.queue.protocol.messages import Capacity, JobStatus

NOISE_REST_STEPS = 32  # These loops have many short steps, for which sampling the gradients is a noticeable cost.
REMEMBERED_STEPS = 4  # The accumulation of the next step is estimated from so many.


@dataclass
class _Observers:
    """The measurements of one optimizer's real steps that limit how far its learning rate may be scaled."""

    invariance: ScaleInvariance = field(default_factory=ScaleInvariance)
    damping: StrideDamping = field(default_factory=StrideDamping)
    decay: RateDecay = field(default_factory=RateDecay)


class Strides:
    """Computes the factors on the gradient and learning rate that make up for the other workers' batches.

    Attributes:
        scalings: One for each optimizer, unless the job uses fixed factors.
        noises: For each optimizer, the estimate that its steps must feed with their gradients.
    """

    def __init__(self, responses: list[OptimizerResponse | None] | None) -> None:
        """Without `responses`, the job uses fixed factors."""
        self.scalings = [Scaling(response or OptimizerResponse(), 1) for response in responses or ()]
        self.noises = [scaling.noise for scaling in self.scalings]
        for noise in self.noises:
            noise.rest_steps = NOISE_REST_STEPS
            noise.transient = TransientSignal()
        self._observers: dict[int, _Observers] = defaultdict(_Observers)  # by the optimizer's id
        self._part = WHOLE
        self._accumulations: deque[int] = deque(maxlen=REMEMBERED_STEPS)  # the batches of the last steps

    @property
    def accumulation(self) -> int:
        """The usual number of batches in a step."""
        return round(fmean(self._accumulations or [1]))

    @property
    def noise(self) -> float:
        """In the squared gradient of the script's step, the ratio of the rest to the part that limits a stride."""
        transients = [scaling.noise.transient for scaling in self.scalings]
        share = max((transient.share for transient in transients if transient is not None), default=1.0)
        return (1 / share - 1) * self._part.items / self._part.batch

    @property
    def _is_scale_invariant(self) -> bool:
        return sum(one.invariance.holds for one in self._observers.values()) == max(1, len(self.scalings))

    def with_safeguards(self, capacity: Capacity) -> Capacity:
        """Add to the report what allows this worker a longer stride."""
        observers = self._observers.values()
        safeguards = {
            "damps_stride": self._is_scale_invariant and all(one.damping.is_measured for one in observers),
            "rate_headroom": min((one.decay.headroom for one in observers), default=1.0),
        }
        return capacity.model_copy(update=safeguards)

    @property
    def _expected_batches(self) -> int:
        """The gradients are scaled before the step's length is known. An epoch's last step may be shorter."""
        return max(self._accumulations, default=1)

    def gradient_factor(self, share: float) -> float:
        """Return the factor on the loss of a batch, for a worker that trains this share of the batches."""
        return min(1 / share, self._expected_batches)

    def begin(self, share: float, size: int, whole_size: int) -> BatchPart:
        """Begin a real step. A late worker's rate has no warm-up, which would lose its share of the progress."""
        whole = whole_size * self._expected_batches
        items = round(size * max(1.0, share * self._expected_batches))
        factors = []
        for scaling in self.scalings:
            scaling.batch = whole
            factors.append(scaling.next(items, 1.0, whole))
        self._part = BatchPart(items, whole, factors=factors)
        return self._part

    def before_step(
        self, optimizer: torch.optim.Optimizer, share: float, batches: int, repayment: float = 1.0
    ) -> list[Factors]:
        """Correct the gradients now that the number of the step's batches is known, and return the final factors.

        The `repayment` moves from the gradient's factor to the stride (`accounts.py`), which plain SGD cannot notice.
        """
        gradient_factor = min(1 / share, batches)
        if self._part.factors:
            gradient_factor /= repayment
        gradients = [parameter.grad for parameter in parameters_of(optimizer) if parameter.grad is not None]
        if gradients and gradient_factor != self.gradient_factor(share):
            with torch.no_grad():
                torch._foreach_mul_(gradients, gradient_factor / self.gradient_factor(share))
        stride = 1 / share / gradient_factor
        observers = self._observers[id(optimizer)]
        observers.decay.observe(optimizer)
        observers.invariance.observe(optimizer)
        if self._part.factors:  # Fixed factors do not follow a stride.
            observers.damping.before_step(observers.invariance.unprotected(optimizer), stride)
        return [replace(one, rate=stride * one.rate, stride=stride) for one in self._part.factors]

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        if id(optimizer) in self._observers:
            self._observers[id(optimizer)].damping.after_step()

    def exchange(self, job: JobStatus | None, capacity: Capacity) -> Capacity:
        """Follow the job's tuned rates, and add to the report what this worker knows about its optimizers."""
        if self._is_scale_invariant:
            capacity = capacity.model_copy(update={"scale_invariant": True})
        return exchange_tuned_rates(self.scalings, job, capacity)

    def end(self, batches: int) -> None:
        self._accumulations.append(batches)
        for observers in self._observers.values():
            observers.damping.forget_step()
