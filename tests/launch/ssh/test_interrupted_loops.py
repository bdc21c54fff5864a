"""A loop is restarted and moved as a trainer is."""

import json
import shutil
from pathlib import Path

import pytest
import torch

from tests.support.network.lost_machines import WAYS, await_copy, lose
from tests.support.training import tidy_loop
from tests.support.training.tidy_loop import EPOCH_STEPS, EPOCHS, RATE

pytestmark = [pytest.mark.release, pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture
def tidy(laptop):
    shutil.copy(tidy_loop.__file__, laptop.project / "train.py")
    for name in WAYS:
        (laptop.machines.home(name) / ".profile").write_text("export NUMBA_DISABLE_JIT=1\n")
    yield laptop
    for way in WAYS.values():
        laptop.machines.net.set_link(*way, "up")


def assert_trained(laptop, lost_steps):
    biases = [torch.load(laptop.project / f"out/epoch{epoch}.pt") for epoch in range(EPOCHS)]
    alone = [RATE * EPOCH_STEPS * (epoch + 1) for epoch in range(EPOCHS)]
    assert biases == pytest.approx(alone, abs=RATE * (lost_steps + 0.1))


def test_a_killed_loop_starts_as_it_did_the_first_time_and_keeps_its_files(tidy):
    launch = tidy.launch("gpu1")
    launch.says("epoch 2 is saved")
    tidy.scripts("gpu1")[0].kill()
    tidy.joined("gpu1", times=2)
    tidy.pace.touch()
    launch.ends()
    assert_trained(tidy, lost_steps=0)
    assert (tidy.project / "out/log.csv").read_text().split() == ["epoch", *map(str, range(EPOCHS))]


def test_an_unchanged_loop_that_would_resume_returns_to_the_running_job(tidy):
    shutil.copy(Path(tidy_loop.__file__).with_name("resuming_loop.py"), tidy.project / "train.py")
    launch = tidy.launch("gpu1,gpu2")
    tidy.joined("gpu1", "gpu2")
    launch.until(lambda: "saved epoch 2\n" in tidy.log("gpu2"), "gpu2 has a checkpoint")
    tidy.scripts("gpu2")[0].kill()
    tidy.joined("gpu2", times=2)
    tidy.pace.touch()
    launch.ends()
    assert tidy.log("gpu2").count("saved epoch 1\n") == 2
    assert "job 2" not in tidy.log("gpu2")
    result = json.loads((tidy.project / "out/result.json").read_text())
    assert result == {"slope": pytest.approx(3, abs=0.01), "first": 0}


@pytest.mark.parametrize(("method", "lost_steps"), [("lockstep", 1), ("local", 8)])
def test_the_survivor_keeps_running_when_the_hosts_machine_is_lost(tidy, method, lost_steps):
    tidy.variables["ANABRANCH_JOB__METHOD"] = method
    launch = tidy.launch("gpu1,gpu2", "--wait-s", "3", "--host-on", "gpu1")
    await_copy(tidy, launch)
    launch.until(lambda: "epoch 2 is saved" in tidy.log("gpu2"), "gpu2 has trained three epochs")
    [script] = tidy.scripts("gpu2")
    lose(tidy.machines, "gpu1")
    launch.until(lambda: "continues on the new host" in tidy.log("gpu2"), "the script has moved")
    assert script.is_running()
    tidy.pace.touch()
    launch.ends()
    last = torch.load(tidy.project / f"out/epoch{EPOCHS - 1}.pt")
    assert last == pytest.approx(RATE * EPOCHS * EPOCH_STEPS, abs=RATE * (lost_steps + 0.1))
