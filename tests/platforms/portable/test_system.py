"""Processes, signals and locks behave alike on all systems."""

import subprocess
import sys
from contextlib import ExitStack

import pytest

from anabranch._util.system import locks, memory

LAUNCHER = """
import os, sys, threading, time
from anabranch._util.system.processes import exit_like
from anabranch.launch.local import launch

def leave_on_request():
    while not os.path.exists("leave"):
        time.sleep(0.05)
    launch.leave("preemption")

threading.Thread(target=leave_on_request, daemon=True).start()
exit_like(launch.launch("redis://127.0.0.1:1/0?run=x", sys.argv[1:]))
"""
TRAINER = """
import pathlib, signal, sys, time
from anabranch.hook.options import note_start

def save(*_):
    print("saved", flush=True)
    sys.exit(143)

signal.signal(signal.SIGTERM, save)
note_start()
print("training", flush=True)
for _ in range(3000):
    if pathlib.Path("fail").exists():
        sys.exit(7)
    time.sleep(0.1)
"""


def test_the_memory_is_known():
    assert 1e6 < memory.resident_bytes() < memory.installed_bytes() < 1e14


def test_a_lock_excludes_others_and_leaves_its_file_usable(tmp_path):
    file = tmp_path / "lock"
    with file.open("a") as other:
        with locks.held(file):
            assert locks.take(other.fileno()) is False
            file.write_text("text")
            assert file.read_text() == "text"
        assert locks.take(other.fileno()) is True


def test_a_folder_has_one_holder_at_a_time(tmp_path):
    for _ in range(2):
        with ExitStack() as stack:
            assert [locks.take_folder(str(tmp_path), stack) for _ in range(2)] == [True, False]
    assert not list(tmp_path.iterdir())


@pytest.fixture
def start(tmp_path):
    (tmp_path / "trainer.py").write_text(TRAINER)
    (tmp_path / "background.py").write_text(
        "import subprocess, sys; subprocess.Popen([sys.executable, 'trainer.py'])"
    )
    with ExitStack() as stack:

        def start(script):
            command = [sys.executable, script] if script.endswith(".py") else [script]
            streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            launcher = subprocess.Popen([sys.executable, "-c", LAUNCHER, *command], cwd=tmp_path, **streams)
            stack.enter_context(launcher)
            stack.callback(launcher.kill)
            assert launcher.stdout.readline() == "training\n", launcher.stderr.read()
            return launcher

        yield start


@pytest.mark.processes
def test_a_preempted_script_gets_to_run_its_handler(start, tmp_path):
    launcher = start("trainer.py")
    (tmp_path / "leave").touch()
    assert launcher.communicate(timeout=60)[0] == "saved\n"
    assert launcher.returncode == 143


@pytest.mark.processes
def test_a_script_in_the_background_ends_with_its_launcher(start):
    launcher = start("background.py")
    launcher.kill()
    assert launcher.communicate(timeout=60)[0] == ""  # The script would keep the pipe open.


@pytest.mark.processes
@pytest.mark.skipif(sys.platform == "darwin", reason="only its parent learns the status of a process there")
def test_the_failure_of_a_script_in_the_background_is_passed_back(start, tmp_path):
    launcher = start("background.py")
    if sys.platform == "win32":
        assert "waiting for the processes" in launcher.stderr.readline()
    (tmp_path / "fail").touch()
    assert launcher.wait(60) == 7


if sys.platform == "win32":

    def test_a_batch_file_does_not_hide_the_failure_of_its_script(start, tmp_path):
        (tmp_path / "slow.py").write_text(TRAINER.replace("range(3000)", "range(50)") + "sys.exit(7)")
        (tmp_path / "train.bat").write_text(f'@"{sys.executable}" slow.py\n@exit /b 0\n')
        assert start("train.bat").wait(60) == 7
