"""A host's folder of an earlier release, in which a plain loop has done one job and a half, serves both jobs.

`format_7.tar.xz` was written by commit 82296c0 with `programs/half_loop.py`. The archives of formats 8, 11 and 12
were written by 706191b, 183aa5a and 5c1c81e with `programs/half_loop_8.py`. A job is known by its script's code, so
each folder needs its script unchanged. `record.py` has written the later archives. Format 17 has one of release
0.20.0, and one of 44f309fb.
"""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.host.scheduler.machines import from_page, jobs_in
from tests.released import record
from tests.support.up import up
from tests.support.wait import wait_until_sync

HERE = Path(__file__).parent

RECORDED = [(f"format_{one['format']}.tar.xz", record.SCRIPT.name, one["loss"]) for one in record.recorded()]
# Each of these costs two cold starts of torch. CI launches one with unsealed outlines and the newest.
LAUNCHED_IN_CI = [("format_8.tar.xz", "half_loop_8.py", 0.2248), RECORDED[-1]]
LAUNCHED_FOR_A_RELEASE = [
    ("format_7.tar.xz", "half_loop.py", 0.2257),
    ("format_8.tar.xz", "half_loop_8.py", 0.2248),
    ("format_11.tar.xz", "half_loop_8.py", 0.2279),
    ("format_12.tar.xz", "half_loop_8.py", 0.2273),
    ("format_17_first.tar.xz", "half_loop_8.py", 0.2259),
    *RECORDED[:-1],
]
IN_LOCKSTEP = [one for one in record.recorded() if "lockstep_loss" in one]


def unpack(archive, folder):
    with tarfile.open(HERE / archive) as stored:
        stored.extractall(folder, filter="data")
    for file in (folder / "run").glob("*port"):  # Another test may have them by now.
        file.unlink()


def launch(host, script, rate, *options):
    words = [sys.executable, "-m", "anabranch", "launch", *options, host.url]
    command = [sys.executable, HERE / "programs" / script, rate]
    done = subprocess.run([*words, *command], capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    assert ", although " not in done.stderr, "the script differs from its job"
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.processes
@pytest.mark.parametrize("archive", [case[0] for case in LAUNCHED_FOR_A_RELEASE])
def test_the_host_resumes_the_second_job_and_keeps_the_first(tmp_path, archive):
    unpack(archive, tmp_path)
    with up(tmp_path / "run", "--stay") as host:
        # `anabranch status` could still show what the earlier release has stored.
        wait_until_sync(lambda: from_page(host, "status")["leader"], "the host leads")
        # Some hosts had not announced their last steps yet, which a new leader soon does.
        wait_until_sync(lambda: from_page(host, "status")["job"]["step"] == 100, "the host has all steps")
        assert from_page(host, "status")["job"]["steps"] == 200
        assert host.end() == 0
    assert [job["state"] for job in jobs_in(tmp_path / "run")] == ["finished", "training"]


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("archive", "script", "loss"),
    [*LAUNCHED_IN_CI, *(pytest.param(*case, marks=pytest.mark.release) for case in LAUNCHED_FOR_A_RELEASE)],
    ids=lambda value: str(value).partition(".")[0],
)
@pytest.mark.processes  # Under `warm`, the zygote's modules would count as code that the stored job lacks.
def test_each_script_gets_its_job(tmp_path, archive, script, loss):
    unpack(archive, tmp_path)
    with up(tmp_path / "run", "--stay") as host:
        continued = launch(host, script, "0.02")
        # Unless it is named, a finished job is trained again if any installed library differs from the archive's.
        served = launch(host, script, "0.01", "--job=1")
        assert host.end() == 0
    assert (len(continued["examples"]), continued["last_step"], served["loss"]) == (1600, 200, loss)
    assert [job["state"] for job in jobs_in(tmp_path / "run")] == ["finished"] * 2


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "release",
    [IN_LOCKSTEP[-1], *(pytest.param(one, marks=pytest.mark.release) for one in IN_LOCKSTEP[:-1])],
    ids=lambda one: f"format_{one['format']}",
)
@pytest.mark.processes
def test_a_job_in_lockstep_continues_with_its_optimizer(tmp_path, release):
    unpack(f"format_{release['format']}_lockstep.tar.xz", tmp_path)
    with up(tmp_path / "run", "--stay") as host:
        continued = launch(host, record.SCRIPT.name, "0.02")
        assert host.end() == 0
    assert len(continued["examples"]) <= 1600
    assert (continued["last_step"], continued["loss"]) == (200, pytest.approx(release["lockstep_loss"], abs=2e-4))
