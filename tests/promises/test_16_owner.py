"""Whatever a command confirmed to the owner survives random faults, and status 0 means that the model is on disk."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

OWN_MOUNTS = ["unshare", "--map-root-user", "--mount"]
SEED = 1  # The long form draws others.


def check(folder, seed, mode):
    mount = [*OWN_MOUNTS, "mount", "-t", "tmpfs", "tmpfs", folder]
    if not shutil.which("unshare") or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("a full disk needs a private mount namespace")
    command = [*OWN_MOUNTS, sys.executable, "-m", "tests.support.faults.owner", folder, str(seed), mode]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"seed {seed}:\n{done.stdout}\n{done.stderr}"


@pytest.mark.release
@pytest.mark.long
@pytest.mark.processes
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mode", ["on", "suspended"])
def test_confirmations_hold_with_the_append_only_file(tmp_path, mode):
    check(tmp_path, SEED, mode)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("offset", range(5))
@pytest.mark.parametrize("mode", ["on", "suspended"])
def test_confirmations_hold_in_other_sequences(tmp_path, mode, seed, offset):
    check(tmp_path, seed + offset, mode)
