"""`format_5.tar.xz` was written by commit 6a51937. It holds the job of `programs/half_job.py` at step 101 of 200."""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import torch

from tests.support.up import up

HERE = Path(__file__).parent


@pytest.fixture
def folder(tmp_path):
    with tarfile.open(HERE / "format_5.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
    for name in ("port", "page-port", "payloads-port"):  # Another test may have them by now.
        (tmp_path / "run" / name).unlink()
    return tmp_path / "run"


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm")
def test_the_job_finishes_with_the_examples_that_were_left(folder, tmp_path):
    with up(folder) as host:
        program = [sys.executable, HERE / "programs/half_job.py", tmp_path / "out"]
        command = [sys.executable, "-m", "anabranch", "launch", host.url, "--", *program]
        environment = os.environ | {"OMP_NUM_THREADS": "1"}
        done = subprocess.run(command, capture_output=True, text=True, timeout=300, env=environment)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    order = torch.randperm(3200, generator=torch.Generator().manual_seed(42)).tolist()
    assert (seen["first_step"], seen["last_step"]) == ([101], 200)
    assert seen["examples"] == sorted(order[101 * 16 :])
    assert seen["loss"] < 0.3
