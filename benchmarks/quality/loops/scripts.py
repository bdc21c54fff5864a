"""Tiny training scripts. Their data is generated, or comes with Python."""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from functools import cache
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn import functional

Batch = tuple[torch.Tensor, ...]
HELD_OUT = 4000  # examples


class Script(ABC):
    """The rate falls linearly to zero, after any warm-up."""

    steps = 600
    batch = 32
    warmup_steps = 0
    max_norm: float | None = None
    rate: float

    @abstractmethod
    def model(self) -> nn.Module:
        """Build the model. The caller seeds torch."""

    @abstractmethod
    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        """Draw examples with torch's global generator."""

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, self.rate, fused=True)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        inputs, targets = batch
        return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())

    def rate_at(self, step: int) -> float:
        return self.rate * min((step + 1) / (self.warmup_steps + 1), 1 - step / self.steps)

    @torch.no_grad()
    def score(self, model: nn.Module) -> float:
        torch.manual_seed(0)
        return float(self.loss(model.eval(), self.examples(HELD_OUT, held_out=True)))


@cache
def _patterns(seed: int, side: int) -> torch.Tensor:
    return functional.interpolate(torch.randn(10, 1, 4, 4, generator=torch.Generator().manual_seed(seed)), side)


class PlainCNN(Script):
    """Classifies ten noisy patterns, without normalization, clipping or a warm-up."""

    rate = 0.08

    def model(self) -> nn.Module:
        features = [nn.Conv2d(1, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU(), nn.Flatten()]
        return nn.Sequential(*features, nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 10))

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        labels = torch.randint(10, (count,))
        return _patterns(7, 12)[labels] + 2 * torch.randn(count, 1, 12, 12), labels

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.rate, momentum=0.9)


@cache
def _text() -> torch.Tensor:
    words = " ".join(topics.values()).split()
    return torch.tensor(list(" ".join(words).encode("ascii", "ignore")))


class NextCharacter(Script):
    """An MLP with LayerNorm predicts a character of Python's help texts from the eight before it."""

    rate = 5e-3
    warmup_steps = 30
    max_norm = 1.0
    context = 8

    def model(self) -> nn.Module:
        hidden = [nn.Linear(12 * self.context, 64), nn.LayerNorm(64), nn.GELU()]
        return nn.Sequential(nn.Embedding(128, 12), nn.Flatten(), *hidden, nn.Linear(64, 128))

    def windows(self, count: int, *, held_out: bool) -> torch.Tensor:
        training, rest = _text().tensor_split([len(_text()) * 9 // 10])
        windows = (rest if held_out else training).unfold(0, self.context + 1, 1)
        return windows[torch.randint(len(windows), (count,))]

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        windows = self.windows(count, held_out=held_out)
        return windows[:, :-1], windows[:, -1]


class _Adapted(nn.Module):
    def __init__(self, base: nn.Linear, rank: int = 8) -> None:
        super().__init__()
        self.base = copy.deepcopy(base).requires_grad_(False)
        self.down = nn.Linear(base.in_features, rank, bias=False)
        self.up = nn.Linear(rank, base.out_features, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.base(inputs) + self.up(self.down(inputs))


def pictures(count: int, style: int) -> torch.Tensor:
    """Draw pictures of 6 × 6 pixels. All styles have a part in common."""
    patterns = (_patterns(0, 6) + 0.5 * _patterns(style, 6)).flatten(1)
    return patterns[torch.randint(10, (count,))] + 0.3 * torch.randn(count, 36)


def noised(clean: torch.Tensor) -> Batch:
    """Return noisy pictures with their levels of noise, and that noise."""
    angles = math.pi / 2 * torch.rand(len(clean), 1)
    noise = torch.randn_like(clean)
    levels = torch.cos(2 * angles * torch.arange(8))
    return torch.cat([angles.cos() * clean + angles.sin() * noise, levels], 1), noise


@cache
def _pretrained_denoiser() -> nn.Sequential:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(44, 128), nn.SiLU(), nn.Linear(128, 128), nn.SiLU(), nn.Linear(128, 36))
        optimizer = torch.optim.Adam(model.parameters(), 3e-3, fused=True)
        for _ in range(1000):
            inputs, noise = noised(pictures(64, style=1))
            functional.mse_loss(model(inputs), noise).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model


class DiffusionLoRA(Script):
    """Adapters teach a pretrained denoiser another style."""

    batch = 2
    rate = 1e-3
    max_norm = 1.0

    def model(self) -> nn.Module:
        layers = [_Adapted(layer) if isinstance(layer, nn.Linear) else layer for layer in _pretrained_denoiser()]
        return nn.Sequential(*layers)

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        return noised(pictures(count, style=2))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        inputs, noise = batch
        return functional.mse_loss(model(inputs), noise)


class ProdigyLoRA(DiffusionLoRA):
    rate = 1.0

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        from prodigyopt import Prodigy

        return Prodigy(parameters)


class _Transformer(nn.Module):
    def __init__(self, context: int, width: int = 32) -> None:
        super().__init__()
        self.tokens = nn.Embedding(128, width)
        self.positions = nn.Embedding(context, width)
        self.layer = nn.TransformerEncoderLayer(width, 2, 2 * width, dropout=0.0, batch_first=True)
        self.head = nn.Linear(width, 128)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1])
        return self.head(self.layer(self.tokens(tokens) + self.positions.weight, mask, is_causal=True))


