"""In lockstep, the workers of an unchanged loop that accumulates batches end with the weights of the script alone."""

import json
import random
import signal
import time
from functools import partial

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.engines.departure import UNFINISHED
from tests.frontends.unchanged_loop.conftest import seeds
from tests.support.tiers import for_release
from tests.support.up import LOCAL_STEPS, WITHOUT_REGROUPING

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

ALL_STEPS = list(range(1, 101))
EQUAL = {"example_s": 0.002}


@pytest.fixture
def loop_of(fleet_of):
    return partial(fleet_of, script="loop_script", settings=["--set", "job.method=lockstep"])


def test_unequal_workers_divide_each_step_and_evaluate_and_save_the_weights_of_the_script_alone(loop_of):
    fleet = loop_of(evaluates=True)
    fleet.start_together(fast=EQUAL, medium=EQUAL, slow=EQUAL)
    fast, _, slow = results = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    assert 0.9 * fleet.result("alone").examples > fast.examples > slow.examples
    for result in results:
        assert result.logged("loss") == pytest.approx(fleet.result("alone").logged("loss"), rel=1e-3)


def test_the_parts_follow_the_measured_speeds(loop_of):
    fleet = loop_of(epochs=1, host=WITHOUT_REGROUPING)
    fleet.start_together(fast={"example_s": 0.005}, slow={"example_s": 0.15})
    fast, slow = fleet.expect_the_model_of_the_script_alone("fast", "slow")
    assert fast.examples > 1.5 * slow.examples > 0


@pytest.mark.parametrize(
    "options",
    [
        {"loop": "carrying over", "evaluates": True},
        {"loop": "across epochs", "loaders": 1},
        {"loop": "no loader", "evaluates": True},
        {"loop": "step ahead"},
        {"loop": "accelerate", "accumulation": 2, "examples": 122},
        *for_release(
            {"loaders": 2}, {"rebuilds": True}, {"loop": "carrying over", "clears": True}, {"loop": "accelerate"}
        ),
    ],
    ids=lambda options: ", ".join(f"{name}={value}" for name, value in options.items()),
)
def test_each_batch_counts_once(loop_of, options):
    fleet = loop_of(epochs=3, **options)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert a.examples + b.examples < 1.5 * fleet.result("alone").examples


@pytest.mark.release
def test_batch_norm_gives_the_weights_of_the_script_alone_and_the_same_statistics_on_all_workers(loop_of):
    fleet = loop_of(normalizes=True, batch=16, examples=960, epochs=4, evaluates=True)
    fleet.start_together(a=EQUAL | {"example_s": 0.0005}, b=EQUAL | {"example_s": 0.001})
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert a.statistics == pytest.approx(b.statistics, rel=1e-5)
    assert a.statistics == pytest.approx(fleet.result("alone").statistics, abs=0.05)
    assert a.logged("loss") == pytest.approx(b.logged("loss"), rel=1e-4)


def test_a_joiner_gets_the_optimizer_and_the_scaler_and_skips_the_same_overflows(loop_of):
    fleet = loop_of(overflows_at=[60, 280], rebuilds=True)
    fleet.start("first", cues={"45": "mark, join late-began"}, example_s=0.004)
    fleet.await_mark("first")
    fleet.start("late", example_s=0.004)
    first, late = fleet.expect_the_model_of_the_script_alone("first", "late")
    alone = fleet.result("alone")
    assert len(alone.made) == 90
    assert first.made == alone.made
    assert late.made[-20:] == alone.made[-20:]
    assert first.scale == late.scale == alone.scale


@pytest.mark.release
def test_a_killed_worker_costs_only_its_part_of_one_step(loop_of):
    fleet = loop_of()
    fleet.start_together(a=EQUAL | {"cues": {"50": "SIGKILL"}}, b=EQUAL, c=EQUAL)
    assert fleet.status_of("a") == -signal.SIGKILL
    for result in fleet.expect_the_model_of_the_script_alone("b", "c", within=0.02):
        assert result.made[-80:] == ALL_STEPS[-80:]


