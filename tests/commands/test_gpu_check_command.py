"""`anabranch gpu-check` passes on a working device, and names what fails."""

import json
import math
import re
import socket
import time
from typing import get_args

import pytest
import torch
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.commands.gpu_check import script, timings
from anabranch.commands.gpu_check.bench import Outcome
from anabranch.commands.gpu_check.check import CHECKS, check
from anabranch.commands.gpu_check.launched import faults, only_visible
from anabranch.commands.gpu_check.runs import SCRIPT, Runs
from anabranch.errors import AnabranchError, UsageError
from anabranch.merge.names import Codec
from anabranch.workers.model.torch_store import TorchStore
from tests.support import warm_starts, zygote
from tests.support.training import standin

RIGHT = {"loss": 1.0, "weights": "a", "shapes": [32], "batches": 100, "peak_mb": None}
MACHINE = {"device", "device_type", "device_memory_gb", "torch", "cuda", "driver", "python", "processor", "cores"}
STALL = {"snapshot_ms", "adopt_ms", "carry_ms", "idle_ms", "share_of_step", "share_of_training"}


@pytest.fixture
def gpu_check(tmp_path, monkeypatch):
    """Runs the command with a report in `tmp_path`. Its scripts run in this process, which has imported torch."""

    def run(_, words):
        module, *arguments = words
        return [script.main(*arguments[:3], int(arguments[3])) if module == SCRIPT else timings.main(*arguments)]

    monkeypatch.setattr(Runs, "run", run)
    command = ["gpu-check", "--quick", "--report", str(tmp_path / "{device}.json")]
    return lambda options: CliRunner().invoke(app, [*command, *options.split()])


def report_in(folder):
    return json.loads((folder / "cpu.json").read_text())


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["share", "turns", "slices"])
def test_a_loop_passes_on_the_simulated_device(tmp_path, monkeypatch, kind):
    monkeypatch.setattr("anabranch.commands.gpu_check.check.LIMIT_S", math.inf)  # Other tests share the cores.
    monkeypatch.setenv("PYTHONPATH", path := standin.environment(tmp_path)["PYTHONPATH"])
    with warm_starts.enabled(zygote.HEAVY, path):  # Torch looks for the device when it is imported.
        result = CliRunner().invoke(app, ["gpu-check", "--device", "standin", "--quick", "--only", kind])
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


@pytest.mark.parametrize(("kind", "words"), [("turns", "not taken turns"), ("slices", "not sliced")])
def test_an_unchanged_loop_that_is_not_divided_is_a_fault(kind, words):
    [fault] = faults(RIGHT, RIGHT, [RIGHT, RIGHT], kind)
    assert words in fault


@pytest.mark.parametrize(("peaks", "count"), [((157, 157, 157), 0), ((159, 100, 100), 1), ((100, 100, 159), 1)])
def test_an_unchanged_loop_may_add_only_the_documented_memory(peaks, count):
    alone = RIGHT | {"peak_mb": 100, "parameters": 10_000_000, "exact_parameters": 1_000_000}
    one, *two = (alone | {"peak_mb": peak, "batches": 50} for peak in peaks)
    assert ["limit of 158.00 MB" in fault for fault in faults(alone, one, two, "turns")] == [True] * count


@pytest.mark.processes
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


def test_an_unknown_check_is_refused():
    with pytest.raises(UsageError, match="'stalls': expected one of trainer, share, turns"):
        check("cpu", ["stalls"], print, quick=True)


def test_only_the_launched_scripts_run_by_default(gpu_check, tmp_path, monkeypatch):
    for name in CHECKS:
        monkeypatch.setitem(CHECKS, name, lambda _: Outcome())
    assert gpu_check("--device cpu").exit_code == 0
    assert [name for name, found in report_in(tmp_path)["checks"].items() if found["ok"]] == [
        "trainer",
        "share",
        "turns",
        "slices",
    ]


