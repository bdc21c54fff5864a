"""A fork of the zygote is like a fresh process: whatever a test can see of one is the same."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import warm_starts
from tests.support.tools import require
from tests.support.wait import PATIENCE_S, wait_until_sync
from tests.support.zygote import LIGHT, Forked, run

pytestmark = pytest.mark.processes

SEEN = """
import json, os, signal, sys, threading
import beside
seen = {
    "words": sys.argv, "environment": dict(os.environ), "folder": os.getcwd(), "path": sys.path[:3],
    "name": __name__, "file": __file__, "input": sys.stdin.read(), "leads": os.getsid(0) == os.getpid(),
    "threads": len(os.listdir("/proc/self/task")), "open": sorted(os.listdir("/proc/self/fd")),
    "handlers": [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)],
}
print(json.dumps(seen))
print("said", file=sys.stderr)
threading.Thread(target=print, args=["a thread's last words"]).start()
sys.exit(int(sys.argv[1]))
"""


def script(folder: Path, code: str) -> str:
    (folder / "script.py").write_text(code)
    return str(folder / "script.py")


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("session", [False, True])
def test_it_sees_what_a_fresh_process_sees(tmp_path: Path, session: bool) -> None:
    folder, elsewhere = tmp_path / "folder", tmp_path / "elsewhere"
    for made in (folder, elsewhere):
        made.mkdir()
    (folder / "beside.py").write_text("")
    command = [sys.executable, script(folder, SEEN), "3", "b"]
    environment = {"PYTHONPATH": str(elsewhere), "ONLY": "this", "LC_CTYPE": "C.UTF-8"}
    both = []
    for popen in (subprocess.Popen, Forked):
        with popen(
            command,
            cwd=elsewhere,
            env=environment,
            start_new_session=session,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as child:
            said = child.communicate("typed", timeout=PATIENCE_S)
            both.append((*said, child.returncode))
    fresh, forked = both
    assert forked == fresh
    assert forked[2] == 3


@pytest.mark.parametrize(("code", "status"), [("1 / 0", 1), ("import os; os.kill(os.getpid(), 9)", -9), ("", 0)])
def test_it_ends_as_a_fresh_process_does(tmp_path: Path, code: str, status: int) -> None:
    done = run([sys.executable, script(tmp_path, code)], timeout=PATIENCE_S, text=True)
    assert done.returncode == status
    assert ("ZeroDivisionError" in done.stderr) == (status == 1)


def test_signals_reach_it(tmp_path: Path) -> None:
    waits = script(tmp_path, "print('here', flush=True); import time; time.sleep(600)")
    for number in (signal.SIGINT, signal.SIGTERM):
        with Forked([sys.executable, waits], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as child:
            assert child.stdout.readline() == "here\n"
            assert child.poll() is None
            child.send_signal(number)
            assert child.wait(PATIENCE_S) == -number


def test_it_is_known_to_be_frozen(tmp_path: Path) -> None:
    freezes = script(tmp_path, "import os, signal; os.kill(os.getpid(), signal.SIGSTOP); raise SystemExit(5)")
    with Forked([sys.executable, freezes]) as child:
        wait_until_sync(lambda: child.was_stopped, "it is stopped")
        assert child.poll() is None
        child.send_signal(signal.SIGCONT)
        assert child.wait(PATIENCE_S) == 5


def test_it_dies_with_the_process_that_started_it(tmp_path: Path) -> None:
    waits = script(tmp_path, "print('here', flush=True); import time; time.sleep(600)")
    owner = f"""
import os, subprocess, sys
from tests.support.zygote import Forked
child = Forked([sys.executable, {waits!r}], stdout=subprocess.PIPE)
child.stdout.readline()
print(child.pid, flush=True)
os.kill(os.getpid(), 9)
"""
    done = subprocess.run([sys.executable, "-c", owner], capture_output=True, timeout=PATIENCE_S, check=False)
    assert done.returncode == -signal.SIGKILL, done.stderr
    pid = int(done.stdout)

    def gone() -> bool:
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return True
        return False

    wait_until_sync(gone, "it is gone")


PROXIED = """
import os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: sys.exit(7))
print(os.getpid(), "anabranch.cli" in sys.modules, sys.argv[1], os.environ["WORD"], os.getcwd(), input())
while True: time.sleep(0.01)
"""


@pytest.mark.parametrize(("number", "status"), [(signal.SIGUSR1, 7), (signal.SIGTERM, -15), (signal.SIGKILL, -9)])
def test_a_proxy_passes_on_its_surroundings_and_signals_and_ends_with_its_program(tmp_path, number, status):
    require(warm_starts.start_up_file(), "the start-up file for proxies")
    command = ["env", "WORD=set", sys.executable, "-u", script(tmp_path, PROXIED), "given"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with warm_starts.enabled(LIGHT), subprocess.Popen(command, cwd=tmp_path, **pipes) as proxy:
        try:
            print("typed", file=proxy.stdin, flush=True)
            pid, *seen = proxy.stdout.readline().split()
            assert seen == ["True", "given", "set", str(tmp_path), "typed"]
            proxy.send_signal(number)
            assert proxy.wait(PATIENCE_S) == status
        finally:
            proxy.kill()
    wait_until_sync(lambda: not psutil.pid_exists(int(pid)), "the program has ended")
