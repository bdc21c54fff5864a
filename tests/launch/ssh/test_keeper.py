"""What the launcher learns from a keeper besides the log. The keeper runs here, without SSH."""

from __future__ import annotations

import json
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from anabranch.launch.ssh.connection.subprocesses import started
from anabranch.launch.ssh.display.screen import Screen
from anabranch.launch.ssh.machines import remote_process
from anabranch.launch.ssh.machines.remote_process import RemoteProcess, StartRequest
from anabranch.launch.ssh.remote import keeper, log_only, relay
from anabranch.queue.client.url import RELAY_ADDRESS
from tests.support.wait import wait_until_sync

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
WORKER = "from anabranch.hook import marks; marks.add_note('.', 'größe\\nis missing')"


async def run(folder, code, variables, *, stop_s=1.0, fatal_line=None, **stop):
    """Return the program's exit, and the lines that the launcher would show. With `stop`, its first line ends it."""
    launch = SimpleNamespace(
        folder=SimpleNamespace(log=lambda _: folder / "log"),
        record=SimpleNamespace(id="1", is_detached=False),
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


@contextmanager
def followed(place, signs, **start):
    """Keep a follower during the block, whose input then ends as with a lost connection."""
    request = {"place": str(place), "launch": "1", "offset": 0}
    if start:
        request |= vars(StartRequest("exec sleep 60", {}, stop_s=1.0, **start)) | {"secrets": "secret"}
    command = [sys.executable, "-m", keeper.__name__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as follower:
        follower.stdin.write(json.dumps(request).encode() + b"\n" + signs)
        yield next(json.loads(line) for line in follower.stdout if line.strip())["is_running"]


def test_only_a_program_that_needs_its_launcher_ends_after_a_long_absence(tmp_path):
    for name, sign in (("direct", keeper.INDEPENDENT), ("tunneled", keeper.ALIVE)):
        with followed(tmp_path / name, sign, away_s=1.0):
            pass
    wait_until_sync(lambda: keeper.last_exit(str(tmp_path / "tunneled"), "1"), "the tunneled program ends")
    with followed(tmp_path / "direct", keeper.GONE) as is_running:
        assert is_running
    wait_until_sync(lambda: keeper.last_exit(str(tmp_path / "direct"), "1"), "the killed launcher's sign ends it")


KILLED_LAUNCHER = """
import asyncio, os
from anabranch.launch.ssh.connection.subprocesses import sending_at_death, started

async def main():
    async with started("cat", stdout=None) as process:
        async with sending_at_death(process, b"a connection has ended"):
            pass
        async with sending_at_death(process, b"gone"):
            os.kill(os.getpid(), 9)

asyncio.run(main())
"""


def test_only_a_killed_launcher_sends_its_last_sign():
    assert subprocess.run([sys.executable, "-c", KILLED_LAUNCHER], capture_output=True, check=False).stdout == b"gone"


def test_a_script_keeps_its_address_while_the_old_tunnel_still_holds_its_port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with (
        followed(tmp_path, keeper.ALIVE, away_s=60.0),
        socket.create_server(("127.0.0.1", 0)) as old,
        socket.create_server(("127.0.0.1", 0)) as new,
    ):
        address = relay.point(".", 0, old.getsockname(), RELAY_ADDRESS)
        with socket.create_connection(address, 30) as stuck, old.accept()[0]:
            assert relay.point(".", 0, new.getsockname(), "") == address
            assert stuck.recv(1) == b""
        with socket.create_connection(address, 30) as script, new.accept()[0] as host:
            script.sendall(b"?")
            host.sendall(host.recv(1) + b"!")
            assert script.recv(2) == b"?!"
        assert relay.point(".", 1, new.getsockname(), RELAY_ADDRESS) != address, "that is another host"
        keeper.end_previous(".")