@pytest.mark.release
def test_a_worker_that_misses_the_sum_of_its_step_rejoins_at_the_right_batch(loop_of):
    fleet = loop_of()
    fleet.start_together(
        a=EQUAL | {"cues": {"45": "mark, join woken"}}, frozen=EQUAL | {"cues": {"batch 30": "SIGSTOP"}}
    )
    fleet.await_mark("a")
    fleet.send("frozen", signal.SIGCONT)
    fleet.until(lambda: fleet.host.log.read_text().count("frozen joined") > 1, "it has joined again")
    fleet.mark("woken")
    _, frozen = fleet.expect_the_model_of_the_script_alone("a", "frozen", within=0.05)
    assert 40 not in frozen.made
    assert frozen.made[-1] == 100


@pytest.mark.release
def test_the_host_may_be_killed(loop_of):
    fleet = loop_of()
    fleet.start_together(a=EQUAL | {"cues": {"50": "mark"}}, b=EQUAL)
    fleet.await_mark("a")
    fleet.kill_and_restart_host(with_server=False)
    fleet.expect_the_model_of_the_script_alone("a", "b")


@pytest.mark.release
@pytest.mark.parametrize("number", seeds(0, 4))
def test_faults_at_random_moments_end_with_one_model(loop_of, number):
    draw = random.Random(number)
    loop = draw.choice(["epochs", "across epochs", "accelerate"])
    fleet = loop_of(loop=loop, epochs=8, loaders=draw.choice([0, 1]), evaluates=draw.random() < 0.5)
    steps = {str(step): f"mark step-{step}" for step in range(2, 160)}
    fleet.start_together(**{name: {"cues": steps, "example_s": 0.004} for name in "abc"})
    killed, frozen, survivor = draw.sample("abc", 3)
    for victim, step in zip(draw.sample([killed, frozen, "host"], 3), (15, 45, 75), strict=True):
        fleet.await_mark(f"step-{step + draw.randrange(20)}")
        time.sleep(draw.uniform(0, 0.1))  # The fault may then come anywhere within a step.
        if victim == "host":
            fleet.kill_and_restart_host()
        elif victim == killed:
            fleet.send(killed, signal.SIGKILL)
        else:
            fleet.send(frozen, signal.SIGSTOP)
            fleet.await_mark(f"step-{step + 25}")
            fleet.send(frozen, signal.SIGCONT)
    fleet.expect_the_model_of_the_script_alone(survivor, within=0.05)
    assert "continues on one worker" not in fleet.output_of(survivor)
    assert fleet.status_of(frozen) == UNFINISHED or fleet.result(frozen).moved == fleet.result(survivor).moved


def test_a_script_that_divides_its_gradients_itself_gets_local_steps(loop_of):
    fleet = loop_of(loop="tokens", settings=[])
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.result("a"), fleet.result("b")
    assert a.moved == b.moved
    assert a.distance_to(fleet.result("alone")) < 0.3
    assert "changes its gradients itself" in a.output


def test_under_local_steps_a_joiner_gets_the_optimizer_and_the_scaler_too(loop_of):
    fleet = loop_of(overflows_at=[-1], epochs=8, settings=LOCAL_STEPS)
    fleet.start("first", cues={str(step): "dawdle late" for step in range(25, 160)} | {"30": "mark"})
    fleet.await_mark("first")
    fleet.start("late", cues={str(step): "mark" for step in range(160)})
    fleet.await_mark("late")  # The first worker then hurries, and may end the job before this one has followed.
    first_step = json.loads((fleet.folder / "late/log.jsonl").read_text())
    assert first_step["remembered"] > 25
    assert first_step["scale"] > 2**17  # A new scaler has 2**16, and doubles that only after seven steps.


@pytest.mark.release
def test_the_job_changes_to_local_steps(loop_of):
    fleet = loop_of()
    fleet.start_together(a=EQUAL | {"cues": {"30": "mark, join changed"}}, b=EQUAL)
    fleet.await_mark("a")
    assert CliRunner().invoke(app, ["set", fleet.host.url, "job.method=local"]).exit_code == 0
    fleet.mark("changed")
    a, b = fleet.result("a"), fleet.result("b")
    assert a.moved == b.moved
    assert a.distance_to(fleet.result("alone")) < 0.2
    for result in (a, b):
        assert "from now on" in result.output
