"""Unchanged scripts under `anabranch launch`, as real processes of a real run."""

from contextlib import ExitStack

import psutil
import pytest

from tests.support.training import sharded_trainer
from tests.support.training.job_scripts import EXAMPLES
from tests.support.training.launched_workers import LIMIT_S, PATIENT, Workers
from tests.support.up import LOCAL_STEPS, up
from tests.support.wait import wait_until_sync


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.fixture
def workers(tmp_path):
    with ExitStack() as stack:
        yield Workers(tmp_path, stack)


@pytest.mark.processes
@pytest.mark.timeout(600)
# In CI, `frontends/comparison/test_matrix.py` trains Lightning on a fleet.
@pytest.mark.parametrize("kind", ["trainer", pytest.param("lightning", marks=pytest.mark.release)])
def test_two_workers_cover_each_epoch_once_and_end_on_one_model(workers, tmp_path, kind):
    workers.forks = kind == "trainer"  # The quick start's test launches a Trainer in a fresh interpreter.
    arguments = {"eval_strategy": "epoch", "dataloader_num_workers": 1} if kind == "trainer" else {}
    with up(tmp_path / "run", *PATIENT, *LOCAL_STEPS) as run:  # In lockstep, a joiner may cause a step's repetition.
        workers.together(run.url, "ab", kind, example_s=0.03, arguments=arguments)
        a, b = workers.result("a"), workers.result("b")
        assert run.child.wait(LIMIT_S) == 0
        assert "export with:" in run.child.stdout.read()
    assert workers.examples("a", "b") == dict.fromkeys(range(EXAMPLES), 3)
    assert min(workers.examples(name).total() for name in "ab") > 30
    assert (a["weights"], a["step"], b["step"]) == (b["weights"], 39, 39)
    assert a["loss"] < 1.5, "it begins above 4"
    for name, result in (("a", a), ("b", b)):
        rates = [step["rate"] for step in workers.steps(name)]
        assert rates[-1] < 0.25 * 1e-2, "the schedule follows the job"
        evaluated = [entry for entry in result["history"] if "eval_loss" in entry]
        assert evaluated[-1]["step"] == 39
        assert evaluated[-1]["eval_loss"] == pytest.approx(a["loss"], rel=1e-4), "the final model is evaluated"


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_one_launched_worker_trains_the_batches_and_rates_of_the_script_alone(workers, tmp_path):
    with up(tmp_path / "run", *PATIENT) as run:
        workers.start(None, "alone")
        workers.start(run.url, "a")
        alone, launched = workers.result("alone"), workers.result("a")
    assert workers.steps("a") == workers.steps("alone")
    assert [entry["step"] for entry in launched["history"]] == [entry["step"] for entry in alone["history"]]
    assert launched["history"][0]["loss"] == pytest.approx(alone["history"][0]["loss"], rel=0.05)


@pytest.mark.release
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_a_killed_worker_and_a_restarted_host_lose_no_example(workers, tmp_path):
    with up(tmp_path / "run", *PATIENT) as run:
        workers.together(run.url, "ab", example_s=0.02, epochs=6)
        wait_until_sync(lambda: min(len(workers.steps(name)) for name in "ab") > 10, "both train", LIMIT_S)
        program = min(psutil.Process(workers.processes["b"].pid).children(), key=psutil.Process.create_time)
        workers.processes["b"].kill()
        wait_until_sync(lambda: has_ended(program), "the killed launcher's program has ended too", LIMIT_S)
        assert not (tmp_path / "b.json").exists(), "it did not train on as an orphan"
        assert run.end() == 0
    with up(tmp_path / "run") as run:
        assert workers.result("a")["step"] == 78
    counts = workers.examples("a", "b")
    assert min(counts[number] for number in range(EXAMPLES)) == 6
    with up(tmp_path / "run") as run:
        workers.start(run.url, "late", epochs=6)
        assert workers.result("late")["weights"] == workers.result("a")["weights"]
    assert workers.steps("late") == []


@pytest.mark.processes
@pytest.mark.timeout(600)
def test_early_stopping_and_the_best_model_hold_for_the_whole_job(workers, tmp_path):
    workers.forks = True
    every = {"eval_strategy": "steps", "eval_steps": 5, "save_strategy": "steps", "save_steps": 5}
    with up(tmp_path / "run", *PATIENT) as run:
        workers.together(run.url, "ab", example_s=0.03, epochs=30, best=True, arguments=every)
        a, b = workers.result("a"), workers.result("b")
        assert run.child.wait(LIMIT_S) == 0
        assert "best checkpoint:" in run.child.stdout.read()
    losses = [entry["eval_loss"] for result in (a, b) for entry in result["history"] if "eval_loss" in entry]
    assert a["weights"] == b["weights"]
    assert max(a["step"], b["step"]) < 100
    assert a["loss"] < 0.7 * losses[-1], workers.log("a")


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_the_ranks_of_torchrun_are_one_worker_of_the_job(workers, tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2"]
    with up(tmp_path / "run", *PATIENT) as run:
        workers.start(run.url, "a", before=torchrun, batch=2, epochs=2, arguments={"eval_strategy": "epoch"})
        first, second = workers.result("a", "0"), workers.result("a", "1")
    assert workers.examples("a0", "a1") == dict.fromkeys(range(EXAMPLES), 2)
    assert (first["weights"], first["step"]) == (second["weights"], 26)


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_two_trainers_with_fsdp2_end_on_one_model_that_is_as_good_as_alone(workers, tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1", "--nproc-per-node", "2"]
    workers.script, gate = sharded_trainer, tmp_path / "go"
    workers.start(None, "alone", before=torchrun)
    with up(tmp_path / "run", *PATIENT) as run:
        for name in "ab":
            workers.start(run.url, name, before=torchrun, gate=str(gate))
        wait_until_sync(lambda: len(list(tmp_path.glob("go.*"))) == 4, "all ranks have loaded", LIMIT_S)
        gate.touch()
        alone, a, b = (workers.result(name, "0") for name in ("alone", "a", "b"))
    assert a == b
    assert (a["kinds"], a["step"]) == (["DTensor"], alone["step"])
    assert a["loss"] < 1.1 * alone["loss"] < 3, "it begins at 5.5"
    assert len({(tmp_path / name / "model.safetensors").read_bytes() for name in "ab"}) == 1
    assert not any("trained nothing" in workers.log(name) for name in "ab")
