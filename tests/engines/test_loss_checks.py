"""When a worker checks its loss again, in virtual time."""

from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader

from anabranch.engines import loss_checks
from anabranch.trials.independence import LossTrial
from tests.support.training.loss_checks import checks_of

STEP_S, PART = 0.1, 4


def run(monkeypatch, steps, forward_s, epoch_steps=10**9):
    """Return the steps after which a check was made, and the checks' share of the time."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(loss_checks, "time", SimpleNamespace(monotonic=lambda: clock.now))
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)

    def loss(batch):
        clock.now += forward_s * len(batch) / 8
        return model(batch).square().mean()

    loader = DataLoader(torch.randn(64, 4), 8)
    checks = checks_of(LossTrial(model, loader, loss, {}, lambda _: 1, is_float32=True), steps)
    assert not checks.first_checks(1).reason
    checked = []
    for step in range(steps):
        if step % epoch_steps == 0:
            checks.begin_epoch()
        if checks.is_due(step, PART, loader.dataset[:PART]):
            assert not checks.check(range(PART), PART).reason
            checked.append(step)
        clock.now += STEP_S
    return checked, 1 - steps * STEP_S / clock.now


@pytest.mark.slow
@pytest.mark.parametrize("forward_s", [0.001, 0.07, 0.3])
@pytest.mark.parametrize("epoch_steps", [50, 10**9])
def test_the_checks_go_on_until_late_in_the_job_and_take_at_most_a_hundredth_of_it(
    monkeypatch, forward_s, epoch_steps
):
    checked, share = run(monkeypatch, 5000, forward_s, epoch_steps)
    assert share <= 0.01
    assert len(checked) >= 4
    assert checked[-1] > 3500


@pytest.mark.slow
def test_cheap_checks_come_in_every_epoch(monkeypatch):
    checked, _ = run(monkeypatch, 1000, 0.001, epoch_steps=130)
    assert set(checked) >= set(range(130, 1000, 130))


def test_a_short_job_with_a_slow_loss_has_only_the_first_checks(monkeypatch):
    assert run(monkeypatch, 100, 1.0)[0] == []
