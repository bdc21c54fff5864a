"""The Slurm and Compose files that launch a script, with their commands as real processes."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml

from anabranch.queue.server.embedded import free_port
from tests.support.wait import wait_until_sync

ROOT = Path(__file__).parents[2]
SERVICES = yaml.safe_load((ROOT / "deploy/compose-launch.yaml").read_text())["services"]
SHORT = ["--examples", "256", "--epochs", "1"]
LONG_S = 240.0
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}

pytestmark = [pytest.mark.usefixtures("warm"), pytest.mark.timeout(600)]


def start(stack: ExitStack, command: list[str], folder: Path, *programs: Path, **variables: str) -> subprocess.Popen:
    path = os.pathsep.join(map(str, [*programs, Path(sys.executable).parent, os.environ["PATH"]]))
    environment = os.environ | ENVIRONMENT | variables | {"PATH": path}
    process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True))

    @stack.callback
    def end() -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)

    return process


@pytest.fixture
def home(tmp_path):
    """The containers' home folder, with the host's command running in it until its health check passes."""
    here = {"host": "localhost", "0.0.0.0": "127.0.0.1", "6379": str(free_port("127.0.0.1")), "8765": "0"}
    host = SERVICES["host"]
    with ExitStack() as stack:
        start(stack, ["anabranch", *(here.get(word, word) for word in host["command"])], tmp_path)
        check = host["healthcheck"]["test"][1:]
        wait_until_sync(lambda: subprocess.call(check, cwd=tmp_path) == 0, "the host is healthy", LONG_S)
        yield tmp_path


def test_the_compose_worker_finds_its_host_by_name_and_saves_the_model(home):
    assert "@localhost:" in (home / "run/url").read_text()
    [source] = [one.split(":")[0] for one in SERVICES["worker"]["volumes"] if ":/home/anabranch/scripts:" in one]
    (home / "scripts").symlink_to(ROOT / "deploy" / source)
    with ExitStack() as stack:
        assert start(stack, ["anabranch", *SERVICES["worker"]["command"], *SHORT], home).wait(LONG_S) == 0
    assert (home / ".cache/output/model.safetensors").is_file()


def test_a_slurm_task_completes_with_its_script_and_leaves_its_requeue_timer_alone(home):
    """Shell scripts stand in for Slurm's commands. `launch` would wait for a timer that is its child, and end it."""
    (programs := home / "bin").mkdir()
    timer = f'echo $$ "$@" > {shlex.quote(str(home / "timer"))}; exec /bin/sleep 600'
    for name, does in {"squeue": "echo 5000", "date": "echo 1000", "sleep": timer, "scontrol": ""}.items():
        (programs / name).write_text(f"#!/bin/sh\n{does}\n")
        (programs / name).chmod(0o700)
    task = {"ANABRANCH_URL_FILE": "run/url", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}
    command = ["bash", str(ROOT / "deploy/slurm-launch.sbatch"), "python", str(ROOT / "examples/train.py"), *SHORT]
    with ExitStack() as stack:
        assert start(stack, command, home, programs, **task).wait(LONG_S) == 0
        pid, seconds = (home / "timer").read_text().split()
        os.kill(int(pid), 0)
    assert seconds == "3880"
    assert (home / "runs/sorter/model.safetensors").is_file()
