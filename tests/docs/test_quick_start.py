"""The guides for beginners, typed into an environment that has Anabranch from a wheel, not from this checkout."""

from __future__ import annotations

import re
import signal
import subprocess
import sysconfig
from contextlib import ExitStack

import numpy as np
import pytest

from tests.docs.terminals import LONG_S, ROOT, Terminals
from tests.support import rare_collections
from tests.support.documents import lines_of
from tests.support.wait import wait_until_sync

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

TOOL_INSTALL, LOCALLY, _RENTED, _DELETE_DATA, OVER_SSH, _PER_GPU, LISTING, KEEPING, VENV, INSTALL, PATH = lines_of(
    ROOT / "docs/guides/quick-start.md"
)


@pytest.fixture
def terminals(tmp_path):
    subprocess.run(["git", "clone", "--quiet", ROOT, clone := tmp_path / "clone"], check=True)
    with ExitStack() as stack:
        terminals = Terminals(clone, stack)
        terminals.run(VENV.replace("python3", sysconfig.get_config_var("BINDIR") + "/python3"))
        # The dependencies are the tests' own, which saves 3 GB of downloads.
        [packages] = clone.glob(".venv/lib/*/site-packages")
        (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n{rare_collections.START_UP}")
        terminals.run(INSTALL)
        terminals.setup = PATH
        yield terminals


def hide_source(terminals):
    (terminals.folder / "anabranch").rename(terminals.folder.parent / "source")
    assert f"{terminals.folder}/.venv/" in terminals.run("python -c 'import anabranch; print(anabranch.__file__)'")


def test_the_quick_start_trains_its_example_from_an_installed_wheel(terminals):
    assert {OVER_SSH, TOOL_INSTALL} <= set(lines_of(ROOT / "README.md"))
    hide_source(terminals)
    assert "the script has written runs/sorter/" in terminals.run(LOCALLY)
    assert terminals.weights("runs/sorter").size


@pytest.mark.release
def test_pip_keeps_the_users_versions_and_an_own_host_trains_two_experiments(terminals):
    up, launch, torchrun, _ssh, status, export, second, jobs, export_first = lines_of(ROOT / "docs/guides/join.md")
    terminals.run(LISTING)
    assert "torch==" in (terminals.folder / "kept.txt").read_text()
    assert re.search(r"Successfully installed anabranch-\S+$", terminals.run(KEEPING), re.MULTILINE)
    hide_source(terminals)

    host, log = terminals.start(up)
    join = re.compile(r"^join with: +ANABRANCH_URL='(\S+)' anabranch launch -- ", re.MULTILINE)
    wait_until_sync(lambda: join.search(log.read_text()), "the host prints its join command", LONG_S)
    terminals.url = join.findall(log.read_text())[0]
    terminals.run(launch, f"{torchrun} --output runs/other-machine")
    assert "finished" in terminals.run(status)
    terminals.run(export)
    first = terminals.weights("runs/sorter")
    assert np.array_equal(terminals.weights("runs/other-machine"), first)
    assert np.array_equal(terminals.weights("weights"), first)

    assert "starting job 2: " in terminals.run(second)
    assert not np.array_equal(terminals.weights("runs/sorter"), first)
    assert "runs/mine/jobs/1" in terminals.run(jobs)
    terminals.run(export_first)
    assert np.array_equal(terminals.weights("first-weights"), first)
    host.send_signal(signal.SIGINT)
    assert host.wait(LONG_S) == 0


@pytest.mark.release
def test_a_launched_script_can_be_debugged_as_the_troubleshooting_guide_says(terminals):
    locally, up, launch = lines_of(ROOT / "docs/guides/troubleshooting.md")
    script = (ROOT / "examples/train.py").read_text().replace("default=16_000", "default=512")
    (terminals.folder / "train.py").write_text(script)
    assert "the script has written runs/sorter/" in terminals.run(locally)

    (terminals.folder / "train.py").write_text(
        script.replace("    trainer.save", "    breakpoint()\n    trainer.save")
    )
    (terminals.folder / "typed.txt").write_text("p 'step', trainer.state.global_step\ncontinue\n")
    host, log = terminals.start(up)
    wait_until_sync(lambda: "join with:" in log.read_text(), "the host prints its join command", LONG_S)
    said = terminals.run(f"{launch} <typed.txt")
    assert "joined the run" in said
    assert "(Pdb) ('step', 64)" in said
    host.send_signal(signal.SIGINT)
    assert host.wait(LONG_S) == 0
