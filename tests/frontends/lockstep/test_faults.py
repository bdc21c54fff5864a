"""A job in lockstep ends with the script's own model, whichever of its processes die, freeze or come late."""

import random
import signal
import time

import pytest

from tests.support.tiers import for_release

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

PACED = {"example_s": 0.003}
EVALUATIONS = {"eval_strategy": "steps", "eval_steps": 20, "save_strategy": "steps", "save_steps": 20}


def test_a_joiner_takes_over_from_the_lead_worker_and_from_the_other(fleet_of):
    fleet = fleet_of(arguments=EVALUATIONS)
    fleet.start("lead", cues={"1": "mark leads", "2": "join second-began", "45": "join late-began", "70": "SIGKILL"})
    fleet.await_mark("leads")
    fleet.start("second", cues={"30": "SIGKILL"}, **PACED)
    fleet.await_mark("second")
    fleet.start("late", **PACED)
    [late] = fleet.expect_the_model_of_the_script_alone("late")
    assert 30 < late.made[0] < 70
    for name in ("loss", "eval_loss"):
        assert late.logged(name) == pytest.approx(fleet.result("alone").logged(name), rel=1e-3)


def test_a_worker_gives_up_its_part_when_the_step_is_dealt_again(fleet_of):
    fleet = fleet_of(steps=2, batch=1, accumulation=100, examples=200)
    fleet.start("first", waits_for="dealt")
    fleet.await_mark("first-began")
    fleet.start("late")
    fleet.await_log("late trains in lockstep")
    fleet.mark("dealt")
    first, late = fleet.expect_the_model_of_the_script_alone("first", "late")
    assert first.examples + late.examples < 260  # With all of its first deal, they would train 300.


def test_a_frozen_worker_is_left_behind_and_returns(fleet_of):
    fleet = fleet_of()
    fleet.start_together(
        a={"cues": {"40": "mark passed, join woken"}, "example_s": 0.02}, frozen={"cues": {"20": "SIGSTOP"}}
    )
    fleet.await_mark("passed")
    fleet.send("frozen", signal.SIGCONT)
    fleet.until(lambda: fleet.host.log.read_text().count("frozen joined") > 1, "it has joined again")
    fleet.mark("woken")
    _, frozen = fleet.expect_the_model_of_the_script_alone("a", "frozen")
    assert 30 not in frozen.made
    assert frozen.made[-1] == 100


@pytest.mark.parametrize("with_server", [*for_release(False), True])
def test_the_host_is_killed(fleet_of, with_server):
    fleet = fleet_of(arguments=EVALUATIONS)
    fleet.start_together(a={"cues": {"30": "mark"}, "example_s": 0.01}, b={"example_s": 0.01})
    fleet.await_mark("a")
    fleet.kill_and_restart_host(with_server)
    fleet.expect_the_model_of_the_script_alone("a", "b")
    assert "damaged" not in fleet.host.log.read_text()  # Its snapshots have tokens, although its ledger is empty.


@pytest.mark.release
@pytest.mark.parametrize("number", range(4))
def test_kills_at_random_moments_leave_the_model_of_the_script_alone(fleet_of, number):
    draw = random.Random(number)
    script, arguments = [("script", EVALUATIONS), ("lightning_script", {})][number % 2]
    fleet = fleet_of(script, steps=200, arguments=arguments)
    steps = {str(step): f"mark step-{step}" for step in range(2, 200)}
    fleet.start_together(**{name: {"cues": steps, "example_s": 0.01} for name in "abc"})
    *killed, survivor = draw.sample("abc", 3)
    for victim, step in zip(draw.sample([*killed, "host"], 3), sorted(draw.sample(range(5, 150), 3)), strict=True):
        fleet.await_mark(f"step-{step}")
        time.sleep(draw.uniform(0, 0.1))  # The kill may then come anywhere within a step.
        if victim == "host":
            fleet.kill_and_restart_host()
        else:
            fleet.send(victim, signal.SIGKILL)
    fleet.expect_the_model_of_the_script_alone(survivor)


@pytest.mark.parametrize("resumes", [False, *for_release(True)])
def test_the_job_continues_from_its_snapshot_after_it_has_lost_all_workers(fleet_of, resumes):
    fleet = fleet_of(steps=70, arguments=EVALUATIONS)
    fleet.start("first", cues={"53": "SIGKILL"})
    assert fleet.status_of("first") == -signal.SIGKILL
    fleet.start("again", home="first" if resumes else None, resumes=resumes)
    [again] = fleet.expect_the_model_of_the_script_alone("again")
    assert again.made == list(range(41, 71))


def test_a_worker_that_rounds_differently_is_repaired(fleet_of):
    fleet = fleet_of(arguments=EVALUATIONS)
    fleet.start("a", cues={"1": "mark, join other-began"})
    fleet.await_mark("a")
    fleet.start("other", error=1e-7)
    _, other = fleet.expect_the_model_of_the_script_alone("a", "other")
    assert other.made[-1] == 100
    # The final model comes from the host in any case. Only a repair makes the scripts' own checkpoints equal.
    saved = [(fleet.folder / name / "output/checkpoint-80/model.safetensors").read_bytes() for name in ("a", "other")]
    assert saved[0] == saved[1]


def test_a_script_whose_workers_diverge_falls_back_to_one_of_them(fleet_of):
    fleet = fleet_of(steps=40)
    fleet.start("a", cues={"1": "mark, join other-began"})
    fleet.await_mark("a")
    fleet.start("other", error=0.05)
    a, other = fleet.result("a"), fleet.result("other")
    assert a.moved == other.moved
    assert other.made[-1] < 12
    assert "continues on one worker, because the workers' weights differ by more than rounding" in other.output
