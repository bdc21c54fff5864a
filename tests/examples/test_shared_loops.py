"""The examples with `anabranch.share` learn alone and launched, and a loop without it is told so."""

import os
import re
import secrets
import subprocess
import sys

import pytest
import torch

from anabranch.hook.options import LaunchOptions
from tests.support import rare_collections, zygote
from tests.support.training.examples import EXAMPLES, TORCHRUN
from tests.support.up import up

LIMIT_S = 200
PLAIN, ACCELERATE = (str(EXAMPLES / f"shared_{name}.py") for name in ("loop", "accelerate"))

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]


def accuracy(folder, *words, url=None):
    """Run a script to its end, and return the last accuracy that it has printed."""
    started = str(folder / f"started-{secrets.token_hex(4)}")  # Each call is a launch of its own.
    environment = LaunchOptions(started).environment(url) if url else dict(os.environ)
    environment |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(EXAMPLES.parent)}
    ended = zygote.run([sys.executable, *words], timeout=LIMIT_S, env=environment, cwd=folder, text=True)
    said = ended.stdout + ended.stderr
    assert ended.returncode == 0, said
    assert ("the job is finished" in said) == bool(url), said
    return float(re.findall(r"accuracy (\d\.\d+)", ended.stdout)[-1])


@pytest.mark.parametrize("script", [PLAIN, ACCELERATE], ids=["plain", "accelerate"])
def test_an_example_learns_alone(script, tmp_path):
    assert accuracy(tmp_path, script) > 0.9


def test_the_plain_example_learns_in_a_run_and_gets_the_model_again_without_training(tmp_path):
    with up(tmp_path / "run", "--stay", "--set", "workers.heartbeat_s=5") as run:
        assert accuracy(tmp_path, PLAIN, url=run.url) > 0.8
        trained = torch.load(tmp_path / "model.pt")
        (tmp_path / "model.pt").unlink()
        accuracy(tmp_path, PLAIN, url=run.url)
    torch.testing.assert_close(torch.load(tmp_path / "model.pt"), trained, rtol=0, atol=0)


@pytest.mark.release
@pytest.mark.usefixtures("warm")
def test_the_accelerate_example_learns_in_a_run_under_torchrun(tmp_path):
    with up(tmp_path / "run", "--set", "workers.heartbeat_s=5") as run:
        assert accuracy(tmp_path, *TORCHRUN, ACCELERATE, url=run.url) > 0.8
    assert (tmp_path / "model.pt").exists()


@pytest.mark.release
@pytest.mark.parametrize("has_joined", [False, True])
def test_a_launched_program_that_has_not_joined_is_told_once_at_its_first_step_and_continues(has_joined, tmp_path):
    program = f"""
import sys, torch
from anabranch.hook.options import note_start
if {has_joined}:
    note_start()
optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
for step in range(3):
    optimizer.step()
    print("step", step, file=sys.stderr)
"""
    environment = LaunchOptions(str(tmp_path / "started")).environment("")
    del environment[rare_collections.VARIABLE]  # Triton would report the objects that this leaves at the exit.
    ended = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=LIMIT_S, check=True
    )
    before, _, after = ended.stderr.partition("step 0\n")
    assert ("without having joined the run" in before) != has_joined
    assert after == "step 1\nstep 2\n"
