"""Runs one command apart from the SSH session, and reports its output and exit status to the launcher.

```text
launcher ── SSH ──▶ follower ── keeper.sock ──▶ keeper ──▶ command
                        ▲                         │
                        └────── output.log ◀──────┘
```

The session's process is the *follower*. It reads the log, and passes the launcher's signs of life to the *keeper*,
which is the command's parent. A follower ends when its input does, or has been silent for `SILENT_S`.

The end of a connection does not end the command, because the launcher may return. Only a sign does, or an absence of
`away_s` if the command needs the launcher to reach its host. A launcher that is killed still sends `GONE`.

The follower's first line of input is a request in JSON, whose `place` is the command's folder. Each line of its
output is a report in JSON, which `machines/remote_process.py` reads.
"""

from __future__ import annotations

import ctypes
import json
import math
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.hook import late_url, marks
from anabranch.launch.ssh.remote import log_only
from anabranch.launch.ssh.remote.relay import Relays

ALIVE = b"."  # the launcher's sign of life
INDEPENDENT = b"+"  # like ALIVE, for a command that goes on without the launcher for any time
GONE = b"g"  # The launcher has been killed.
STOP = b"s"
INTERRUPT = b"i"  # like STOP, but the command gets SIGINT, as from Ctrl-C
KILL = b"k"  # like STOP, but the command gets no time to save
INTERRUPTED_S = 600.0  # from SIGINT to SIGKILL, for a script that saves a large model
SILENT_S = 60
ORPHAN_S = 10.0  # from SIGTERM to SIGKILL when the launcher is gone, and probably the host with it
MIN_FREE_BYTES = 1 << 20  # A disk with less counts as full.

_SOCKET = "keeper.sock"
_LOG = "output.log"
_SHOWN = "output.shown"  # exists only for a host; see `log_only.py`
_STATE = "state.json"
_STATE_BYTES = 512
_READ_BYTES = 1 << 16
_POLL_INTERVAL_S = 0.05
_STDIN = 0
_PR_SET_PDEATHSIG = 1


def end_previous(place: str) -> None:
    """Stop the command that runs in this folder, if there is one, and wait for its end."""
    connection = _connect_in(place)
    if connection is not None:
        with connection, suppress(ConnectionError):
            connection.sendall(STOP)
            connection.recv(1)


def is_running(place: str) -> bool:
    """Whether a keeper accepts connections in this folder."""
    connection = _connect_in(place)
    if connection is not None:
        connection.close()
    return connection is not None


def last_exit(place: str, launch: str) -> dict[str, Any]:
    """Return how this launch's command in the folder has ended. That is empty if its keeper was killed."""
    state = _read_state(place)
    return dict(state.get("end", {})) if state.get("launch") == launch else {}


def _connect_in(place: str) -> socket.socket | None:
    previous_folder = os.getcwd()
    os.chdir(place)  # A socket's path must be short.
    try:
        return _connect()
    finally:
        os.chdir(previous_folder)


def _connect() -> socket.socket | None:
    """Return a connection to the current folder's keeper, or None if none is running."""
    connection = socket.socket(socket.AF_UNIX)
    if connection.connect_ex(_SOCKET) == 0:
        return connection
    connection.close()
    return None


def _read_state(place: str = ".") -> dict[str, Any]:
    with suppress(OSError, ValueError):
        return dict(json.loads(Path(place, _STATE).read_bytes()))
    return {}


