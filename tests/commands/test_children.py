"""Processes that work for this one."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from anabranch.commands.children import Child, end, start
from tests.support.wait import wait_until_sync

SAYS = "import os; print(os.environ['MARK'], os.environ['OMP_NUM_THREADS'], flush=True)"


@pytest.mark.processes
def test_a_child_works_with_what_it_was_given_until_it_is_ended(tmp_path: Path) -> None:
    log = tmp_path / "log"
    child = start("a", ["timeit", "-n1", "-r1", "-s", SAYS, "import time; time.sleep(600)"], log, {"MARK": "mine"})
    try:
        wait_until_sync(lambda: log.read_text().endswith("mine 1\n"), "it says what it was given")
        assert not child.wait(0.01)
        assert child.pid not in (None, child.process.pid), "its own, not its watchdog's"
        os.kill(child.pid or 0, 0)
    finally:
        end([child])
    assert child.wait(0.01)
    with pytest.raises(ProcessLookupError):
        os.kill(child.pid or 0, 0)
    end([child])


def test_who_does_not_end_when_asked_is_ended_by_force():
    def child(name, answers):
        def wait(timeout_s=None):
            done.append(f"{name} is waited for")
            if answers.pop(0) == "stays":
                raise subprocess.TimeoutExpired(name, timeout_s)

        def said(what):
            return lambda: done.append(f"{name} {what}")

        streams = SimpleNamespace(close=said("has no more to read"))
        process = SimpleNamespace(terminate=said("is asked"), wait=wait, kill=said("is killed"), stdin=streams)
        return Child(name, process, Path(name))

    done = []
    end([child("a", ["stays", "ends"]), child("b", ["ends"])])
    assert done == [
        "a is asked",
        "b is asked",
        "a is waited for",
        "a is killed",
        "a is waited for",
        "a has no more to read",
        "b is waited for",
        "b has no more to read",
    ]
