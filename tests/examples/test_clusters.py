"""The files for Slurm and Ray, under the real schedulers in network namespaces."""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.network.machines import ROOT, address, network
from tests.support.network.slurm import NODES, Slurm
from tests.support.tools import packages_path, require
from tests.support.wait import wait_until_sync

LONG_S = 240.0
DAEMON = re.compile(r"(/\S+/)?(munged|slurmctld|slurmd)\b")

pytestmark = [pytest.mark.processes, pytest.mark.release, pytest.mark.long]


@pytest.fixture
def environment(tmp_path):
    shutil.copy(ROOT / "tests/support/training/paced_loop.py", tmp_path / "train.py")
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return os.environ | {
        "PATH": path,
        "PYTHONPATH": str(ROOT),
        "HOME": str(tmp_path),
        "PACE_FILE": f"{tmp_path}/fast",
    }


def slope_in(folder: Path) -> float:
    return json.loads((folder / "out/result.json").read_text())["slope"]


def until(condition, what: str, said) -> None:
    try:
        wait_until_sync(condition, what, LONG_S)
    except AssertionError as error:
        error.add_note(said())
        raise


def test_one_slurm_submission_finishes_although_the_task_with_the_host_is_requeued(tmp_path, environment):
    def said():
        return "".join(log.read_text() for log in sorted(tmp_path.glob("slurm-*.out")))

    def joins(times):
        until(lambda: said().count("joined the run") >= times, f"workers have joined {times} times", said)

    with network() as net:
        slurm, environment["ANABRANCH_ASK_EVERY_S"] = Slurm(net), "1"
        submit = [
            "sbatch",
            "--parsable",
            "--array=0-1",
            str(ROOT / "deploy/slurm-launch.sbatch"),
            "python",
            "train.py",
        ]
        job = slurm.run(*submit, cwd=tmp_path, env=environment).strip()
        joins(2)
        first, node = os.readlink(tmp_path / f"runs/slurm-{job}/host.1").split()
        slurm.run("scontrol", "requeuehold", first)
        joins(3)
        assert os.readlink(tmp_path / f"runs/slurm-{job}/host.2").split()[1] == ({*NODES} - {node}).pop()
        slurm.run("scontrol", "update", f"JobId={first}", "StartTime=now")  # Once released, it may start at once.
        slurm.run("scontrol", "release", first)
        joins(4)
        (tmp_path / "fast").touch()
        until(lambda: not slurm.run("squeue", "--noheader"), "the queue is empty", said)
        assert re.findall(r"JobState=(\w+)", slurm.run("scontrol", "show", "job")) == ["COMPLETED"] * 2, said()
        until(
            lambda: all(DAEMON.match(one.info["line"]) for one in net.processes(*NODES)), "no process is left", said
        )
    assert slope_in(tmp_path) == pytest.approx(3.0, abs=0.2)
    assert "job 2" not in said()
    assert (tmp_path / f"runs/slurm-{job}/password").read_text().strip() not in said()


def test_ray_trains_one_job_and_replaces_a_killed_worker(tmp_path, environment):
    environment["PYTHONPATH"] += f":{require(packages_path('ray'), 'ray')}"
    environment |= {
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_DEDUP_LOGS": "0",
        "RAY_ADDRESS": f"{address('gpu1', 'gpu2')}:6379",
    }
    environment["RAY_AUTH_TOKEN"], log = secrets.token_hex(), tmp_path / "log"
    with network() as net, log.open("wb") as out:
        python, options = (
            [*net.within("gpu1", ""), sys.executable],
            {"env": environment, "stdout": out, "stderr": out},
        )
        head = [
            "-m",
            "ray.scripts.scripts",
            "start",
            "--head",
            "--num-cpus=2",
            "--num-gpus=2",
            "--include-dashboard=false",
        ]
        head += [f"--node-ip-address={address('gpu1', 'gpu2')}", f"--temp-dir={net.folder}/ray"]
        head += [f"--plasma-directory={net.folder}", "--object-store-memory=100000000"]
        assert subprocess.call([*python, *head], **options) == 0, log.read_text()
        command = [*python, str(ROOT / "deploy/ray-launch.py"), "--", "python", "train.py"]
        driver = net.stack.enter_context(subprocess.Popen(command, cwd=tmp_path, **options))
        net.stack.callback(net.kill_all, "gpu1")
        until(lambda: log.read_text().count("joined the run") == 2, "both workers have joined", log.read_text)
        scripts = [one for one in net.processes("gpu1") if one.info["line"] == "python train.py"]
        assert sorted(one.environ()["CUDA_VISIBLE_DEVICES"] for one in scripts) == ["0", "1"]
        scripts[0].kill()
        until(lambda: log.read_text().count("joined the run") == 3, "the worker is back", log.read_text)
        (tmp_path / "fast").touch()
        assert driver.wait(LONG_S) == 0, log.read_text()
        until(
            lambda: not any("-m anabranch" in one.info["line"] for one in net.processes("gpu1")),
            "all end",
            log.read_text,
        )
    assert slope_in(tmp_path) == pytest.approx(3.0, abs=0.2)
    assert "job 2" not in log.read_text()
