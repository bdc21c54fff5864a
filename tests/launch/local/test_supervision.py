"""Signals reach a launched trainer once, through any wrapper, and no process outlives `launch`."""

import json
import os
import pty
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import psutil
import pytest

from anabranch.launch.local import process_family
from tests.support import signalled
from tests.support.wait import wait_until_sync

pytestmark = pytest.mark.processes

LIMIT_S = 120
TERM, INT = signal.SIGTERM, signal.SIGINT
LAUNCH = """
import os, sys
from anabranch.launch.local import launch
from anabranch.launch.local import supervision
supervision.LINGER_S = float(os.environ.get("LINGER_S", 60))
if os.isatty(0):
    os.close(os.open(os.ttyname(0), os.O_RDWR))  # This makes it the controlling terminal.
from anabranch._util.system.processes import exit_like
exit_like(launch.launch("redis://127.0.0.1:1/0?run=x", sys.argv[1:]))
"""
PUMP = """
import subprocess, sys
child = subprocess.Popen(sys.argv[1:], stdout=subprocess.PIPE)
print(child.communicate()[0])
"""
PYTHON = shlex.quote(sys.executable)
WRAPPERS = {
    "none": "exec {trainer}",
    "shell": "{trainer}; touch next",
    "pipeline": "{trainer} | cat; touch next",
    "trap that waits": "trap 'exit 0' TERM; {trainer}; touch next",
    "trap that forwards": "trap 'kill $!; wait; exit 0' TERM; {trainer} & wait; touch next",
    "nested shells": 'bash -c "{trainer}; touch next"; touch next',
    "own session": "setsid -w {trainer}; touch next",
    "like conda run": f"exec {PYTHON} -c {shlex.quote(PUMP)} {{trainer}}",
}


class Launched:
    def __init__(self, folder, stack):
        self.folder, self._stack = folder, stack

    def start(self, script, ranks=1, **options):
        trainer = shlex.join([sys.executable, signalled.__file__, str(self.folder)])
        command = [sys.executable, "-c", LAUNCH, "bash", "-c", script.format(trainer=trainer)]
        options = {"stdin": subprocess.DEVNULL, "preexec_fn": lambda: signal.signal(INT, signal.SIG_DFL)} | options
        self.process = self._stack.enter_context(
            subprocess.Popen(command, cwd=self.folder, start_new_session=True, **options)
        )
        self._stack.callback(self.process.kill)
        wait_until_sync(lambda: len(list(self.folder.glob("ready.*"))) == ranks, "the trainers run")
        self.family = psutil.Process(self.process.pid).children(recursive=True)

    def got(self, rank=0):
        return json.loads((self.folder / f"got.{rank}").read_text())

    def survivors(self):
        alive = []
        for one in self.family:
            with suppress(psutil.NoSuchProcess):
                alive += [one] * (one.is_running() and one.status() != psutil.STATUS_ZOMBIE)
        return alive

    def status(self):
        status = self.process.wait(LIMIT_S)
        assert not self.survivors()
        return status


@pytest.fixture
def launched(tmp_path):
    with ExitStack() as stack:
        yield Launched(tmp_path, stack)


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_sigterm_reaches_the_trainer_once_and_first(launched, wrapper):
    launched.start(WRAPPERS[wrapper])
    launched.process.terminate()
    assert launched.status() == -TERM
    assert launched.got() == {"signals": [TERM], "loader": True, "typed": ""}
    assert not (launched.folder / "next").exists()


def test_torchrun_lets_rank_0_send_its_work_after_the_other_has_exited(launched):
    torchrun = f"{PYTHON} -m torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2 --no-python"
    launched.start(f"{torchrun} {{trainer}}; touch next", ranks=2)
    launched.process.terminate()
    assert launched.status() == -TERM
    assert launched.got(0) == launched.got(1) == {"signals": [TERM], "loader": True, "typed": ""}


def test_a_trap_cleans_up_after_the_trainer_and_keeps_its_status(launched):
    launched.start("trap 'sleep 0.3 && cp got.0 saved; exit 99' TERM; {trainer}")
    launched.process.terminate()
    assert (launched.status(), (launched.folder / "saved").exists()) == (99, True)


def test_a_trainer_without_a_wrapper_chooses_its_status(launched):
    launched.start("exec {trainer} 0")
    launched.process.terminate()
    assert launched.status() == 0


@pytest.mark.parametrize("everyone", [False, True], ids=["process group", "as Slurm does"])
def test_a_signal_that_the_trainer_got_too_is_not_repeated(launched, everyone):
    launched.start(WRAPPERS["own session" if everyone else "shell"])
    if everyone:
        process_family.send([launched.process.pid, *(one.pid for one in launched.family)], TERM)
    else:
        os.killpg(launched.process.pid, TERM)
    assert launched.status() == -TERM
    assert launched.got()["signals"] == [TERM]


@pytest.mark.parametrize(("script", "number"), [("{trainer}; touch next", INT), ("{trainer} <&0 & wait", TERM)])
def test_a_terminal_gives_input_and_one_interrupt(launched, script, number):
    keyboard, terminal = pty.openpty()
    try:
        os.write(keyboard, b"yes\n")
        launched.start(script, stdin=terminal, env=os.environ | {"ASK": "1", "LINGER_S": "1"})
        os.write(keyboard, b"\x03")
        assert launched.status() == -INT
    finally:
        os.close(keyboard)
        os.close(terminal)
    assert (launched.got()["signals"], launched.got()["typed"]) == ([number], "yes")
    assert not (launched.folder / "next").exists()


@pytest.mark.parametrize("script", ["{trainer} 0; true", "trap 'kill -USR1 $!; wait' USR1; {trainer} 0 & wait; true"])
def test_a_users_signal_reaches_the_trainer_and_ends_no_wrapper(launched, script):
    launched.start(script)
    launched.process.send_signal(signal.SIGUSR1)
    assert (launched.status(), launched.got()["signals"]) == (0, [signal.SIGUSR1])


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_nothing_survives_a_killed_launcher(launched, kill):
    launched.start(WRAPPERS["own session"])
    kill(launched.process.pid, signal.SIGKILL)
    wait_until_sync(lambda: not launched.survivors(), "all processes are gone")
    assert not list(launched.folder.glob("got.*"))


def test_a_trainer_leaves_when_its_wrapper_is_killed(launched):
    launched.start("echo $$ > shell; {trainer}; touch next")
    os.kill(int((launched.folder / "shell").read_text()), signal.SIGKILL)
    assert launched.status() == -signal.SIGKILL
    assert launched.got() == {"signals": [TERM], "loader": True, "typed": ""}


def test_a_trainer_in_the_background_is_awaited_and_gives_the_status(launched):
    launched.start("{trainer} 75 &")
    (launched.folder / "finish").touch()
    assert (launched.status(), launched.got()["signals"]) == (75, [])


def test_a_daemon_is_ended_after_the_program(launched):
    launched.start("sleep 600 & {trainer}", env=os.environ | {"LINGER_S": "2"})
    (launched.folder / "finish").touch()
    assert launched.status() == 0


def test_the_family_has_the_marked_processes_and_their_descendants(launched):
    launched.start("MARK=mark-$PPID bash -c '{trainer}; true'; true")
    found = process_family.find(f"mark-{launched.process.pid}")
    shells = {one.pid for one in found.values() if one.is_shell}
    assert (len(found), len(shells)) == (3, 1)
    assert all(one.group == os.getpgid(one.pid) and one.cpu_s is not None for one in found.values())
    assert sum(found.is_orphan(one) for one in found.values()) == 1
