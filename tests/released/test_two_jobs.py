"""`format_7.tar.xz` was written by commit 82296c0. `programs/half_loop.py` has done one job and a half."""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from tests.commands.host.machines import jobs_in
from tests.support.up import up

HERE = Path(__file__).parent


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_each_script_gets_its_job(tmp_path):
    with tarfile.open(HERE / "format_7.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
    for file in (tmp_path / "run").glob("*port"):  # Another test may have them by now.
        file.unlink()

    def launch(rate):
        command = [
            sys.executable,
            "-m",
            "anabranch",
            "launch",
            host.url,
            sys.executable,
            HERE / "programs/half_loop.py",
        ]
        done = subprocess.run([*command, rate], capture_output=True, text=True, timeout=180)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout.splitlines()[-1])

    with up(tmp_path / "run", "--stay") as host:
        continued, served = launch("0.02"), launch("0.01")
        assert host.end() == 0
    assert (len(continued["examples"]), continued["last_step"], served["loss"]) == (1600, 200, 0.2257)
    assert [job["state"] for job in jobs_in(tmp_path / "run")] == ["finished"] * 2
