"""`anabranch gpu-check` passes on a working device, and names what fails."""

import math
import re
import time

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.commands.gpu_check.check import check, faults, only_visible
from anabranch.commands.gpu_check.runs import Runs
from anabranch.errors import AnabranchError, UsageError
from tests.support.training import standin

RIGHT = {"loss": 1.0, "weights": "a", "shapes": [32]}


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_loop_passes_on_the_simulated_device(tmp_path, monkeypatch):
    monkeypatch.setattr("anabranch.commands.gpu_check.check.LIMIT_S", math.inf)  # Other tests share the cores.
    monkeypatch.setenv("PYTHONPATH", standin.environment(tmp_path)["PYTHONPATH"])
    result = CliRunner().invoke(app, ["gpu-check", "--device", "standin", "--quick", "--only", "share"])
    assert result.exit_code == 0, result.output
    assert re.search(r"peak memory +[\d.]+ MB alone, \+[\d.]+ MB launched", result.output)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"loss": 1.1}, "above the loss alone"),
        ({"loss": math.nan}, "above the loss alone"),
        ({"weights": "b"}, "different weights"),
        ({"shapes": [4, 8, 16, 32]}, "more than 3 batch sizes"),
    ],
)
def test_a_difference_from_the_script_alone_is_a_fault(change, words):
    [fault] = faults(RIGHT, RIGHT, [RIGHT | change, RIGHT])
    assert words in fault


def test_a_script_that_fails_or_hangs_is_reported(tmp_path):
    runs = Runs(tmp_path, math.inf)
    with pytest.raises(AnabranchError, match=r"status 1\n.*No module named missing"):
        runs.run(["missing"])
    runs.deadline = time.monotonic()
    with pytest.raises(AnabranchError, match="did not finish in time"):
        runs.run(["timeit", "import time; time.sleep(5)"])


def test_the_trainer_sees_only_the_chosen_gpu(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    assert only_visible("cuda:1") == ("cuda:0", {"CUDA_VISIBLE_DEVICES": "6"})


def test_an_unknown_script_is_refused():
    with pytest.raises(UsageError, match="expected trainer or share"):
        check("cpu", "stall", print, quick=True)
