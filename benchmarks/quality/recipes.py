"""The recipes of the whole jobs. None of them sets anything for Anabranch."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from benchmarks.quality.workloads import Banking, ByteGPT, Fashion, Folders, FullFineTuning, Score, Workload


class WholeCNN(Fashion):
    steps, batch, learning_rate, train_size = 1000, 32, 0.05, 16_000
    max_norm = None


class WholeGPT(ByteGPT):
    """As a user's model, which sets nothing for Anabranch."""

    steps, batch = 400, 8

    def model(self) -> nn.Module:
        model = super().model()
        model.trains_from_scratch = False
        return model


class RepeatingGPT(WholeGPT):
    """It makes 25 epochs, and so overfits."""

    train_size = 128


class WholeFineTuning(FullFineTuning):
    """The embeddings keep only the tokens that occur, which makes a trial five times cheaper."""

    steps, batch, learning_rate, scored = 120, 8, 1e-4, 160

    @cached_property
    def _used(self) -> dict[int, int]:
        parts = FullFineTuning(self.folders)._parts
        return _renumbered(token for part in parts for question, answer in part for token in question + answer)

    @cached_property
    def _parts(self) -> list[list[tuple[list[int], list[int]]]]:
        new, parts = self._used, FullFineTuning(self.folders)._parts
        return [[([new[t] for t in q], [new[t] for t in a]) for q, a in part] for part in parts]

    @property
    def train_size(self) -> int:
        return len(self._parts[0])

    def model(self) -> nn.Module:
        model: Any = super().model()
        for layer in (model.get_input_embeddings(), model.get_output_embeddings()):
            layer.weight = nn.Parameter(layer.weight.detach()[list(self._used)])
        return model


class WholeLoRA(WholeFineTuning):
    learning_rate = 1e-3

    def model(self) -> nn.Module:
        from peft import LoraConfig, inject_adapter_in_model

        return inject_adapter_in_model(LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"), super().model())


class ShortFineTuning(Banking):
    """As in GLUE recipes, BERT-Tiny makes few steps at a cautious rate. It keeps only the tokens that occur."""

    name = "google/bert_uncased_L-2_H-128_A-2"  # It has MiniLM's vocabulary.
    steps, batch, learning_rate, max_norm, intents = 150, 32, 2e-4, None, 12

    @cached_property
    def _chosen(self) -> list[list[tuple[list[int], int]]]:
        return [[one for one in part if one[1] < self.intents] for part in Banking(self.folders)._parts]

    @cached_property
    def _used(self) -> dict[int, int]:
        return _renumbered(token for part in self._chosen for tokens, _ in part for token in tokens)

    @cached_property
    def _parts(self) -> list[list[tuple[list[int], int]]]:
        return [[([self._used[token] for token in tokens], label) for tokens, label in part] for part in self._chosen]

    @property
    def train_size(self) -> int:
        return len(self._parts[0])

    def heldout(self) -> Sequence[Any]:
        return self._parts[1]

    def model(self) -> nn.Module:
        model: Any = super().model()
        model.classifier = nn.Linear(model.config.hidden_size, self.intents)
        embeddings = model.bert.embeddings
        for table, rows in ((embeddings.word_embeddings, self._used), (embeddings.position_embeddings, range(32))):
            table.weight = nn.Parameter(table.weight.detach()[list(rows)])
        return model


class WholeClassifier(ShortFineTuning):
    """All intents, with clipping, for long enough that a few hard examples dominate the gradient."""

    steps, batch, learning_rate, max_norm, intents = 800, 16, 1e-3, 1.0, 77


class ShortClassifier(WholeClassifier):
    steps = 400


class BatchNormCNN(Fashion):
    """Separable convolutions with BatchNorm, from scratch with SGD and clipping, as in torchvision's recipes."""

    steps, batch, learning_rate, train_size = 160, 128, 0.1, 10_240

    def model(self) -> nn.Module:
        layers = [nn.Conv2d(1, 16, 4, 3, bias=False), nn.BatchNorm2d(16), nn.ReLU()]
        for before, after, stride in ((16, 32, 2), (32, 32, 1), (32, 64, 2)):
            layers += [nn.Conv2d(before, before, 3, stride, 1, groups=before, bias=False), nn.BatchNorm2d(before)]
            layers += [nn.Conv2d(before, after, 1, bias=False), nn.BatchNorm2d(after), nn.ReLU()]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), self.learning_rate, momentum=0.9, weight_decay=1e-4)


class UNet(nn.Module):
    """Has two resolutions, and gets the noise level between 0 and 1."""

    def __init__(self, width: int = 16) -> None:
        super().__init__()

        def block(before: int, after: int, stride: int = 1) -> nn.Module:
            return nn.Sequential(nn.GroupNorm(4, before), nn.SiLU(), nn.Conv2d(before, after, 3, stride, 1))

        self.level = nn.Sequential(nn.Linear(8, 32), nn.SiLU(), nn.Linear(32, width))
        self.first, self.last = nn.Conv2d(1, width, 3, 1, 1), block(width, 1)
        self.inner = nn.Sequential(block(width, 2 * width, 2), block(2 * width, width), nn.Upsample(scale_factor=2))

    def forward(self, images: torch.Tensor, levels: torch.Tensor) -> torch.Tensor:
        embedded = self.level(torch.cos(math.pi * levels[:, None] * torch.arange(8)))
        hidden = self.first(images) + embedded[..., None, None]
        return self.last(hidden + self.inner(hidden))


class Diffusion(Fashion):
    """A U-Net predicts the noise in Fashion-MNIST at 14 × 14 pixels, with a cosine schedule of noise levels."""

    steps, batch, learning_rate, train_size = 300, 16, 2e-3, 20_000
    optimizer = Workload.optimizer

    def model(self) -> nn.Module:
        return UNet()

    def loss(self, model: nn.Module, examples: Sequence[Any]) -> tuple[torch.Tensor, int]:
        images = functional.avg_pool2d(torch.from_numpy(np.stack([image for image, _ in examples])) / 127.5 - 1, 2)
        levels, noise = torch.rand(len(images)), torch.randn_like(images)
        angles = math.pi / 2 * levels[:, None, None, None]
        return functional.mse_loss(model(angles.cos() * images + angles.sin() * noise, levels), noise), len(images)

    @torch.no_grad()
    def score(self, model: nn.Module) -> Score:
        torch.manual_seed(0)  # Every model gets the same noise.
        return Score(float(self.loss(model.eval(), self.heldout()[:2048])[0]), 0.0)


def _renumbered(tokens: Iterable[int]) -> dict[int, int]:
    """Number the tokens that occur. 0 stays, because it pads."""
    return {token: number for number, token in enumerate(sorted({0, *tokens}))}


RECIPES: dict[str, Callable[[Folders], Workload]] = {
    "job-full": WholeFineTuning,
    "job-lora": WholeLoRA,
    "job-classifier": WholeClassifier,
    "job-short-classifier": ShortClassifier,
    "job-cnn": WholeCNN,
    "job-gpt": partial(WholeGPT, learning_rate=2.5e-3),
    "job-repeating-gpt": partial(RepeatingGPT, learning_rate=2.5e-3),
    "job-short": ShortFineTuning,
    "job-batchnorm": BatchNormCNN,
    "job-diffusion": Diffusion,
}
