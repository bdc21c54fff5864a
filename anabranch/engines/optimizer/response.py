"""Finds out how an optimizer's step depends on the gradient's size, by trying a new instance on a small matrix."""

from __future__ import annotations

import inspect
import logging
import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from anabranch.engines.optimizer.prodigy import TunedRate, is_prodigy
from anabranch.queue.protocol.messages import Response
from anabranch.workers.common.notes import rank_and_size
from anabranch.workers.model.devices import forked_rng
from anabranch.workers.model.optimizer_copies import has_hooks

log = logging.getLogger("anabranch.worker")

TRIAL_STEPS = 8  # RAdam adapts only from its sixth step.
TRIAL_RATE = 1e-2
TRIAL_GRADIENT = 1e-3
LONG_TRIAL_STEPS = 40  # An optimizer that tunes its own rate has begun to do so by then.
COMPARED_STEPS = 12  # They include one of Lookahead's returns to its slow weights.
TOLERANCE = 0.2
RARE_INTERVAL = 32  # steps between two large gradients in `_neglects_rare_gradients`
MIN_LIKENESS = 0.98  # the cosine between an optimizer's way and Adam's. Variants of the bias correction reach that.
MAX_BIAS = 0.08  # In that trial, Adam reaches 0.01 to 0.04, and Adadelta, Adafactor, Muon and Lion at least 0.12.


@dataclass(frozen=True)
class OptimizerResponse:
    """How an optimizer's step depends on the size of its gradient, as a trial has shown."""

    normalization: float = 0.0  # 0 if the step grows with the gradient, as SGD's; 1 if it does not, as Adam's
    decays_with_rate: bool = False  # whether weight decay bypasses that normalization, as in AdamW
    memory: float = 0.0  # the decay per step of its average of squared gradients
    tuned: TunedRate | None = None  # for Prodigy
    whole_step_reason: str = ""  # why no factor corrects its steps on parts of a batch


def summarize(responses: Sequence[OptimizerResponse | None]) -> Response:
    """Describe a job's optimizers to its host by the one that tolerates a stride least."""
    known = [response for response in responses if response is not None]
    if not known or len(known) < len(responses):
        return "unknown"
    if any(response.tuned for response in known):  # Prodigy seeks the highest rate, so it is as fragile as SGD.
        return "linear"
    return "normalized" if all(response.normalization > 0.8 for response in known) else "linear"


def response_of(optimizer: Any) -> OptimizerResponse | None:
    """Return None if the optimizer cannot be tried, or if a higher rate does not simply lengthen its steps."""
    groups = [group for group in optimizer.param_groups if group["params"]]
    if not has_hooks(optimizer) or not groups or any(group.get("lr") is None for group in groups):
        return None
    group = max(groups, key=lambda group: sum(parameter.numel() for parameter in group["params"]))
    if is_prodigy(optimizer):
        return OptimizerResponse(1.0, group.get("decouple", True), group["betas"][1], TunedRate(optimizer))
    return _guarded(_try, optimizer, group)


def steps_like_adam(optimizer: Any) -> bool:
    """Whether it moves a matrix as Adam does, with the options of every one of its groups."""
    if not has_hooks(optimizer):
        return False
    # Groups that differ only in their numbers, as in a rate for each layer, have the same kind of step.
    kinds = {
        tuple((key, value) for key, value in group.items() if isinstance(value, bool | str)): group
        for group in optimizer.param_groups
        if group["params"]
    }
    return all(_guarded(_follows_adam, optimizer, group) for group in kinds.values())


def _guarded[T](trial: Callable[[Any, dict[str, Any]], T], optimizer: Any, group: dict[str, Any]) -> T | None:
    """Run a trial that neither the script nor other ranks notice, and return None if it fails."""
    isolated: Any = _WithoutOtherRanks if rank_and_size()[1] > 1 else nullcontext
    try:
        with forked_rng(group["params"][:1]), isolated():
            return trial(optimizer, group)
    except Exception as error:  # Other libraries' optimizers may need anything.
        log.debug("cannot try %s: %r", type(optimizer).__name__, error)
        return None


def _follows_adam(optimizer: Any, group: dict[str, Any]) -> bool:
    """Compare the direction of its last step with the one that Adam's formula gives for the same gradients."""
    first, second = (float(beta) for beta in group["betas"])
    weight, gradients, step = _new_trial(optimizer, group | {"lr": TRIAL_RATE, "weight_decay": 0.0}, TRIAL_STEPS)
    mean = torch.zeros_like(weight)
    square = torch.zeros_like(weight)
    for gradient in gradients:
        before = weight.detach().clone()
        mean.lerp_(gradient, 1 - first)
        square.lerp_(gradient.square(), 1 - second)
        step(gradient.clone())
    moved = (before - weight.detach()).flatten()
    likeness = torch.cosine_similarity(moved, (mean / square.sqrt()).flatten(), dim=0)
    return abs(float(likeness)) > MIN_LIKENESS  # It may maximize.


