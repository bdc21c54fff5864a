"""Unusual optimizers and optimizer state helpers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch

from anabranch.workers.member.versions.warm_start import StateFragment
from anabranch.workers.model.optimizer_state import (
    OptimizerState,
    StateShards,
)
from anabranch.workers.model.optimizer_state import pack as pack_shares


class Plain(torch.optim.Optimizer):
    """SGD with momentum, as anybody may write it."""

    def __init__(self, params: Any, lr: float = 0.1, weight_decay: float = 0.0) -> None:
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})

    def each(self) -> Iterable[tuple[torch.nn.Parameter, torch.Tensor, dict[str, Any]]]:
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    yield parameter, parameter.grad.float() + group["weight_decay"] * parameter.float(), group

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for parameter, gradient, group in self.each():
            buffer = self.state[parameter].setdefault("momentum", torch.zeros_like(gradient))
            parameter.sub_(group["lr"] * buffer.mul_(0.9).add_(gradient))


class ScheduleFree(Plain):
    """`z` takes the steps, the parameter follows between z and an average. It steps in its own mode only."""

    mode = "eval"

    def train(self) -> None:
        self.mode = "train"

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        assert self.mode == "train"
        for parameter, gradient, group in self.each():
            state = self.state[parameter]
            z = state.setdefault("z", parameter.clone())
            state["step"] = state.get("step", 0) + 1
            parameter.lerp_(z, 1 / state["step"]).sub_(0.1 * group["lr"] * gradient)
            z.sub_(group["lr"] * gradient)


class Hidden(Plain):
    """A copy where nobody looks."""

    def __init__(self, params: Any, lr: float = 0.1, weight_decay: float = 0.0) -> None:
        super().__init__(params, lr, weight_decay)
        kept = [p.detach().clone() for group in self.param_groups for p in group["params"]]
        self.anchor: Callable[[], list[torch.Tensor]] = lambda: kept

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for kept, (parameter, gradient, group) in zip(self.anchor(), self.each(), strict=True):
            kept.sub_(group["lr"] * gradient)
            parameter.lerp_(kept, 0.3)


def train(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int, *, gradients: bool = True) -> None:
    for step in range(steps):
        generator = torch.Generator().manual_seed(step)
        for p in model.parameters():
            p.grad = torch.randn(p.shape, generator=generator).to(p.dtype) if gradients else torch.zeros_like(p)
        optimizer.step()


def pack(copied: StateShards) -> memoryview:
    """All of it in one part."""
    return pack_shares([copied])


def load_state(
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    *parts: memoryview,
    copies: frozenset[str] = frozenset(),
) -> int | None:
    """For how many parameters the optimizer has taken over what is in these parts."""
    state, count = OptimizerState(model, optimizer, [], copies), None
    for number, data in enumerate(parts, 1):
        assert count is None
        count = state.take(StateFragment(data, first=number == 1, last=number == len(parts)))
    return count
