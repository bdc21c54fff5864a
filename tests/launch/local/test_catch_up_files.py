"""What a script writes while its worker catches up neither passes as a result, nor destroys a true file."""

import subprocess
import sys
import textwrap

import pytest

from anabranch.hook import catch_up_files

pytestmark = pytest.mark.processes

PREAMBLE = """
import os, sys
from pathlib import Path
from anabranch.hook.catch_up_files import CatchUpFiles
files = CatchUpFiles(Path(sys.argv[1]), os.getcwd())
"""


@pytest.fixture
def run(tmp_path):
    """Run a script in a process of its own, since an audit hook cannot be removed. Return the project's files."""
    project = tmp_path / "project"
    project.mkdir()

    def run_script(script, **options):
        log = tmp_path / "log"
        subprocess.run([sys.executable, "-c", PREAMBLE + textwrap.dedent(script), log], cwd=project, check=True)
        settled = catch_up_files.settle(log, **options)
        assert not log.exists()
        found = {str(path.relative_to(project)): path.read_text() for path in project.rglob("*") if path.is_file()}
        return found, settled

    return run_script


def test_only_the_files_that_were_not_written_again_are_set_aside(run):
    found, settled = run("""
        Path("settings.json").write_text("before")
        files.begin()
        Path("epoch_0.pt").write_text("stale")
        Path("last.pt").write_text("stale")
        Path("atomic.tmp").write_text("stale")
        os.replace("atomic.tmp", "atomic.pt")
        Path(".cache").mkdir()
        Path(".cache/kernel").write_text("cached")
        with open("log.txt", "a") as log:
            log.write("appended")
        files.end()
        Path("last.pt").write_text("true again")
    """)
    assert found == {
        "settings.json": "before",
        "epoch_0.pt.from-catching-up": "stale",
        "atomic.pt.from-catching-up": "stale",
        "last.pt": "true again",
        ".cache/kernel": "cached",
        "log.txt": "appended",
    }
    assert "atomic.pt" in settled.describe()
    assert "last.pt" not in settled.describe()


RESTARTED = """
    for name in ("epoch_0.pt", "best.pt"):
        Path(name).write_text("from the first start")
    for _ in range(2):
        files.begin()
        for name in ("epoch_0.pt", "best.pt", "best.pt"):
            Path(name).write_text("stale")
        files.end()
    Path("best.pt").write_text("later")
"""


def test_a_restarted_script_loses_no_file_of_its_first_start(run):
    found, settled = run(RESTARTED)
    earlier = "from the first start"
    assert found == {"epoch_0.pt": earlier, "best.pt": "later", "best.pt.before-catching-up": earlier}
    assert not settled.missing


def test_a_script_that_starts_again_cannot_overwrite_them_either(run):
    found, _ = run(RESTARTED, restores=False)
    assert found["epoch_0.pt.before-catching-up"] == found["best.pt.before-catching-up"] == "from the first start"
    assert "epoch_0.pt" not in found


def test_the_files_of_a_script_that_was_killed_while_it_caught_up_are_stale(run):
    found, _ = run("""
        Path("best.pt").write_text("true")
        files.begin()
        files.before_write("best.pt")
        os.system("echo stale > best.pt")  # Torch writes its files without Python's `open`.
        Path("epoch_0.pt").write_text("stale")
        os._exit(0)
    """)
    assert found == {"best.pt": "true", "epoch_0.pt.from-catching-up": "stale"}


def test_the_files_of_a_true_replay_keep_their_names(run):
    found, settled = run(RESTARTED.replace("range(2)", "range(1)").replace("end()", "end(are_true=True)"))
    assert (found["epoch_0.pt"], found["epoch_0.pt.before-catching-up"]) == ("stale", "from the first start")
    assert not settled.missing
