"""Which recipes may get local steps."""

from functools import partial

import pytest
import torch
from torch import nn

import anabranch
from anabranch.engines.recipe_check import doubt_at_start


class OwnAdam(torch.optim.Optimizer):
    """Adam without a bias correction. A group may ask for the sign of its momentum instead, as in Lion."""

    def __init__(self, params, lr=1e-3, betas=(0.9, 0.99), by_sign=False):
        super().__init__(params, {"lr": lr, "betas": betas, "by_sign": by_sign})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                mean, square = self.state[weight].setdefault("moments", torch.zeros(2, *weight.shape))
                mean.lerp_(weight.grad, 1 - group["betas"][0])
                square.lerp_(weight.grad.square(), 1 - group["betas"][1])
                weight -= group["lr"] * (mean.sign() if group["by_sign"] else mean / (square.sqrt() + 1e-8))


@pytest.mark.parametrize(
    "kind",
    [torch.optim.Adam, torch.optim.AdamW, partial(torch.optim.AdamW, fused=True, eps=1e-6), torch.optim.SGD, OwnAdam],
)
def test_adam_and_sgd_are_plain(kind):
    model = nn.Linear(4, 4)
    assert not doubt_at_start(model, [kind(model.parameters())])


@pytest.mark.parametrize("kind", [torch.optim.Adagrad, torch.optim.RMSprop, torch.optim.Adafactor])
def test_another_optimizer_is_named(kind):
    model = nn.Linear(4, 4)
    optimizers = [torch.optim.Adam([model.weight]), kind([model.bias])]
    assert doubt_at_start(model, optimizers) == f"trains with {kind.__name__}"


def test_every_group_counts_and_not_only_the_largest():
    model = nn.Sequential(nn.Embedding(100, 8), nn.Linear(8, 8), nn.Linear(8, 8), nn.Linear(8, 100))
    groups = [{"params": model[0].parameters()}, {"params": model[1].parameters(), "by_sign": True}]
    assert doubt_at_start(model, [OwnAdam(groups)])
    assert doubt_at_start(model, [anabranch.Muon.of(model, lr=3e-3)])


@pytest.mark.parametrize(
    ("build", "words"),
    [(lambda: nn.Linear(4, 4).bfloat16(), "half precision"), (lambda: nn.Embedding(4, 4, sparse=True), "sparse")],
)
def test_only_the_trained_weights_must_be_dense_and_in_float32(build, words):
    model = nn.Sequential(build(), nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters())
    assert words in doubt_at_start(model, [optimizer])
    model[0].requires_grad_(False)
    assert not doubt_at_start(model, [optimizer])