class CausalTransformer(NextCharacter):
    """Has one layer, and neither a warm-up nor clipping."""

    steps = 400
    batch = 8
    rate = 1e-2
    warmup_steps = 0
    max_norm = None
    context = 16

    def model(self) -> nn.Module:
        return _Transformer(self.context)

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        windows = self.windows(count, held_out=held_out)
        return windows[:, :-1], windows[:, 1:]


class DeepRegression(Script):
    """An MLP of four layers learns a smooth function by SGD with Nesterov's momentum."""

    batch = 16
    rate = 0.1

    def model(self) -> nn.Module:
        hidden = [nn.Linear(16, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU(), nn.Linear(48, 48), nn.ReLU()]
        return nn.Sequential(*hidden, nn.Linear(48, 10))

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        inputs = torch.randn(count, 16)
        return inputs, 2 * torch.sin(inputs @ _patterns(3, 4).flatten(1).T / 3) + 0.3 * torch.randn(count, 10)

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.rate, momentum=0.9, nesterov=True, weight_decay=1e-4)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        inputs, targets = batch
        return functional.mse_loss(model(inputs), targets)


def _normalized(layer: nn.Linear | nn.Conv2d) -> nn.Sequential:
    norm = nn.BatchNorm1d if isinstance(layer, nn.Linear) else nn.BatchNorm2d
    return nn.Sequential(layer, norm(len(layer.weight)), nn.ReLU())


class NormalizedRegression(DeepRegression):
    """Has BatchNorm after each hidden layer, and four times the rate."""

    rate = 0.4

    def model(self) -> nn.Module:
        hidden = [_normalized(nn.Linear(inputs, 48, bias=False)) for inputs in (16, 48, 48)]
        return nn.Sequential(*hidden, nn.Linear(48, 10))


class NormalizedCNN(PlainCNN):
    """Has BatchNorm after each hidden layer, and a rate at which the plain CNN diverges."""

    rate = 0.5

    def model(self) -> nn.Module:
        features = [_normalized(nn.Conv2d(*channels, 3, 2, bias=False)) for channels in ((1, 8), (8, 16))]
        return nn.Sequential(*features, nn.Flatten(), _normalized(nn.Linear(64, 64, bias=False)), nn.Linear(64, 10))


class Autoencoder(DeepRegression):
    """Removes the noise from mixtures of ten patterns."""

    steps = 400
    rate = 0.2

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(36, 48), nn.GELU(), nn.Linear(48, 16), nn.GELU(), nn.Linear(16, 36))

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        pictures = torch.randn(count, 10) @ _patterns(5, 6).flatten(1) / 3
        return pictures + 0.5 * torch.randn_like(pictures), pictures

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.rate, momentum=0.9)


@cache
def _random_matrix(seed: int, rows: int, columns: int) -> torch.Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))


class Recommender(Script):
    """Embeddings and an MLP predict noisy ratings of 100 items by 100 users. No rule was fitted to this job."""

    rate = 1e-2
    warmup_steps = 100

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(200, 12), nn.Flatten(), nn.Linear(24, 64), nn.GELU(), nn.Linear(64, 1))

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        pairs = torch.randint(100, (count, 2)) + torch.tensor([0, 100])
        return pairs, _random_matrix(1, 200, 6)[pairs].prod(1).sum(1, keepdim=True) / 2 + 0.3 * torch.randn(count, 1)

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        pairs, ratings = batch
        return functional.mse_loss(model(pairs), ratings)


class TabularClassifier(Script):
    """An MLP with BatchNorm learns the classes of a random network by SGD. No rule was fitted to this job."""

    rate = 0.1

    def model(self) -> nn.Module:
        hidden = [_normalized(nn.Linear(inputs, 64, bias=False)) for inputs in (20, 64)]
        return nn.Sequential(*hidden, nn.Linear(64, 8))

    def examples(self, count: int, *, held_out: bool = False) -> Batch:
        inputs = torch.randn(count, 20)
        return inputs, (torch.tanh(inputs @ _random_matrix(2, 20, 32) / 2) @ _random_matrix(3, 32, 8)).argmax(1)

    def optimizer(self, parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.rate, momentum=0.9, weight_decay=5e-4)
