"""The learning rates of a job's worker: scales them for single steps, and compares them with the other workers'."""

from __future__ import annotations

import logging
import math
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.job.facts import JobFacts
from anabranch.job.optimizer.fixed_scaling import is_adam
from anabranch.workers.model.comparison import ALLOW_VARIABLE

log = logging.getLogger("anabranch.worker")

MAX_SAMPLES = 256  # steps of a job at which the rates are compared, at most
MAX_GROUPS = 32  # parameter groups that are compared
TOLERANCE = 0.05  # relative


class ScaledRates:
    """Scales one setting of one optimizer at a time, and restores it exactly."""

    def __init__(self, key: str = "lr") -> None:
        self._key = key
        self._numbers: list[tuple[dict[str, Any], Any, Any]] = []  # group, the script's rate, the scaled rate
        self._tensors: dict[torch.Tensor, torch.Tensor] = {}  # the script's value of each rate

    def scale(self, optimizer: Any, factor: float) -> None:
        self.restore()
        if factor != 1:
            for group in optimizer.param_groups:
                rate = group.get(self._key)
                if isinstance(rate, torch.Tensor):
                    if rate not in self._tensors:  # Groups may share it. A compiled step relies on its address.
                        self._tensors[rate] = rate.detach().clone()
                        rate.detach().mul_(factor)
                elif rate is not None:
                    group[self._key] = rate * factor
                    self._numbers.append((group, rate, group[self._key]))

    def restore(self) -> None:
        for group, rate, scaled in self._numbers:
            if group[self._key] is scaled:  # Otherwise the optimizer has set a rate of its own.
                group[self._key] = rate
        for rate, value in self._tensors.items():
            rate.detach().copy_(value)
        self._numbers.clear()
        self._tensors.clear()


class ShortenedMomentum:
    """Lets the momentum of Adam or SGD fade as fast per step of the job as it does alone, and restores it exactly.

    With β₁ = 0.9, the momentum trails the gradient by ten steps. If each step stands for two, that would be twenty.
    """

    def __init__(self) -> None:
        self._changes: list[tuple[dict[str, Any], str, Any, Any]] = []  # group, key, the script's value, the new one

    def shorten(self, optimizer: Any, stride: float) -> None:
        self.restore()
        if stride == 1:
            return
        for group in optimizer.param_groups:
            betas = group.get("betas", [None])
            if is_adam(optimizer) and isinstance(betas[0], float):
                self._change(group, "betas", (betas[0] ** stride, *betas[1:]))
            elif isinstance(optimizer, torch.optim.SGD):
                self._shorten_sum(group, stride)

    def _shorten_sum(self, group: dict[str, Any], stride: float) -> None:
        """SGD's momentum is a sum and not a mean, so the rate makes up for its fewer terms."""
        momentum = group["momentum"]
        if isinstance(group["lr"], float) and 0 < momentum < 1:
            self._change(group, "momentum", momentum**stride)
            self._change(group, "lr", group["lr"] * (1 - momentum**stride) / (1 - momentum))

    def _change(self, group: dict[str, Any], key: str, value: Any) -> None:
        self._changes.append((group, key, group[key], value))
        group[key] = value

    def restore(self) -> None:
        for group, key, own, changed in self._changes:
            if group[key] is changed:
                group[key] = own
        self._changes.clear()


class RateComparison:
    """Compares the rates at sampled steps, without waiting for the run. It runs on rank 0.

    A worker's rates depart from the job's if its script changes them on events that only some workers see. Of two
    workers that differ, the one that joined later has missed more, so a `strict` one then stops.
    """

    def __init__(self, facts: JobFacts, steps: int, joined_at: int, *, strict: bool) -> None:
        self._facts = facts
        self._interval = math.ceil(steps / MAX_SAMPLES)
        self._joined_at = joined_at
        self._strict = strict
        self._unanswered: dict[int, list[float]] = {}
        self._warned = False

    def sample(self, step: int, rates: list[Any]) -> None:
        if rates and step % self._interval == 0 and self._facts.are_shared and not self._warned:
            rates = [float(rate) for rate in rates[:MAX_GROUPS]]
            self._unanswered[step] = rates  # This may wait for a device.
            if self._facts.known(f"rates at {step}") is None:
                self._facts.propose(f"rates at {step}", [self._joined_at, rates])

    def check(self) -> None:
        """Compare the samples that the run has answered. Raises `UsageError`."""
        for step in list(self._unanswered):
            answer = self._facts.known(f"rates at {step}")
            if answer is not None:
                self._compare(step, self._unanswered.pop(step), *answer)

    def _compare(self, step: int, rates: list[float], their_join: int, theirs: list[float]) -> None:
        pairs = zip(rates, theirs, strict=False)
        differing = next((pair for pair in pairs if not math.isclose(*pair, rel_tol=TOLERANCE, abs_tol=1e-12)), None)
        if differing is None or self._warned:
            return
        problem = (
            f"the learning rate at step {step + 1:,} is {differing[0]:.3g} here and {differing[1]:.3g} on another "
            "worker. Start the same script everywhere, and let it set the rate from the step, the epoch or an "
            "evaluation, not from a worker's own batches or clock"
        )
        if self._strict and their_join <= self._joined_at:
            raise UsageError(f"{problem}. If the difference is intended, set {ALLOW_VARIABLE}=1")
        self._warned = True
        log.warning("%s", problem)