@pytest.mark.slow
def test_boundaries_and_codecs_at_toy_size(gpu_check, tmp_path):
    result = gpu_check("--device cpu --only stall --only codecs")
    assert result.exit_code == 0, result.output
    assert re.search(r"\n  sizes.tiny.packed.carry_ms +[\d.]+\n", result.output)
    report = report_in(tmp_path)
    assert report.keys() == MACHINE | {"check", "anabranch", "quick", "ok", "checks"}
    assert (report["ok"], report["quick"], report["device_type"]) == (True, True, "cpu")
    checks = report["checks"]
    assert list(checks) == ["worker", "stall", "codecs", "two_workers", "island"]
    assert checks["stall"].keys() == {"ok", "error", "seconds", "figures"}
    assert checks["codecs"]["figures"]["codecs"].keys() == set(get_args(Codec))
    [size] = checks["stall"]["figures"]["sizes"].values()
    assert size["packed"].keys() == {"snapshot_ms", "carry_ms", "share_of_training"}
    assert size["base_on_device"].keys() == size["base_offloaded"].keys() == STALL


@pytest.mark.slow
def test_a_device_that_computes_wrongly_fails_the_timings(gpu_check, monkeypatch):
    initial, decode = TorchStore.initial, timings.decode
    monkeypatch.setattr(TorchStore, "initial", lambda *arguments: 1.1 * initial(*arguments))
    monkeypatch.setattr(timings, "decode", lambda codec, *rest: decode(codec, *rest) + (codec == "bf16"))
    result = gpu_check("--device cpu --only stall --only codecs")
    assert result.exit_code == 1
    assert "FAILED: fragment 0 differs" in result.output
    assert "FAILED: bf16: the decoded tensor differs" in result.output


@pytest.mark.parametrize(
    ("options", "words"),
    [("--require-gpu", "no GPU: torch .* `--device cpu --quick`"), ("--device gpu", "--device 'gpu': unknown")],
)
def test_a_missing_device_is_refused_without_a_report(gpu_check, tmp_path, monkeypatch, options, words):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    error = gpu_check(options).exception
    assert isinstance(error, UsageError)
    assert re.match(words, str(error))
    assert not list(tmp_path.iterdir())


def test_a_failed_check_is_reported_with_its_figures_and_the_others_run(gpu_check, tmp_path, monkeypatch):
    def breaks(_):
        host = socket.gethostname()
        raise RuntimeError(f"{tmp_path}/x.py\n  at redis://:secret@127.0.0.1:1/0 of {host}: no kernel")

    monkeypatch.setitem(CHECKS, "worker", lambda _: Outcome({"loss": 5.5}, ["the loss did not fall"]))
    monkeypatch.setitem(CHECKS, "stall", breaks)
    monkeypatch.setitem(CHECKS, "codecs", lambda _: Outcome({"x": 1}))
    result = gpu_check("--device cpu --only worker --only stall --only codecs")
    assert result.exit_code == 1
    assert "FAILED: the loss did not fall" in result.output
    assert "no kernel" in result.output
    report = report_in(tmp_path)
    assert report["ok"] is False
    assert [(found["ok"], found["error"], found["figures"]) for found in report["checks"].values()] == [
        (False, "the loss did not fall", {"loss": 5.5}),
        (False, "RuntimeError: PATH … at URL of HOST: no kernel", {}),
        (True, None, {"x": 1}),
        *[(None, "not run", {})] * 2,
    ]


def test_without_transformers_the_trainer_is_left_out_unless_it_is_asked_for(gpu_check, monkeypatch):
    monkeypatch.setattr("anabranch.commands.gpu_check.check.find_spec", lambda _: None)
    for name in ("share", "turns", "slices"):
        monkeypatch.setitem(CHECKS, name, lambda _: Outcome())
    result = gpu_check("--device cpu")
    assert result.exit_code == 0, result.output
    assert "the Trainer script is left out" in result.output
    with pytest.raises(UsageError, match="needs transformers"):
        check("cpu", ["trainer"], print, quick=True)
