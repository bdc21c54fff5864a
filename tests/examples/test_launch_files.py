"""The files for containers and clouds that launch a script, with their commands as real processes."""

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

from benchmarks.common.ports import reserved_port
from tests.support.manifests import pod, started
from tests.support.wait import wait_until_sync

ROOT = Path(__file__).parents[2]
SERVICES = yaml.safe_load((ROOT / "deploy/compose-launch.yaml").read_text())["services"]
SHORT = ["--examples", "256", "--epochs", "1"]
LONG_S = 240.0
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}

pytestmark = [pytest.mark.usefixtures("warm"), pytest.mark.timeout(600), pytest.mark.release]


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
    here = {"host": "localhost", "0.0.0.0": "127.0.0.1", "6379": str(reserved_port()), "8765": "0"}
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


def programs_in(folder: Path, **scripts: str) -> Path:
    folder.mkdir()
    for name, does in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{does}\n")
        (folder / name).chmod(0o700)
    return folder


@pytest.mark.parametrize(("now", "requests"), [(4879, []), (4881, ["requeue 7_2"])])
def test_a_slurm_task_with_a_host_elsewhere_asks_to_be_requeued_only_near_its_limit(home, now, requests):
    """Shell scripts stand in for Slurm's commands, so that the limit is near. test_clusters.py has the real ones."""
    (asked := home / "asked").touch()
    scontrol = f'echo "$@" >> {shlex.quote(str(asked))}'
    programs = programs_in(home / "bin", squeue="echo 5000", date=f"echo {now}", scontrol=scontrol)
    task = {"ANABRANCH_URL_FILE": "run/url", "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "2"}
    command = ["bash", str(ROOT / "deploy/slurm-launch.sbatch"), "python", str(ROOT / "examples/train.py"), *SHORT]
    with ExitStack() as stack:
        process = start(stack, command, home, programs, **task)
        assert process.wait(LONG_S) == 0
        with pytest.raises(ProcessLookupError):
            os.killpg(process.pid, 0)
    assert asked.read_text().splitlines() == requests
    assert (home / "runs/sorter/model.safetensors").is_file()


def test_the_kubernetes_worker_reaches_its_host_with_their_secret(tmp_path):
    port = str(reserved_port())
    here = {"anabranch-host:": "127.0.0.1:", "0.0.0.0": "127.0.0.1", "6379": port, "8765": "0"}
    (tmp_path / "train.py").symlink_to(ROOT / "examples/train.py")
    with ExitStack() as stack:
        words, variables = started("StatefulSet anabranch-host", here)
        start(stack, [*pod("StatefulSet anabranch-host")["containers"][0]["command"], *words], tmp_path, **variables)
        words, variables = started("Job anabranch-launch", here)
        assert start(stack, ["anabranch", *words, *SHORT], tmp_path, **variables).wait(LONG_S) == 0
    assert (tmp_path / ".cache/output/model.safetensors").is_file()


def test_the_skypilot_task_trains_and_outlasts_a_preemption_notice(home):
    """The run has no --spot here, since that would ask a cloud's metadata service."""
    task = yaml.safe_load((ROOT / "deploy/skypilot-launch.yaml").read_text())
    spot = f" --spot {task['resources']['infra']}"
    assert spot in task["run"]
    run = ["bash", "-c", task["run"].replace(spot, "")]
    programs = programs_in(home / "bin", sleep="touch slept")
    variables = {"ANABRANCH_URL": (home / "run/url").read_text(), "HOME": str(home)}
    with ExitStack() as stack:
        command = shlex.join(["python", str(ROOT / "examples/train.py"), *SHORT])
        assert start(stack, run, home, programs, **variables, COMMAND=command).wait(LONG_S) == 0
        assert not (home / "slept").exists()
        assert start(stack, run, home, programs, **variables, COMMAND="sh -c 'kill $$'").wait(LONG_S) == 143
        assert (home / "slept").exists()
    assert (home / "runs/sorter/model.safetensors").is_file()
