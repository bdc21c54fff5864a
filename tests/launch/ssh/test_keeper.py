"""What the launcher learns from a keeper besides the log. The keeper runs here, without SSH."""

from __future__ import annotations

import shlex
import signal
import sys
from types import SimpleNamespace

import pytest

from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.machines import remote_process
from anabranch.launch.ssh.machines.remote_process import RemoteProcess, StartRequest
from anabranch.launch.ssh.machines.subprocesses import started
from anabranch.launch.ssh.remote import log_only

pytestmark = pytest.mark.usefixtures("processes")

PYTHON = shlex.quote(sys.executable)
HOST = """
from anabranch.launch.ssh.remote.log_only import enclose
print(enclose("any words, and a secret"))
print(enclose("12:00 ") + "join with: is no keyword" + enclose("; advice"))
print("an error of another program")
"""
#: It saves for longer than the time that a program gets after SIGTERM.
SAVES_SLOWLY = """
import time
try:
    print("training", flush=True)
    time.sleep(60)
except KeyboardInterrupt:
    time.sleep(1.2)
    print("saved")
"""
IGNORES_SIGTERM = """
import signal, time
signal.signal(signal.SIGTERM, lambda *_: print("cannot save", flush=True))
print("serving", flush=True)
time.sleep(60)
"""
WORKER = "from anabranch.launch.hook import marks; marks.add_note('.', 'größe\\nis missing')"


async def run(folder, code, variables, *, stop_s=1.0, fatal_line=None, **stop):
    """Return the program's exit, and the lines that the launcher would show. With `stop`, its first line ends it."""
    launch = SimpleNamespace(
        folder=SimpleNamespace(log=lambda _: folder / "log"),
        plan=SimpleNamespace(id="1", is_detached=False),
        secrets=lambda: "secret",
        screen=Screen(),
    )
    machine = SimpleNamespace(
        shell=SimpleNamespace(start=lambda script: started("sh", "-c", script)),
        installation=SimpleNamespace(command=lambda module: f"exec {PYTHON} -m {module}"),
    )
    shown = []
    start = StartRequest(f"exec {PYTHON} -c {shlex.quote(code)}", variables, away_s=60.0, stop_s=stop_s)

    def show(line):
        shown.append(line)
        if line == fatal_line:
            process.kill()
        elif stop:
            process.stop(**stop)

    process = RemoteProcess(launch, machine, "name", show)
    return await process.run(str(folder / "there"), start), shown


async def test_ctrl_c_reaches_the_program_as_a_keyboard_interrupt_and_leaves_it_time_to_save(tmp_path):
    ended, shown = await run(tmp_path, SAVES_SLOWLY, {}, as_ctrl_c=True)
    assert shown == ["training", "saved"]
    assert ended.was_stopped
    ended, shown = await run(tmp_path, SAVES_SLOWLY, {}, as_ctrl_c=False)
    assert (shown, ended.status) == (["training"], -signal.SIGTERM)


async def test_a_program_can_be_killed_during_its_time_to_save(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_process, "HEARTBEAT_INTERVAL_S", 0.05)
    ended, shown = await run(tmp_path, IGNORES_SIGTERM, {}, stop_s=600.0, fatal_line="cannot save", as_ctrl_c=False)
    assert shown == ["serving", "cannot save"]
    assert ended.status == -signal.SIGKILL
    assert ended.was_stopped


async def test_the_host_decides_what_is_shown_and_both_logs_keep_everything(tmp_path):
    for starts in (1, 2):
        ended, shown = await run(tmp_path, HOST, {log_only.VARIABLE: "1"})
        assert ended.status == 0
        assert shown == ["join with: is no keyword", "an error of another program"]
        whole = "any words, and a ***\n12:00 join with: is no keyword; advice\nan error of another program\n"
        assert (tmp_path / "log").read_text() == (tmp_path / "there/output.log").read_text() == starts * whole


async def test_the_notes_of_the_last_start_come_with_its_exit_and_a_scripts_bytes_stay(tmp_path):
    ended, _ = await run(tmp_path, WORKER, {})
    assert ended.notes == ["größe\nis missing"]
    ended, shown = await run(tmp_path, "print('a\\x02b')", {})
    assert not ended.notes
    assert shown == ["a\x02b"]


def test_enclosed_text_may_arrive_in_pieces(monkeypatch):
    monkeypatch.setenv(log_only.VARIABLE, "1")
    separator = log_only.Separator()
    pieces = [separator.separate(bytes([byte])) for byte in f"a{log_only.enclose('bc')}d".encode()]
    assert [b"".join(side) for side in zip(*pieces, strict=True)] == [b"abcd", b"a\0\0d"]
