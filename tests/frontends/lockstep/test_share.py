"""In lockstep, the workers of a loop with `anabranch.share` end with the weights of the script alone."""

import signal
from functools import partial

import pytest
from typer.testing import CliRunner

from anabranch.cli import app

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

ALL_STEPS = list(range(1, 101))


@pytest.fixture
def loop_of(fleet_of):
    return partial(fleet_of, script="share_script")


def test_unequal_workers_accumulate_clip_and_follow_their_schedulers(loop_of):
    fleet = loop_of(loop="epochs")
    fleet.start_together(**{name: {"example_s": 0.006} for name in ("fast", "medium", "slow")})
    fast, _, slow = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    assert 0.75 * fleet.result("alone").examples > fast.examples > slow.examples


def test_a_loop_by_steps_sees_the_gradient_and_the_loss_of_the_whole_step(loop_of):
    fleet = loop_of(loop="steps", batch=8, accumulation=1, every=25)
    fleet.start_together(a={"example_s": 0.001}, b={"example_s": 0.001})
    alone = fleet.result("alone")
    results = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert sum(result.examples for result in results) < 1.5 * alone.examples
    for result in results:
        losses = result.logged("loss")
        for step in range(10, 101):
            assert losses[step] == pytest.approx(alone.logged("loss")[step], rel=1e-3)


def test_gradients_that_are_carried_into_the_next_epoch_count_once(loop_of):
    fleet = loop_of(loop="carrying over", steps=50)
    fleet.start_together(a={}, b={})
    for result in fleet.expect_the_model_of_the_script_alone("a", "b"):
        assert 20 not in result.made
        assert 21 in result.made


def test_a_loss_that_is_divided_by_the_tokens_of_its_step_stays_exact_until_the_script_stops(loop_of):
    fleet = loop_of(loop="tokens", examples=240, steps=30)
    fleet.start_together(a={}, b={})
    results = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert [result.made[-1] for result in results] == [25, 25]
    assert any("one worker at a time trains a whole step" in result.output for result in results)


def test_a_term_at_the_last_index_counts_once(loop_of):
    fleet = loop_of(loop="penalty", examples=240, steps=30)
    fleet.start_together(a={}, b={})
    fleet.expect_the_model_of_the_script_alone("a", "b")


def test_a_second_gradient_in_a_step_is_refused_if_the_user_has_asked_for_lockstep(loop_of):
    fleet = loop_of(loop="two gradients", accumulation=1, steps=5, settings=["--set", "job.method=lockstep"])
    fleet.start("a")
    assert fleet.status_of("a") == 1
    assert "the script makes a further backward pass" in fleet.output_of("a")


@pytest.mark.release
def test_a_joiner_gets_the_optimizer_and_the_scaler_and_skips_the_same_overflows(loop_of):
    fleet = loop_of(loop="epochs", overflows_at=[29, 140])
    fleet.start("first", cues={"45": "mark, join late-began"}, example_s=0.001)
    fleet.await_mark("first")
    fleet.start("late", example_s=0.001)
    first, late = fleet.expect_the_model_of_the_script_alone("first", "late")
    alone = fleet.result("alone")
    assert len(alone.made) == 90
    assert first.made == alone.made
    assert 45 < late.made[0] < 70
    assert late.made == alone.made[-len(late.made) :]
    assert first.scale == late.scale == alone.scale


def test_a_killed_worker_costs_only_its_part_of_one_step(loop_of):
    fleet = loop_of(loop="epochs")
    fleet.start_together(a={"cues": {"50": "SIGKILL"}}, b={}, c={})
    assert fleet.status_of("a") == -signal.SIGKILL
    for result in fleet.expect_the_model_of_the_script_alone("b", "c", within=0.02):
        assert result.made[-90:] == ALL_STEPS[-90:]


@pytest.mark.release
def test_the_job_changes_to_local_steps(loop_of):
    fleet = loop_of(loop="epochs")
    fleet.start_together(a={"cues": {"30": "mark, join changed"}, "example_s": 0.003}, b={"example_s": 0.003})
    fleet.await_mark("a")
    assert CliRunner().invoke(app, ["set", fleet.host.url, "job.method=local"]).exit_code == 0
    fleet.mark("changed")
    a, b = fleet.result("a"), fleet.result("b")
    assert a.moved == b.moved
    assert a.distance_to(fleet.result("alone")) < 0.2
    for result in (a, b):
        assert "from now on" in result.output
        assert result.made[-1] > 90
