"""Runs the `*_cases.py` files of this folder in one subprocess, because torch cannot unload a device."""

import subprocess
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
START = "import pytest; from tests.support.training.standin import install; install(); exit(pytest.main())"


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(600)  # This runs a whole suite, in which each case has the usual limit.
def test_the_cases_pass_on_a_simulated_accelerator(tmp_path):
    cases = sorted(HERE.glob("*_cases.py"))
    assert cases
    command = [sys.executable, "-c", START, "-qs", "--tb=short", f"--basetemp={tmp_path}", *cases]
    assert subprocess.run(command, cwd=HERE.parents[2], check=False).returncode == 0
