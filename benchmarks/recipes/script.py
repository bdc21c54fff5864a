"""An unchanged loop with one of the `RECIPES`, whose model sleeps in proportion to its examples.

    python script.py RECIPE STEPS

Its last line is JSON with the held-out loss, the share of weights that are zero, and the seconds of its loop.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable

import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader, TensorDataset

BATCH = 32
SPEED_VARIABLE = "GPU_SPEED"
FORWARD_S = 0.15 / float(os.environ.get(SPEED_VARIABLE, "1"))  # for a batch. The backward pass takes twice as long.
CLASSES = 10
WORDS = 200

AfterStep = Callable[[int], None]


class Model(nn.Module):
    def __init__(self, *, is_sparse: bool = False) -> None:
        super().__init__()
        self.table = nn.Embedding(WORDS, 16, sparse=is_sparse)
        self.hidden = nn.Linear(64, 128)
        self.head = nn.Linear(128, CLASSES)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        seconds = FORWARD_S * len(words) / BATCH
        time.sleep(seconds if self.training else 0)
        logits = self.head(self.hidden(self.table(words).flatten(1)).relu())
        if logits.requires_grad:
            logits.register_hook(lambda _: time.sleep(2 * seconds))
        return logits


def _adam(model: Model) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), 3e-3)


def fixed_mask(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    dropped = torch.rand(model.hidden.weight.shape) < 0.8
    return _adam(model), lambda _: model.hidden.weight.data.masked_fill_(dropped, 0)


def regrowth(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    """Replace the smallest connections by those with the largest gradients."""
    weight = model.hidden.weight
    kept = torch.rand(weight.numel()) < 0.2

    def after_step(step: int) -> None:
        if step % 50 == 0:
            smallest = (weight.data.flatten().abs() + 1e9 * ~kept).argsort()[:100]
            kept[(weight.grad.flatten().abs() * ~kept).argsort()[-100:]] = True
            kept[smallest] = False
        weight.data.mul_(kept.view_as(weight))

    return _adam(model), after_step


def staged_pruning(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    prune.identity(model.hidden, "weight")

    def after_step(step: int) -> None:
        if step % 40 == 0 and step <= 400:
            prune.l1_unstructured(model.hidden, "weight", 0.15)

    return _adam(model), after_step


def weight_clipping(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    return _adam(model), lambda _: model.hidden.weight.data.clamp_(-0.05, 0.05)


def sparse_adagrad(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    return torch.optim.Adagrad(model.parameters(), 0.05), lambda _: None


def muon(model: Model) -> tuple[torch.optim.Optimizer, AfterStep]:
    matrices = [parameter for parameter in model.parameters() if parameter.ndim == 2]
    for parameter in model.parameters():
        parameter.requires_grad_(parameter.ndim == 2)
    return torch.optim.Muon(matrices, 0.01), lambda _: None


RECIPES = {one.__name__: one for one in (fixed_mask, regrowth, staged_pruning, weight_clipping, sparse_adagrad, muon)}


def main(recipe: str, steps: int) -> None:
    torch.manual_seed(0)
    held_out = 4096
    words = torch.randint(WORDS, (held_out + steps * BATCH, 4))
    labels = torch.randn(WORDS, CLASSES)[words].sum(1).argmax(1)
    model = Model(is_sparse=recipe == "sparse_adagrad")
    optimizer, after_step = RECIPES[recipe](model)
    began = time.monotonic()
    for step, (inputs, wanted) in enumerate(DataLoader(TensorDataset(words[held_out:], labels[held_out:]), BATCH), 1):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), wanted).backward()
        optimizer.step()
        after_step(step)
    model.eval()
    with torch.no_grad():
        loss = nn.functional.cross_entropy(model(words[:held_out]), labels[:held_out]).item()
    zeros = (model.hidden.weight == 0).float().mean().item()
    sys.stdout.write(json.dumps({"loss": loss, "zeros": zeros, "loop_s": time.monotonic() - began}) + "\n")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
