"""The learning rates of a job's worker: scales them for single steps, and compares them with the other workers'."""

from __future__ import annotations

import logging
import math
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers.job.facts import JobFacts
from anabranch.workers.model.comparison import ALLOW_VARIABLE
from anabranch.workers.model.optimizer_copies import inner

log = logging.getLogger("anabranch.worker")

SAMPLES = 256  # steps of a job at which the rates are compared, at most
GROUPS = 32  # parameter groups that are compared
TOLERANCE = 0.05  # relative
ADAM = re.compile(r"(Fused|Paged)?AdamW?(\d+bit)?")  # class names in torch, Apex, bitsandbytes and torchao


def rate_factor(optimizer: object, part: int, batch: int) -> float:
    """Return the factor for the learning rate of a step that trains a `part` of the recipe's batch.

    A merge keeps the norm of one worker's update. With SGD, that norm grows with the gradient's noise as the part
    shrinks, which would act as a higher rate. Adaptive optimizers divide the noise out themselves.
    """
    plain = getattr(optimizer, "optimizer", optimizer)  # Accelerate's wrapper
    return math.sqrt(min(1.0, part / batch)) if isinstance(plain, torch.optim.SGD) else 1.0


def can_boost(optimizers: Sequence[Any], synchronized: Iterable[torch.Tensor]) -> bool:
    """Whether a larger rate lengthens the whole update in proportion, so that dividing the update undoes it.

    That fails for a weight that no optimizer trains, such as a moving average. Only Adam was measured.
    """
    plain = [inner(optimizer) for optimizer in optimizers]
    groups = [group for optimizer in plain for group in optimizer.param_groups]
    trained = {id(parameter) for group in groups if group.get("lr") is not None for parameter in group["params"]}
    are_adam = all(_has_hooks(one) and is_adam(one) for one in plain)
    return are_adam and all(id(parameter) in trained for parameter in synchronized)


def is_adam(optimizer: object) -> bool:
    return ADAM.fullmatch(type(optimizer).__name__) is not None


def _has_hooks(optimizer: object) -> bool:
    return hasattr(optimizer, "_optimizer_step_pre_hooks")  # A wrapper may skip the constructor of its base.


class ScaledRates:
    """Scales the rates only while `optimizer.step` runs, so the script and its schedulers never see that."""

    def __init__(self, optimizers: Sequence[Any], factor: Callable[[Any], float], stack: ExitStack) -> None:
        self._optimizers, self._factor = [inner(optimizer) for optimizer in optimizers], factor
        self._scaled: list[tuple[dict[str, Any], Any, Any]] = []  # group, the script's rate, the scaled rate
        self._used: dict[int, list[Any]] = {}  # the script's rates in each optimizer's last step
        outside_graphs: Any = torch.compiler.disable
        for optimizer in self._optimizers:
            if _has_hooks(optimizer):
                stack.enter_context(optimizer.register_step_pre_hook(outside_graphs(self._before_step)))
                stack.enter_context(optimizer.register_step_post_hook(outside_graphs(self._after_step)))

    def take_used(self) -> list[float]:
        """Return the script's rates since the last call, or nothing unless every optimizer has stepped."""
        used, self._used = self._used, {}
        if len(used) < len(self._optimizers):
            return []
        return [float(rate) for one in self._optimizers for rate in used[id(one)] if rate is not None][:GROUPS]

    def _before_step(self, optimizer: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        self._scale(optimizer)
        closure = named.get("closure", args[1] if len(args) > 1 else None)
        if not callable(closure) or not self._scaled:
            return None

        def with_own_rates() -> Any:  # Lightning runs the whole training step in the closure.
            self._restore()
            loss = closure()
            self._scale(optimizer)
            return loss

        if "closure" in named:
            return args, named | {"closure": with_own_rates}
        return (args[0], with_own_rates, *args[2:]), named

    def _after_step(self, optimizer: Any, *_: object) -> None:
        self._restore()
        self._used[id(optimizer)] = [group.get("lr") for group in optimizer.param_groups]

    def _scale(self, optimizer: Any) -> None:
        self._restore()  # A subclass's step may call its base's, which runs the hooks again.
        if (factor := self._factor(optimizer)) != 1:
            for group in optimizer.param_groups:
                if (rate := group.get("lr")) is not None:
                    group["lr"] = rate * factor
                    self._scaled.append((group, rate, group["lr"]))

    def _restore(self) -> None:
        for group, rate, scaled in self._scaled:
            if group["lr"] is scaled:  # Otherwise the optimizer has set a rate of its own.
                group["lr"] = rate
        self._scaled.clear()


class RateComparison:
    """Compares the rates at sampled steps, without waiting for the run. It runs on rank 0.

    A worker's rates depart from the job's if its script changes them on events that only some workers see. Of two
    workers that differ, the one that joined later has missed more, so a `strict` one then stops.
    """

    def __init__(self, facts: JobFacts, steps: int, joined_at: int, *, strict: bool) -> None:
        self._facts, self._every, self._joined_at, self._strict = facts, -(-steps // SAMPLES), joined_at, strict
        self._open: dict[int, list[float]] = {}
        self._warned = False

    def sample(self, step: int, rates: list[float]) -> None:
        if rates and step % self._every == 0 and self._facts.are_shared and not self._warned:
            self._open[step] = rates
            if self._facts.known(f"rates at {step}") is None:
                self._facts.propose(f"rates at {step}", [self._joined_at, rates])

    def check(self) -> None:
        """Compare the samples that the run has answered. Raises `UsageError`."""
        for step in list(self._open):
            if (answer := self._facts.known(f"rates at {step}")) is not None:
                self._compare(step, self._open.pop(step), *answer)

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
