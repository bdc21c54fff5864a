"""Under local steps, the workers of an unchanged loop die, hang, come late or decide otherwise."""

import asyncio
import os
import signal

import pytest

from anabranch.launch.ssh.host.host_process import command_at
from anabranch.queue.client.url import RunUrl
from tests.frontends.unchanged_loop.conftest import LIMIT_S, with_local_steps
from tests.support.training.unchanged_loops import BATCH

pytestmark = [pytest.mark.timeout(300), with_local_steps]


def has_taken_over(machines, name):
    return machines.sizes(name)[-20:] == [BATCH] * 20 and machines.has_learned(name)


@pytest.mark.parametrize(
    ("loop", "how", "status"),
    [
        pytest.param("long", "SIGKILL", -signal.SIGKILL, marks=pytest.mark.release),
        pytest.param("long", "exit", 1, marks=pytest.mark.release),
        ("catches_ctrl_c", "SIGINT", 75),
    ],
)
def test_the_job_survives_the_lead_worker(machines, loop, how, status):
    machines.together(loop, a={"at": 100, "does": how})
    machines.ends("a", status)
    machines.ends("b")
    machines.ends("alone")
    assert has_taken_over(machines, "b")
    assert machines.notes("b", "rate") == machines.notes("alone", "rate")


@pytest.mark.release
def test_a_hung_worker_is_replaced_and_then_ends_without_a_result(machines):
    machines.together("long", b={"at": 100, "does": "hang"})
    machines.until(lambda: "take over the slices of b" in machines.host.log.read_text(), "the host has given up")
    machines.ends("a")
    machines.ends("alone")
    assert has_taken_over(machines, "a")
    sliced = [step for step, size in enumerate(machines.sizes("a")) if size < BATCH]
    assert sliced[-1] < 100 + 60  # It has waited, instead of training half of each batch.
    (machines.folder / "wake").touch()
    assert "ends without the job's result" in machines.ends("b", 75)


@pytest.mark.release
def test_a_suspended_worker_catches_up(machines):
    yielding = {"yields_to": "b", "yields_after": 200, "epochs": 20}
    machines.together("long", a=yielding, b={"at": 60, "does": "SIGSTOP", "epochs": 20})
    machines.until(lambda: len(machines.sizes("a")) > 200, "a has continued")
    os.kill(machines.notes("b", "pid")[0], signal.SIGCONT)
    machines.all_succeed()
    assert "batches behind the job" in machines.log("b")
    assert min(machines.sizes("b")[-20:]) > 2
    assert machines.notes("a", "weights") == machines.notes("b", "weights")
    assert machines.has_learned()


@pytest.mark.parametrize(("shorter", "longer"), ["ab", pytest.param("b", "a", marks=pytest.mark.release)])
def test_the_early_stop_of_one_worker_does_not_end_the_job(machines, shorter, longer):
    machines.together("long", **{shorter: {"epochs": 2}})
    assert "the job continues" in machines.ends(shorter, 75)
    machines.ends(longer)
    machines.ends("alone")
    assert has_taken_over(machines, longer)


@pytest.mark.release
def test_a_worker_with_other_rates_leaves(machines):
    machines.together("long", a={"epochs": 6}, b={"decay": 1.0})
    assert "its learning rate at batch" in machines.ends("b", 75)
    machines.ends("a")


@pytest.mark.release
def test_a_cycled_loader_stays_whole_and_survives_a_worker(machines):
    machines.together("cycled", a={"steps": 200}, b={"steps": 200, "at": 80, "does": "SIGKILL"})
    assert "itertools.cycle" in machines.ends("a")
    assert set(machines.sizes("a")) == {BATCH}


@pytest.mark.release
def test_the_first_evaluation_waits_for_a_worker_that_the_launcher_is_starting(machines):
    machines.options = ["--starting=2"]
    machines.start("a", "epochs", loss="", arrival_s=LIMIT_S)  # On busy cores, an epoch may outlast the usual wait.
    machines.until(lambda: len(machines.notes("a", "rate")) == 30, "a has trained its first epoch")
    machines.start("b", "epochs", loss="")
    machines.all_succeed()
    assert machines.notes("a", "weights")[:4] == machines.notes("b", "weights")[:4]


@pytest.mark.release
@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
def test_the_workers_continue_when_their_host_is_back(machines, how):
    machines.together("long", a={"at": 100, "does": "hang"}, b={"at": 100, "does": "hang"})
    machines.until(lambda: len(machines.sizes("a")) == len(machines.sizes("b")) == 100, "both are at batch 100")
    (machines.folder / "wake").touch()
    machines.restart_host(how)
    machines.all_succeed()
    assert machines.has_learned()
    assert machines.notes("a", "weights") == machines.notes("b", "weights")
    assert machines.sizes("a")[-1] + machines.sizes("b")[-1] == BATCH


def drain_before_last_pause(machines, name):
    machines.until(lambda: machines.notes(name, "has_trained"), f"{name} has made its last step")
    assert asyncio.run(command_at(RunUrl.parse(machines.host.url), "drain", name))
    (machines.folder / "wake").touch()


def test_a_worker_that_is_drained_in_a_pause_leaves_before_it_evaluates_or_saves(machines):
    machines.start("a", "saves_when_woken", meets="ab")
    machines.start("b", "saves_when_woken", meets="ab")
    drain_before_last_pause(machines, "a")
    assert "leaves the job as asked" in machines.ends("a", 75)
    machines.ends("b")
    assert not machines.notes("a", "error")
    assert [path.name for path in machines.folder.glob("*.pt")] == ["b.pt"]


@pytest.mark.release
def test_the_only_worker_still_saves_when_it_is_drained_in_a_pause(machines):
    machines.start("a", "saves_when_woken")
    drain_before_last_pause(machines, "a")
    assert "has not merged" not in machines.ends("a", 75)
    assert (machines.folder / "a.pt").exists()