def _store_state(state: dict[str, Any]) -> None:
    """Write in place, which also works on a full disk."""
    with open(os.open(_STATE, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(json.dumps(state).ljust(_STATE_BYTES))


# --- the keeper -------------------------------------------------------------------------------------------


def _start_keeper(request: dict[str, Any]) -> tuple[socket.socket | None, int]:
    """Fork a keeper. Return the connection to it, and the size of the earlier starts' output."""
    end_previous(".")
    if _read_state().get("launch") != request["launch"]:
        Path(_LOG).write_bytes(b"")
        Path(_SHOWN).unlink(missing_ok=True)
    _store_state({"launch": request["launch"]})
    old_bytes = os.path.getsize(_LOG)
    Path(_SOCKET).unlink(missing_ok=True)
    marks.clear(".")
    late_url.clear(".")
    marks.add(".", marks.RUNNING)
    relays = Relays()
    with relays.requests, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(_SOCKET)
        listener.listen()
        if os.fork() == 0:
            try:
                os.setsid()
                for descriptor in range(3):
                    os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
                _keep(request, listener, relays)
            finally:
                os._exit(0)
        return _connect(), old_bytes


class _LogWriter:
    """Appends the command's output to the log, without the launch's secrets."""

    def __init__(self, request: dict[str, Any]) -> None:
        self._secrets = re.compile(os.fsencode(request["secrets"]))
        self._log = os.open(_LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._separator = log_only.Separator() if log_only.VARIABLE in request["variables"] else None

    def write(self, data: bytes) -> None:
        data = self._secrets.sub(b"***", data)
        if self._separator is not None:
            data, shown = self._separator.separate(data)
            # This file is written first, so that a follower finds it complete for whatever it has read in the log.
            with suppress(OSError), open(os.open(_SHOWN, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.seek(os.fstat(self._log).st_size)
                file.write(shown)
        os.write(self._log, data)


def _start_command(request: dict[str, Any], output: int) -> subprocess.Popen[bytes]:
    """Start the command such that, on Linux, it dies with the keeper."""
    prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else lambda *_: 0

    def prepare() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL))
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # An SSH server that a shell has started may ignore it.

    return subprocess.Popen(
        ["sh", "-c", request["script"]],
        env=os.environ | request["variables"],
        stdout=output,
        stderr=output,
        preexec_fn=prepare,
    )


def _keep(request: dict[str, Any], listener: socket.socket, relays: Relays) -> None:
    """Run the command to its end, and store its exit for the followers."""
    listener.settimeout(SILENT_S)
    followers = [listener.accept()[0]]
    log = _LogWriter(request)
    output, write_end = os.pipe()
    child = _start_command(request, write_end)
    kill_at = math.inf
    give_up_at = time.monotonic() + request["away_s"]
    while True:
        status = child.poll()
        sources: list[Any] = [output, listener, relays.requests, *followers]
        readable, _, _ = select.select(sources, [], [], _POLL_INTERVAL_S if status is None else 0)
        if output in readable:
            with suppress(OSError):  # A full disk must not end the training.
                log.write(os.read(output, 1 << 20))
        elif status is not None:
            break
        if listener in readable:
            followers.append(listener.accept()[0])
        signs = _read_followers(followers, readable)
        if relays.requests in readable:
            relays.answer()
        if not followers:
            relays.close_tunnels()
        if INDEPENDENT in signs:
            give_up_at = math.inf
        elif ALIVE in signs:
            give_up_at = time.monotonic() + request["away_s"]
        if time.monotonic() > give_up_at:
            signs += STOP
        grace_s = _grace_s(signs, request)
        if grace_s is not None and status is None:
            if kill_at == math.inf:
                child.send_signal(signal.SIGINT if INTERRUPT in signs else signal.SIGTERM)
            kill_at = min(kill_at, time.monotonic() + grace_s)
        if time.monotonic() > kill_at:
            child.kill()
    marks.remove(".", marks.RUNNING)
    end = {
        "status": status,
        "was_stopped": kill_at < math.inf,
        "is_full": shutil.disk_usage(".").free < MIN_FREE_BYTES,
        "marks": sorted(marks.read(".")),
    }
    _store_state({"launch": request["launch"], "end": end})


def _grace_s(signs: bytes, request: dict[str, Any]) -> float | None:
    """Return the time that the command gets to end, or None if it goes on."""
    times_s = {KILL: 0.0, GONE: request["orphan_s"], STOP: request["stop_s"], INTERRUPT: INTERRUPTED_S}
    return min((seconds for sign, seconds in times_s.items() if sign in signs), default=None)


def _read_followers(followers: list[socket.socket], readable: list[Any]) -> bytes:
    """Remove the followers that have ended, and return what the others have sent."""
    signs = b""
    for follower in list(followers):
        if follower not in readable:
            continue
        data = b""
        with suppress(ConnectionError):
            data = follower.recv(4096)
        signs += data
        if not data:
            followers.remove(follower)
    return signs


# --- the follower -----------------------------------------------------------------------------------------


def _report(**fields: Any) -> None:
    with suppress(BrokenPipeError):  # The input may still have the last sign of a killed launcher.
        sys.stdout.write(f"\n{json.dumps(fields)}\n")
        sys.stdout.flush()


def _report_output(data: bytes, start: int, *, is_old: bool) -> None:
    """Send a piece of the log, which begins at the offset `start`."""
    fields = {"output": data.decode("latin-1"), "offset": start + len(data), "is_old": is_old}
    with suppress(FileNotFoundError), open(_SHOWN, "rb") as file:
        file.seek(start)
        shown = file.read(len(data))
        shown += data[len(shown) :]  # On a full disk, the file may be shorter than the log.
        fields["shown"] = shown.replace(log_only.BLANK, b"").decode("latin-1")
    _report(**fields)


def _report_end() -> None:
    """A keeper that was killed has stored nothing, and its command has died with it."""
    end = _read_state().get("end", {"status": -signal.SIGKILL})
    notes = marks.read_notes(".")
    if notes:
        end["notes"] = notes
    _report(end=end)


def _follow(offset: int, keeper: socket.socket | None, old_bytes: int = 0) -> None:
    """Report the log from `offset` on, and then the command's exit. Its first `old_bytes` are of earlier starts."""
    with open(_LOG, "rb") as log:
        if offset <= os.path.getsize(_LOG):
            log.seek(offset)
        _report(is_running=keeper is not None)
        signal.alarm(SILENT_S)  # It also ends a write that a dead connection blocks.
        while True:
            start = log.tell()
            is_old = start < old_bytes
            data = log.read(min(old_bytes - start, _READ_BYTES) if is_old else _READ_BYTES)
            if data:
                _report_output(data, start, is_old=is_old)
            elif keeper is None:
                _report_end()
                return
            sources: list[Any] = [_STDIN] if keeper is None else [_STDIN, keeper]
            readable, _, _ = select.select(sources, [], [], 0 if data else _POLL_INTERVAL_S)
            if _STDIN in readable:
                signs = os.read(_STDIN, 4096)
                if not signs:
                    return
                signal.alarm(SILENT_S)
                if keeper is not None:
                    with suppress(ConnectionError):
                        keeper.sendall(signs)
            if keeper in readable:  # The keeper sends nothing, so it has exited.
                keeper = None


def main() -> None:
    """Serve one request. Without a `script`, follow the command that this launch has started before, if any."""
    with open(_STDIN, "rb", buffering=0, closefd=False) as unbuffered:
        request = json.loads(unbuffered.readline())
    os.makedirs(request["place"], exist_ok=True)
    os.chdir(request["place"])
    if "script" in request:
        keeper, old_bytes = _start_keeper(request)
        _follow(request["offset"], keeper, old_bytes)
    elif _read_state().get("launch") == request["launch"]:
        _follow(request["offset"], _connect())
    else:
        _report(end={"status": None})


if __name__ == "__main__":
    main()
