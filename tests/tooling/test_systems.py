"""Static checks of the code and the workflow for other systems than Linux."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import TOOLS, require

ROOT = Path(__file__).parents[2]
#: These run only in a host, under `launch --on` or `--estimate`, in place of `windows_supervision.py`, or to inject
#: faults.
POSIX_ONLY = (
    "_util/faults.py",
    "chaos/",
    "checkpoints/location.py",
    "commands/estimate/",
    "host/",
    "hook/file_wrappers.py",
    "launch/local/process_family.py",
    "launch/local/signal_relay.py",
    "launch/local/supervision.py",
    "launch/local/write_limits.py",
    "launch/ssh/",
    "queue/server/",
)


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_a_worker_uses_no_name_that_windows_lacks():
    command = [sys.executable, "-m", "mypy", "--platform=win32", "--cache-dir=.mypy_cache/windows", "-p", "anabranch"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout
    errors = re.findall(r"^anabranch/(.*: error: .*)$", output, re.MULTILINE)
    assert any(error.startswith("queue/server/") for error in errors), output
    assert [error for error in errors if not error.startswith(POSIX_ONLY)] == []


@pytest.mark.release
@pytest.mark.processes
def test_the_workflow_passes_actionlint():
    subprocess.run([require(TOOLS["actionlint"](), "actionlint"), ".github/workflows/ci.yml"], cwd=ROOT, check=True)
