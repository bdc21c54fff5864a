"""In lockstep, a Trainer's workers end with the weights, the log and the checkpoints of the script alone."""

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from anabranch.cli import app
from tests.frontends.lockstep.fleet import ROUNDING
from tests.support.up import WITHOUT_REGROUPING

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]


def expect_the_same_log(result, alone, *names):
    for name in names:
        assert alone.logged(name)
        assert result.logged(name) == pytest.approx(alone.logged(name), rel=1e-3)


def test_unequal_workers_weigh_the_tokens_as_the_script_does(fleet_of):
    fleet = fleet_of(model="language")
    fleet.start_together(**{name: {"example_s": 0.015} for name in ("fast", "medium", "slow")})
    fast, medium, slow = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    assert fast.examples > slow.examples > 0
    for result in (fast, medium, slow):
        expect_the_same_log(result, fleet.result("alone"), "learning_rate", "loss", "grad_norm")

    exported = fleet.folder / "exported"
    assert CliRunner().invoke(app, ["export", str(fleet.host.directory), str(exported)]).exit_code == 0
    weights = torch.load(fleet.folder / "fast/weights.pt")
    torch.testing.assert_close(load_file(exported / "model.safetensors"), dict(weights), rtol=0, atol=0)


def test_the_parts_follow_the_measured_speeds(fleet_of):
    fleet = fleet_of(model="regression", batch=8, accumulation=1, steps=20, host=WITHOUT_REGROUPING)
    fleet.start_together(fast={"example_s": 0.02}, slow={"example_s": 0.5})
    fast, slow = fleet.expect_the_model_of_the_script_alone("fast", "slow")
    assert fast.examples > 1.5 * slow.examples > 0


def test_four_workers_leave_an_absent_gradient_absent(fleet_of):
    """Momentum and weight decay would move the rare layer in every step if it got zeros."""
    fleet = fleet_of(model="regression", optimizer="sgd", batch=8, accumulation=1)
    fleet.start_together(**{name: {"example_s": 0.004} for name in "abcd"})
    results = fleet.expect_the_model_of_the_script_alone(*"abcd")
    assert sum(result.examples for result in results) < 2 * fleet.result("alone").examples


def test_a_slow_link_gets_four_bits_and_nearly_the_same_weights(fleet_of):
    arguments = {"learning_rate": 1e-4}
    fleet = fleet_of(model="regression", width=1500, steps=30, arguments=arguments)
    fleet.start_together(a={"link": "&max_upload=200Mbit"}, b={})
    a, _ = fleet.expect_the_model_of_the_script_alone("a", "b", within=0.2)  # Adam magnifies the noise.
    assert a.distance_to(fleet.result("alone")) > ROUNDING
    assert a.logged("loss")[30] == pytest.approx(fleet.result("alone").logged("loss")[30], rel=0.02)


def test_an_overflow_on_one_worker_makes_all_skip_the_step(fleet_of):
    fleet = fleet_of(model="regression", steps=60, overflows_at=[5, 77, 140], arguments={"optim": "adamw_torch"})
    fleet.start_together(a={}, b={})
    alone = fleet.result("alone")
    assert alone.logged("learning_rate")[60] > 3e-3 / 55  # Its schedule has waited in the skipped steps.
    for result in fleet.expect_the_model_of_the_script_alone("a", "b"):
        assert result.scale == alone.scale
        expect_the_same_log(result, alone, "learning_rate")


def test_evaluations_checkpoints_and_the_best_model_are_those_of_the_script(fleet_of):
    arguments = {"eval_strategy": "steps", "eval_steps": 10, "save_strategy": "steps", "save_steps": 10}
    arguments |= {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    fleet = fleet_of(steps=40, stops_at=35, arguments=arguments | {"dataloader_num_workers": 1})
    fleet.start_together(a={}, b={})
    for result in fleet.expect_the_model_of_the_script_alone("a", "b"):
        assert result.made[-1] == 35
        expect_the_same_log(result, fleet.result("alone"), "eval_loss")
    for name in ("a", "b"):
        own, alone = (torch.load(fleet.folder / one / "output/checkpoint-30/optimizer.pt") for one in (name, "alone"))
        torch.testing.assert_close(own["state"], alone["state"], rtol=1e-2, atol=1e-6)
