"""A job that changes from lockstep to local steps trains each of its examples, and ends with one model."""

import signal

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from tests.support.tiers import for_release

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

PACED = {"example_s": 0.004}


# With local steps from its start, this job ends at a distance of about 0.15.
@pytest.mark.parametrize(
    ("script", "step", "distance"),
    [("script", "40", 0.1), *for_release(("lightning_script", "40", 0.1), ("script", "1", 0.3))],
)
def test_the_user_changes_the_method_of_a_running_job(fleet_of, script, step, distance):
    exact = ["--set", "job.exact_epochs=true"]  # Otherwise the plan may train further examples to save time.
    fleet = fleet_of(script, exact, model="regression", batch=8, accumulation=1, examples=200)
    fleet.start("a", cues={"1": "join both"} | {step: "mark, join changed"}, **PACED)
    fleet.await_log("a declared the job")  # Otherwise b might make the first steps, in which a would miss its cue.
    fleet.start("b", **PACED)
    fleet.until(lambda: "training a job" in fleet.output_of("b"), "b knows the method")
    fleet.mark("both")
    fleet.await_mark("a")
    assert CliRunner().invoke(app, ["set", fleet.host.url, "job.method=local"]).exit_code == 0
    fleet.mark("changed")
    a, b = fleet.result("a"), fleet.result("b")
    alone = fleet.result("alone")
    assert a.moved == b.moved
    assert 0 < a.distance_to(alone) < distance
    assert "the final model is ready: " in fleet.host.log.read_text()  # Every step was merged.
    assert a.examples + b.examples == pytest.approx(alone.examples, rel=0.1)
    assert 'from now on, the workers make local steps, because job.method is "local"' in b.output


def test_a_slow_link_ends_lockstep_before_any_gradient_has_crossed_it(fleet_of):
    fleet = fleet_of(model="regression", width=1000, steps=100_000, host="anabranch")
    fleet.send("alone", signal.SIGKILL)
    fleet.start("near", cues={"5": "mark"}, **PACED)
    fleet.await_mark("near")
    fleet.start("far", link="&max_upload=8Mbit", **PACED)
    fleet.await_log("the workers make local steps, because lockstep would take")
    assert "far trains in lockstep" not in fleet.host.log.read_text()


@pytest.mark.release
def test_a_trainer_with_another_optimizer_keeps_its_own_steps_on_a_slow_link(fleet_of):
    fleet = fleet_of(model="regression", width=1000, steps=200, arguments={"optim": "adagrad"}, host="anabranch")
    fleet.start("near", cues={"5": "mark, join far-may-have-come"}, **PACED)
    fleet.await_mark("near")
    fleet.start("far", link="&max_upload=8Mbit", **PACED)
    fleet.until(lambda: "training a job" in fleet.output_of("far"), "far has joined")
    fleet.mark("far-may-have-come")
    fleet.expect_the_model_of_the_script_alone("near", "far")
    assert "local steps" not in fleet.host.log.read_text()


def test_the_last_worker_leaves_its_state_to_the_job(fleet_of):
    fleet = fleet_of(steps=60)
    fleet.start("first", cues={"27": "SIGTERM"})
    assert fleet.status_of("first") in (-signal.SIGTERM, 128 + signal.SIGTERM)
    fleet.start("second")
    [second] = fleet.expect_the_model_of_the_script_alone("second")
    assert second.made == list(range(28, 61))
