"""Worker-side commands on a simulated Windows."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path, PureWindowsPath

import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.cli.workers import task_options
from tests.support.up import up
from tests.support.wait import wait_until_sync

LIMIT_S = 120


def test_hub_names_and_paths_survive_on_windows():
    options = task_options(PureWindowsPath("owner/name"), PureWindowsPath(r"C:\data\a.csv"), None)
    assert options == {"model": "owner/name", "data": "C:/data/a.csv"}


@pytest.mark.parametrize("command", ["up", "demo", "chaos", "orchestrator", "synchronizer", "merger"])
def test_hosting_commands_point_to_wsl(command, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("platform.system", lambda: "Windows")
    assert "run this command in WSL" in str(CliRunner().invoke(app, [command]).exception)


@contextmanager
def on_windows(*words):
    """Start a command, and expect it to succeed after the block."""
    command = [sys.executable, "-m", "tests.support.windows", *map(str, words)]
    with subprocess.Popen(command, cwd=Path(__file__).parents[2]) as child:
        try:
            yield child
            assert child.wait(LIMIT_S) == 0, words[0]
        finally:
            child.kill()


def succeeds(*words):
    with on_windows(*words):
        pass


@pytest.mark.release
@pytest.mark.processes
def test_a_windows_machine_trains_evaluates_and_exports(tmp_path):
    text, samples = tmp_path / "a.txt", tmp_path / "samples"
    text.write_text("a few words " * 2000)
    small = [f"--set=task.options.{option}" for option in (f"data={text}", "layers=1", "width=16")]
    with (
        up(tmp_path / "run", *small) as run,
        on_windows("worker", run.url, "--duty=0.1") as worker,
        on_windows("evaluator", run.url, "--prompt=a", "--samples", samples) as evaluator,
    ):
        wait_until_sync(lambda: samples.exists() or worker.poll() or evaluator.poll(), "an evaluation", LIMIT_S)
        succeeds("doctor", run.url)
        succeeds("stop", run.url)
    succeeds("export", run.directory, tmp_path / "out", "--format=safetensors")
    succeeds("sample", run.directory, "--bytes=2")