def _try(optimizer: Any, group: dict[str, Any]) -> OptimizerResponse | None:
    def step_norm(gradient: float = TRIAL_GRADIENT, rate: float = TRIAL_RATE, decay: float = 0.0) -> float:
        return _last_step(optimizer, group | {"lr": rate, "weight_decay": decay}, gradient)

    usual = step_norm()
    if not 1.8 * usual < step_norm(rate=2 * TRIAL_RATE) < 2.2 * usual or _remembers_its_path(optimizer, group):
        return None
    normalization = round(min(1.0, max(0.0, 1 - math.log2(step_norm(2 * TRIAL_GRADIENT) / usual))), 1)
    if "betas" in group:
        memory = group["betas"][1]
    else:
        memory = group.get("alpha", 0.0)
    decays_with_rate = step_norm(0, decay=0.2) > 1.5 * step_norm(0, decay=0.1)
    reason = ""
    if _neglects_rare_gradients(optimizer, group):
        reason = f"{type(optimizer).__name__} would give rare examples less weight in a smaller batch"
    return OptimizerResponse(normalization, decays_with_rate, min(1.0, float(memory)), whole_step_reason=reason)


def _neglects_rare_gradients(optimizer: Any, group: dict[str, Any]) -> bool:
    """Whether it follows many small gradients although a rare large one cancels them, as a rare class's does."""

    def movement(rare: float) -> float:
        weight, [direction], step = _new_trial(optimizer, group | {"lr": TRIAL_RATE / 10, "weight_decay": 0.0}, 1)
        for number in range(3 * RARE_INTERVAL):
            if number == RARE_INTERVAL:
                before = weight.detach().clone()
            size = rare if number % RARE_INTERVAL == RARE_INTERVAL // 2 else 1.0
            step(TRIAL_GRADIENT * size * direction)
        return float(((before - weight.detach()) * direction).sum())

    return movement(1.0 - RARE_INTERVAL) > MAX_BIAS * movement(1.0)


def _remembers_its_path(optimizer: Any, group: dict[str, Any]) -> bool:
    """Whether it tunes its rate by its earlier steps, or keeps weights of its own as a schedule-free optimizer does.

    A stride would mislead the first kind, and the second would undo the merges. Any other optimizer moves half as far
    at half the rate, even if its weights were replaced by others of the same size.
    """

    def movement(rate: float, sign: int) -> torch.Tensor:
        weight, noises, step = _new_trial(optimizer, group | {"lr": rate, "weight_decay": 0.0}, LONG_TRIAL_STEPS)
        gradients = TRIAL_GRADIENT * (noises[0] + noises)  # A tuned rate grows only if the gradients agree.
        for gradient in gradients[:-COMPARED_STEPS]:
            step(gradient)
        before = weight.detach().mul_(sign).clone()
        for gradient in gradients[-COMPARED_STEPS:]:
            step(gradient)
        return (weight.detach() - before) / rate

    # Those that tune themselves expect a rate near 1. A scheduler may have lowered the group's for a warm-up.
    rate = max(TRIAL_RATE, float(group.get("initial_lr", group["lr"])))
    usual = movement(rate, 1)
    return not (movement(rate / 2, -1) - usual).norm() < TOLERANCE * usual.norm()


def _last_step(optimizer: Any, group: dict[str, Any], gradient: float) -> float:
    weight, noises, step = _new_trial(optimizer, group, TRIAL_STEPS)
    for noise in noises:
        before = weight.detach().clone()
        step(gradient * noise)
    return float((weight.detach() - before).norm())


def _new_trial(
    optimizer: Any, group: dict[str, Any], steps: int
) -> tuple[torch.Tensor, torch.Tensor, Callable[[torch.Tensor], None]]:
    """Return a matrix, random values for each step, and a function that makes a step with a given gradient."""
    # A script's subclass of one of torch's optimizers may count or log its steps.
    kind = next(base for base in type(optimizer).__mro__ if base.__module__.startswith("torch.optim."))
    device = torch.device("cpu")
    plain = {"fused": None, "foreach": None, "capturable": False}
    if kind is torch.optim.Optimizer:
        kind = type(optimizer)
        device = group["params"][0].device
        plain = {}
    random = torch.Generator().manual_seed(0)
    values = torch.randn(steps + 1, 16, 16, generator=random, dtype=torch.float32, device="cpu").to(device)
    weight = torch.nn.Parameter(0.05 * values[0])
    own = {key: value for key, value in group.items() if key != "param_names"} | plain | {"params": [weight]}
    accepted = inspect.signature(kind).parameters.keys() & optimizer.defaults.keys()
    trial = kind([own], **{key: own[key] for key in accepted})
    # The script's global hooks must not see these steps.
    step = inspect.unwrap(type(trial).step, stop=lambda function: not hasattr(function, "hooked"))

    def step_with(gradient: torch.Tensor) -> None:
        weight.grad = gradient
        step(trial)

    return weight, values[1:], step_with


class _WithoutOtherRanks(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Refuses collective operations, which would wait forever while only rank 0 tries out an optimizer."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError("the optimizer communicates with other ranks")
        return func(*args, **(kwargs or {}))
