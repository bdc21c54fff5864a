"""A loop's length is estimated from what it reveals, and never much too high."""

import io
import math
from contextlib import ExitStack
from functools import partial
from weakref import WeakSet

import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from tqdm import tqdm

from anabranch.frontends.unchanged_loop.length.estimate import LengthEstimate
from anabranch.frontends.unchanged_loop.tracking.registry import Registry

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

EPOCHS, EPOCH_STEPS, ACCUMULATION = 20, 30, 2
STEPS = EPOCHS * EPOCH_STEPS
bar = partial(tqdm, file=io.StringIO(), mininterval=0, miniters=1)


@pytest.fixture(autouse=True)
def only_own_bars(monkeypatch):
    monkeypatch.setattr(tqdm, "_instances", WeakSet())
    monkeypatch.setattr(tqdm, "monitor_interval", 0)


def estimates(
    by_step=None, by_epoch=None, outer=iter, inner=iter, total=None, epoch_steps=EPOCH_STEPS, field="expected_batches"
):
    """Return the estimate after each step, as a share of the true length."""
    shares = []
    with ExitStack() as stack:
        registry = Registry(stack)
        optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
        scheduler = (by_step or by_epoch or id)(optimizer)
        steps = stack.enter_context(bar(total=total))
        length = LengthEstimate(0, epoch_steps * ACCUMULATION, partial(registry.schedulers_of, [optimizer]))
        for _ in outer(range(EPOCHS)):
            for _ in inner(range(EPOCH_STEPS)):
                length.observe((len(shares) + 1) * ACCUMULATION, [optimizer.param_groups[0]["lr"]])
                shares.append(getattr(length, field) / STEPS / ACCUMULATION)
                steps.update()
                if by_step:
                    scheduler.step()
            if by_epoch:
                scheduler.step()
    return shares


def of(function):
    return partial(schedulers.LambdaLR, lr_lambda=function)


def cosine(length):
    return partial(schedulers.CosineAnnealingLR, T_max=length)


def with_warm_up(optimizer):
    parts = [schedulers.LinearLR(optimizer, total_iters=EPOCH_STEPS), cosine(STEPS - EPOCH_STEPS)(optimizer)]
    return schedulers.SequentialLR(optimizer, parts, [EPOCH_STEPS])


REVEALING = {  # with the step from which the length is known
    "one cycle": (8, {"by_step": partial(schedulers.OneCycleLR, max_lr=1, total_steps=STEPS)}),
    "transformers": (8, {"by_step": of(partial(lambda step, num_training_steps: 1, num_training_steps=STEPS))}),
    "cosine by epochs": (32, {"by_epoch": cosine(EPOCHS), "inner": bar}),
    "warm-up": (35, {"by_step": with_warm_up}),
    "own line": (40, {"by_step": of(lambda step: min((step + 1) / 30, (STEPS - step) / (STEPS - 30)))}),
    "own cosine": (8, {"by_step": of(lambda step: 0.55 + 0.45 * math.cos(math.pi * step / STEPS))}),
    "own line by epochs": (92, {"by_epoch": of(lambda epoch: 1 - epoch / EPOCHS)}),
    "a bar of steps": (8, {"total": STEPS}),
    "a bar within a long pass": (8, {"total": STEPS, "epoch_steps": 10**6}),
    "a bar of epochs": (150, {"outer": bar, "inner": bar}),
    "inner bars without a loader": (35, {"by_step": cosine(STEPS), "inner": bar, "epoch_steps": 0}),
    "a schedule that outlasts the bar": (32, {"by_epoch": cosine(200), "outer": bar}),
}


@pytest.mark.slow
@pytest.mark.parametrize("script", REVEALING)
def test_a_revealed_length_is_found(script):
    known_from, options = REVEALING[script]
    shares = estimates(**options)
    assert min(shares[known_from:]) > 0.85
    assert max(shares) < 1.02


SILENT = {
    "constant": {},
    "exponential": {"by_step": of(lambda step: 0.9999**step)},
    "inverse root": {"by_step": of(lambda step: (1 + step / 5000) ** -0.5)},
    "milestones": {"by_epoch": partial(schedulers.MultiStepLR, milestones=[100, 150])},
    "an endless bar": {"total": math.inf},
}


@pytest.mark.parametrize("script", SILENT)
def test_otherwise_only_the_first_pass_is_expected(script):
    steps = [round(share * STEPS) for share in estimates(**SILENT[script])]
    assert steps == [max(step, min(4 * step, EPOCH_STEPS)) for step in range(1, STEPS + 1)]


def test_people_are_told_the_whole_length_of_a_bar_of_epochs_and_none_without_a_sign():
    shown = partial(estimates, field="revealed_batches")
    assert shown(outer=bar, inner=bar)[EPOCH_STEPS + 2 :] == pytest.approx([1] * (STEPS - EPOCH_STEPS - 2), abs=0.01)
    assert shown(by_step=cosine(STEPS))[10] == shown(total=STEPS)[10] == 1
    assert set(shown(inner=bar)) == set(shown(total=10**30)) == {0}
