"""Windows' own Python and torch train with a host on Linux."""

import json
import re
import shutil
import sys

import pytest

from tests.support import wine
from tests.support.up import WITHOUT_REGROUPING, up
from tests.support.wait import wait_until_sync
from tests.support.wine import windows_path
from tests.wine.conftest import LIMIT_S, Command

pytestmark = pytest.mark.timeout(LIMIT_S + 60)

TRAINED_LOSS = 0.02  # The first is 0.8.
TWO_GPUS = "@echo 0, 580.1, 900, 24000, 3, GPU-a\r\n@echo 1, 580.1, 0, 24000, 0, GPU-b\r\n"


@pytest.fixture
def run(tmp_path):
    with up(tmp_path / "run", "--stay", "--tls", program=WITHOUT_REGROUPING) as running:
        yield running


@pytest.fixture
def meeting(tmp_path):
    """The workers of one PC share a cache."""
    (tmp_path / ".cache").mkdir()
    return tmp_path / ".cache"


def settings(meeting, workers=2):
    return {
        "ANABRANCH_TEST_MEETING": str(meeting),
        "ANABRANCH_TEST_WORKERS": str(workers),
        "ANABRANCH_TEST_STEP_S": "0.2",
    }


def contributors(run, kind):
    """The trainers are in lockstep, where the run counts no applied tokens."""
    status = run.status()
    members = (*status["members"], *status["departed"])
    return {member["name"] for member in members if member["applied"] or kind in ("trainer", "lightning")}


@pytest.mark.parametrize(
    ("kind", "installed_by"), [("loop", "uv"), ("trainer", "pip"), ("lightning", "uv"), ("share", "pip")]
)
def test_windows_and_linux_train_one_model(pc, project, run, meeting, tmp_path, kind, installed_by):
    shutil.copy(wine.ROOT / "tests/platforms/train.py", tmp_path)
    launch = ["anabranch", "launch", run.url, "--"]
    script = ["python", r".\train.py", kind, windows_path(project / "out").replace("\\", "/")]
    windows = pc.start(*launch, *script, folder=project, installed_by=installed_by, **settings(windows_path(meeting)))
    script = [sys.executable, "train.py", kind, tmp_path / "out"]
    linux = Command([sys.executable, "-m", *launch, *script], tmp_path, settings(meeting), pc.stack)

    workers = [windows, linux]
    wait_until_sync(lambda: any(one.process.poll() is not None for one in workers), "a worker's end", LIMIT_S)
    for worker in sorted(workers, key=lambda one: one.process.poll() is None):  # The other may wait for a failed one.
        assert worker.ends_with(0).count("<backward>") > 20, worker.output
    results = [json.loads((folder / "out/result.json").read_text()) for folder in (project, tmp_path)]
    assert [result["system"] for result in results] == ["win32", "linux"]
    assert results[0]["weights"] == results[1]["weights"]
    assert results[0]["loss"] < TRAINED_LOSS
    assert len(contributors(run, kind)) == 2


@pytest.mark.parametrize(("kind", "installed_by"), [("loop", "uv"), ("trainer", "pip")])
def test_each_gpu_gets_a_worker_and_one_set_of_results_stays(pc, project, run, meeting, tmp_path, kind, installed_by):
    (project / "nvidia-smi.bat").write_text(TWO_GPUS)
    on_another_drive = tmp_path / "out"
    [typed] = re.findall(r"```bat\s+(.*)", (wine.ROOT / "docs/guides/windows.md").read_text())
    (project / "typed.bat").write_text(f"{typed.replace('URL', run.url)} {kind} %1\r\n")
    launch = ["cmd", "/c", "typed.bat"]
    variables = settings(windows_path(meeting))
    output = pc.run(*launch, windows_path(on_another_drive), folder=project, installed_by=installed_by, **variables)

    assert sorted(name.rpartition(".")[2] for name in contributors(run, kind)) == ["gpu0", "gpu1"], output
    # Each worker appends to that file, so it is JSON only if they are kept apart.
    assert json.loads((on_another_drive / "result.json").read_text())["loss"] < TRAINED_LOSS
    assert [path.name for path in (project / ".anabranch").iterdir()] == [".gitignore"], output


@pytest.mark.parametrize(("options", "installed_by"), [([], "pip"), (["--per-gpu"], "uv")])
def test_a_killed_launcher_leaves_no_script_behind(pc, project, run, meeting, options, installed_by):
    workers = 1 + len(options)
    (project / "nvidia-smi.bat").write_text(TWO_GPUS)
    (project / "train.bat").write_text("python train.py loop\r\n")
    variables = settings(windows_path(meeting), workers) | {"ANABRANCH_TEST_STEP_S": "3600"}
    launch = ["anabranch", "launch", *options, run.url, "--", "train.bat"]
    launcher = pc.start(*launch, folder=project, installed_by=installed_by, **variables)
    wait_until_sync(lambda: "<backward>" in launcher.output or launcher.process.poll(), "a step", LIMIT_S)
    assert len(wine.processes_in(project)) >= 4 * workers, launcher.output  # with the shell and the loader's

    [program] = [process for process in wine.processes_in(project) if process.name() == "anabranch.exe"]
    program.kill()

    wait_until_sync(lambda: not wine.processes_in(project), "the end of all processes")


def test_a_task_trains_evaluates_and_exports(pc, project, tmp_path):
    samples = project / "samples"
    for folder in (tmp_path, project):
        (folder / "a.txt").write_text("a few words " * 2000)
    small = [f"--set=task.options.{option}" for option in (f"data={tmp_path}/a.txt", "layers=1", "width=16")]
    with up(tmp_path / "run", *small) as run:
        common = [run.url, "--data", windows_path(project / "a.txt")]
        members = [
            pc.start("anabranch", "worker", *common, "--duty=0.1"),
            pc.start("anabranch", "evaluator", *common, "--prompt=a", "--samples", windows_path(samples)),
        ]
        wait_until_sync(lambda: samples.exists() or any(one.process.poll() for one in members), "samples", LIMIT_S)
        for command in ("doctor", "status", "stop"):
            pc.run("anabranch", command, run.url)
        for member in members:
            member.ends_with(0)
    pc.run("anabranch", "export", windows_path(run.directory), windows_path(project / "out"), "--format=safetensors")
    assert (project / "out").exists()
    pc.run("anabranch", "sample", windows_path(run.directory), "--bytes=2")
