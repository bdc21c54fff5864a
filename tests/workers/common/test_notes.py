"""A note to the user leaves the script's process as it was."""

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, tqdm
from anabranch.workers.common.notes import show

show("a note")
multiprocessing.set_start_method("spawn")
"""


@pytest.mark.processes
def test_a_script_can_still_choose_its_start_method():
    ended = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "anabranch: a note\n")
