"""deploy/ and compose.yaml: services that systemd and Docker start."""

from __future__ import annotations

import asyncio
import configparser
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from anabranch.cli import app
from tests.support.harness import bench, make_spec
from tests.support.wait import PATIENCE_S, wait_until

ROOT = Path(__file__).parents[2]
UNITS = sorted((ROOT / "deploy").glob("*.service"))


def drain_s(words: list[str]) -> float:
    """What leaving may take, 10 s by default."""
    return float(words[words.index("--drain-s") + 1]) if "--drain-s" in words else 10.0


@pytest.mark.parametrize("unit", UNITS, ids=lambda path: path.name)
def test_a_unit_starts_a_command_that_exists_and_leaves_it_time_to_leave(unit: Path) -> None:
    # systemd repeats keys; what is looked at here comes once
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str
    parser.read_string(unit.read_text())
    service = parser["Service"]
    program, command, *words = shlex.split(service["ExecStart"])
    assert program.endswith("/anabranch")
    shown = CliRunner().invoke(app, [command, "--help"])
    assert shown.exit_code == 0
    assert all(word in shown.output for word in words if word.startswith("--"))
    assert int(service["TimeoutStopSec"]) >= 20 + drain_s(words)
    assert service["User"] != "root"
    assert service["NoNewPrivileges"] == "yes"
    assert "PASSWORD" not in service["ExecStart"], "not where ps shows it"


def test_a_worker_keeps_text_where_it_may_write() -> None:
    """`ProtectHome=read-only`, and tokens of text lie in ~/.cache by default."""
    unit = (ROOT / "deploy" / "anabranch-worker@.service").read_text()
    assert "ProtectHome=read-only" in unit
    [name] = re.findall(r"^CacheDirectory=(.+)$", unit, re.MULTILINE)
    assert f"\nEnvironment=XDG_CACHE_HOME=/var/cache/{name}\n" in unit


def test_containers_have_time_to_leave() -> None:
    """Docker's own 10 s are what draining alone may take."""
    services = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]
    ours = {name: service for name, service in services.items() if "build" in service}
    assert set(ours) == {"orchestrator", "worker", "gpu-worker", "evaluator"}
    for name, service in ours.items():
        number, unit = re.fullmatch(r"(\d+)(s|m)", service["stop_grace_period"]).groups()
        assert int(number) * {"s": 1, "m": 60}[unit] >= 20 + drain_s(service["command"]), name


def test_what_skypilot_starts_is_a_command() -> None:
    task = yaml.safe_load((ROOT / "deploy" / "skypilot.yaml").read_text())
    [line] = re.findall("^.*/anabranch .*$", task["run"], re.MULTILINE)
    program, command, *words = shlex.split(line)
    assert program.endswith("/anabranch")
    shown = CliRunner().invoke(app, [command, "--help"])
    assert all(word in shown.output for word in words if word.startswith("--"))
    assert task["resources"]["infra"] == words[words.index("--spot") + 1]
    assert task["secrets"] == {"ANABRANCH_URL": None}, "asked for, and nowhere in the file"


@pytest.mark.processes
@pytest.mark.parametrize(("worker", "status"), [("exit 0", 0), ("exit 2", 2), ('sh -c "$last"  # a notice', 0)])
def test_skypilot_does_not_take_a_notice_for_the_end(tmp_path: Path, worker: str, status: int) -> None:
    """A task that ended with status 0 is not given another machine."""
    run = yaml.safe_load((ROOT / "deploy" / "skypilot.yaml").read_text())["run"]
    slept = tmp_path / "slept"
    for name, does in {
        "anabranch/bin/anabranch": f"for last; do :; done; {worker}",
        "bin/sleep": f"echo $1 >> {slept}",
    }.items():
        program = tmp_path / name
        program.parent.mkdir(parents=True)
        program.write_text(f"#!/bin/sh\n{does}\n")
        program.chmod(0o700)
    environment = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    assert subprocess.run(["bash", "-c", run], env=environment, check=False).returncode == status
    assert ("infinity" in slept.read_text().split()) == ("notice" in worker)


def test_both_sides_have_a_unit() -> None:
    assert [path.name for path in UNITS] == ["anabranch-up.service", "anabranch-worker@.service"]


@pytest.mark.processes
def test_the_host_unit_signals_only_up_and_waits_for_it():
    [line] = re.findall(r"^ExecStop=(.+)$", UNITS[0].read_text(), re.MULTILINE)
    stop = shlex.split(line.replace("$$", "$"))
    assert subprocess.run(stop, env={}, check=False).returncode == 0, "after a crash, there is no main process"
    slow = "trap 'echo signalled; read line; exit 7' TERM; echo; while :; do sleep 0.05; done"
    with subprocess.Popen(["sh", "-c", slow], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as main:
        main.stdout.readline()
        with subprocess.Popen(stop, env={**os.environ, "MAINPID": str(main.pid)}) as stopping:
            said, waiting = main.stdout.readline(), stopping.poll() is None
            main.stdin.close()
            assert (said, waiting, main.wait(), stopping.wait()) == ("signalled\n", True, 7, 0)


def test_each_systemd_worker_takes_its_own_gpu():
    assert "\nEnvironment=CUDA_VISIBLE_DEVICES=%i\n" in UNITS[1].read_text()


def test_the_gpu_container_has_its_devices_and_a_writable_cache():
    service = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]["gpu-worker"]
    [devices] = service["deploy"]["resources"]["reservations"]["devices"]
    assert (service["profiles"], devices["capabilities"], devices["count"]) == (["gpu"], ["gpu"], "all")
    [volume], image = service["volumes"], (ROOT / "Dockerfile").read_text()
    assert f"TRITON_CACHE_DIR={volume.partition(':')[2]}/" in image
    assert "[worker,hf]" in image


@pytest.mark.release
async def test_a_slurm_task_requeues_before_its_limit_and_loses_nothing(run_url, run_name, tmp_path):
    """Shell scripts stand in for Slurm's commands, and the test sends the signal that a requeue causes."""
    calls = tmp_path / "calls"
    record = f'echo "$(basename "$0") $*" >> {calls}'
    programs = {"squeue": "echo 5000", "date": "echo 1000", "sleep": record, "scontrol": record}
    for name, does in {**programs, "anabranch": f'exec {sys.executable} -m anabranch "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{does}\n")
        (tmp_path / name).chmod(0o700)
    (tmp_path / "url").write_text(f"{run_url}\n")
    environment = {
        **os.environ,
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
        "ANABRANCH_URL_FILE": str(tmp_path / "url"),
        "SLURM_ARRAY_JOB_ID": "7",
        "SLURM_ARRAY_TASK_ID": "2",
    }
    async with bench(run_url, make_spec(run_name)) as run:
        job = await asyncio.create_subprocess_exec("bash", ROOT / "deploy/slurm.sbatch", env=environment)
        try:
            await run.reach(1)
            await wait_until(lambda: calls.read_text() == "sleep 3880\nscontrol requeue 7_2\n", "the requeue")
        finally:
            job.terminate()
            status = await asyncio.wait_for(job.wait(), PATIENCE_S)
        assert (status, (await run.parted("slurm-7_2"))["lost"]) == (0, 0)
