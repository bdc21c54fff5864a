"""The task interface (model, data, loss, learning rate) and helpers for the built-in tasks."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol, Self, runtime_checkable

import numpy as np
import torch

from anabranch.workers.data.datasets import Shards
from anabranch.workers.data.datasets import TokenBatch as TokenBatch
from anabranch.workers.muon import Muon
from anabranch.workers.tasks.options import require


class Batch(Protocol):
    """The data of one step. `tokens` is the number of predictions that its loss averages over."""

    @property
    def tokens(self) -> int: ...

    def to(self, device: torch.device) -> Self: ...


class Task(Protocol):
    """A training job for `anabranch worker`, selected with `task.name = "package.module:Class"`.

    Every member constructs the class with one argument, the dictionary `task.options`. A batch can be any object with
    a `tokens` count and a `to(device)` method.
    """

    def build_model(self, device: torch.device | str = "cpu") -> torch.nn.Module:
        """Return a new model on `device`. The caller seeds torch; only the run's initial model keeps these
        weights."""

    def build_optimizer(self, model: torch.nn.Module) -> torch.optim.Optimizer:
        """Return the inner optimizer. The loop sets each group's `lr` from `learning_rate` before every step."""

    def batches(self, seed: int, worker: str) -> Iterator[Any]:
        """Yield CPU batches forever, deterministic in the run's `seed` and different for each `worker` name."""

    def loss(self, model: torch.nn.Module, batch: Any) -> torch.Tensor:
        """Return the scalar mean loss in nats per token. `batch` is already on the model's device."""

    def heldout_batches(self) -> list[Any]:
        """Return fixed CPU batches that no worker trains on."""

    def learning_rate(self, global_tokens: int) -> float:
        """Return the inner learning rate after the whole run has merged `global_tokens`."""


@runtime_checkable
class SharedTask(Task, Protocol):
    """A task whose data every worker has a copy of: the run hands it out in ranges, each item once per epoch.

    Without `dataset` (or with `--own-data`) a worker trains on its own `batches`.
    """

    @property
    def batch(self) -> int:
        """Items per step."""

    def dataset(self) -> Shards[Any]:
        """Return the shared dataset, whose batches are passed to `loss`."""


def generator_of(seed: int, worker: str) -> np.random.Generator:
    """Return a deterministic random generator that differs between workers."""
    digest = hashlib.sha256(f"{seed}:{worker}".encode()).digest()
    return np.random.default_rng(np.frombuffer(digest, dtype=np.uint32))


def continued(
    logits: Callable[[list[int]], torch.Tensor], tokens: list[int], length: int, temperature: float, seed: int
) -> list[int]:
    """Sample `length` tokens after `tokens`, greedily at temperature 0. `logits` maps a prefix to the next token's
    scores. The result is reproducible on one machine."""
    generator = torch.Generator().manual_seed(seed)
    text = list(tokens)
    for _ in range(length):
        scores = logits(text).float().cpu()
        if temperature <= 0:
            text.append(int(scores.argmax()))
        else:
            chances = torch.softmax(scores / temperature, dim=0)
            text.append(int(torch.multinomial(chances, 1, generator=generator)))
    return text[len(tokens) :]


OPTIMIZERS = ("adamw", "muon")


@dataclass(frozen=True)
class Recipe:
    """Options that the built-in tasks share: the optimizer, a cosine schedule over the tokens the run has merged."""

    optimizer: str  # `muon`: hidden matrices by Muon, the rest by AdamW
    learning_rate: float
    final_learning_rate: float
    warmup_tokens: int
    total_tokens: int  # the schedule ends when the run has merged this many; 0: with `data.epochs`
    beta1: float
    beta2: float
    weight_decay: float

    def __post_init__(self) -> None:
        require(self.optimizer in OPTIMIZERS, "optimizer", self.optimizer, f"one of {', '.join(OPTIMIZERS)}")
        for name in ("learning_rate", "final_learning_rate"):
            require(0 < getattr(self, name) <= 1, name, getattr(self, name), "above 0, at most 1")
        for name in ("beta1", "beta2"):
            require(0 <= getattr(self, name) < 1, name, getattr(self, name), "at least 0, below 1")
        for name in ("warmup_tokens", "total_tokens", "weight_decay"):
            require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")

    def rate(self, global_tokens: int) -> float:
        """Return the learning rate after the run has merged so many tokens."""
        peak = self.learning_rate
        floor = min(peak, self.final_learning_rate) if self.total_tokens else peak  # no decay without a known end
        return CosineSchedule(peak, floor, self.warmup_tokens, self.total_tokens).at(global_tokens)

    def build_optimizer(self, model: torch.nn.Module, *, fused: bool | None = None) -> torch.optim.Optimizer:
        """Build the configured optimizer, without decay on biases and norm gains. `fused` applies to AdamW."""
        rate = self.rate(0)
        betas = (self.beta1, self.beta2)
        if self.optimizer == "muon":
            return Muon.of(model, rate, weight_decay=self.weight_decay, betas=betas)
        trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
        groups: list[dict[str, Any]] = [
            {"params": [p for p in trained if p.ndim >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in trained if p.ndim < 2], "weight_decay": 0.0},
        ]
        return torch.optim.AdamW(groups, lr=rate, betas=betas, fused=fused)


@dataclass(frozen=True)
class CosineSchedule:
    """A learning-rate schedule in global tokens: linear warm-up, a cosine from `peak` to `floor`, then `floor`."""

    peak: float
    floor: float
    warmup_tokens: int
    total_tokens: int

    def at(self, global_tokens: int) -> float:
        """Return the learning rate. It is never zero, so that the first steps make progress."""
        if global_tokens < self.warmup_tokens:
            return self.peak * max(0.05, global_tokens / self.warmup_tokens)
        span = max(1, self.total_tokens - self.warmup_tokens)
        progress = min(1.0, (global_tokens - self.warmup_tokens) / span)
        return self.floor + (self.peak - self.floor) * 0.5 * (1 + math.cos(math.pi * progress))
