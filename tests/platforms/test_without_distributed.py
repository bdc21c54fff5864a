"""A worker needs none of torch's own distributed training."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.up import up


@pytest.mark.release
@pytest.mark.processes
def test_a_task_trains_with_such_a_torch(tmp_path):
    (tmp_path / "a.txt").write_text("a few words " * 2000)
    small = [f"--set=task.options.{option}" for option in (f"data={tmp_path}/a.txt", "layers=1", "width=16")]
    with up(tmp_path / "run", *small, "--set=data.epochs=1", "--stay") as run:
        command = [sys.executable, "-m", "tests.support.without_distributed", "worker", run.url]
        subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
        status = run.status()
    assert any(member["applied"] for member in (*status["members"], *status["departed"]))
