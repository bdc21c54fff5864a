"""Runs one command apart from the SSH session, and reports its output and exit status to the launcher.

The session's process is the *follower*. It reads the log, and passes the launcher's signs of life to the *keeper*,
the command's parent, through a socket in the worker's folder. Unless the launch is detached, the keeper ends the
command as soon as it has no follower. A follower ends when its input does, or has been silent for `SILENT_S`.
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
from contextlib import chdir, suppress
from pathlib import Path
from typing import Any

from anabranch.launch.hook import marks

ALIVE = b"."
STOP = b"s"
SILENT_S = 60
ORPHAN_S = 10.0  # from SIGTERM to SIGKILL when the launcher is gone, and probably the host with it
FULL_BYTES = 1 << 20

_SOCKET = "keeper.sock"
_LOG = "output.log"
_STATE = "state.json"
_STATE_BYTES = 512
_READ_BYTES = 1 << 16
_LOOK_S = 0.05
_PR_SET_PDEATHSIG = 1


def _connect() -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX)
    if connection.connect_ex(_SOCKET) == 0:
        return connection
    connection.close()
    return None


def end_previous(place: str) -> None:
    """Stop the command that runs in this folder, if there is one, and wait for its end."""
    with chdir(place):  # A socket's path must be short.
        connection = _connect()
    if connection is not None:
        with connection, suppress(ConnectionError):
            connection.sendall(STOP)
            connection.recv(1)


def _state() -> dict[str, Any]:
    with suppress(OSError, ValueError):
        return dict(json.loads(Path(_STATE).read_bytes()))
    return {}


def _store(state: dict[str, Any]) -> None:
    """Write in place, which also works on a full disk."""
    with open(os.open(_STATE, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(json.dumps(state).ljust(_STATE_BYTES))


def _start(request: dict[str, Any]) -> tuple[socket.socket | None, int]:
    """Return the connection to the new keeper, and the size of the earlier starts' output."""
    end_previous(".")
    if _state().get("launch") != request["launch"]:
        Path(_LOG).write_bytes(b"")
    _store({"launch": request["launch"]})
    earlier = os.path.getsize(_LOG)
    Path(_SOCKET).unlink(missing_ok=True)
    marks.clear(".")
    marks.add(".", marks.RUNNING)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(_SOCKET)
        listener.listen()
        if not os.fork():
            try:
                os.setsid()
                for descriptor in range(3):
                    os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
                _keep(request, listener)
            finally:
                os._exit(0)
        return _connect(), earlier


def _keep(request: dict[str, Any], listener: socket.socket) -> None:
    listener.settimeout(SILENT_S)
    followers = [listener.accept()[0]]
    kill_at = math.inf
    secrets = re.compile(os.fsencode(request["secrets"]))
    log = os.open(_LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    output, its_end = os.pipe()
    prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else lambda *_: 0
    child = subprocess.Popen(
        ["sh", "-c", request["script"]], env=os.environ | request["variables"], stdout=its_end, stderr=its_end,
        preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL)),
    )  # fmt: skip
    while True:
        status = child.poll()
        sources: list[Any] = [output, listener, *followers]
        ready = select.select(sources, [], [], _LOOK_S if status is None else 0)[0]
        if followers or request["is_detached"]:
            grace_s = None
        else:
            grace_s = request["orphan_s"]
        if output in ready:
            with suppress(OSError):  # A full disk must not end the training.
                os.write(log, secrets.sub(b"***", os.read(output, 1 << 20)))
        elif status is not None:
            break
        if listener in ready:
            followers.append(listener.accept()[0])
        for follower in (one for one in list(followers) if one in ready):
            heard = _hear(follower)
            if STOP in heard:
                grace_s = request["stop_s"]
            elif not heard:
                followers.remove(follower)
        if grace_s is not None and status is None:
            if kill_at == math.inf:
                child.terminate()
            kill_at = min(kill_at, time.monotonic() + grace_s)
        if time.monotonic() > kill_at:
            child.kill()
    marks.remove(".", marks.RUNNING)
    end = {"status": status, "was_stopped": kill_at < math.inf, "is_full": shutil.disk_usage(".").free < FULL_BYTES}
    _store({"launch": request["launch"], "end": end | {"marks": sorted(marks.read("."))}})


def _hear(connection: socket.socket) -> bytes:
    with suppress(ConnectionError):
        return connection.recv(4096)
    return b""


def _tell(**news: Any) -> None:
    sys.stdout.write(f"\n{json.dumps(news)}\n")
    sys.stdout.flush()


def _follow(offset: int, keeper: socket.socket | None, earlier: int = 0) -> None:
    with open(_LOG, "rb") as log:
        log.seek(offset if offset <= os.path.getsize(_LOG) else 0)
        _tell(is_running=keeper is not None)
        signal.alarm(SILENT_S)  # It also ends a write that a dead connection blocks.
        while True:
            text = log.read(min(left, _READ_BYTES) if (left := earlier - log.tell()) > 0 else _READ_BYTES)
            if text:
                _tell(output=text.decode("latin-1"), offset=log.tell(), is_old=left > 0)
            elif keeper is None:
                return _tell(end=_state().get("end", {"status": -signal.SIGKILL}))
            sources: list[Any] = [0, *filter(None, [keeper])]
            ready = select.select(sources, [], [], 0 if text else _LOOK_S)[0]
            if 0 in ready:
                heard = os.read(0, 4096)
                if not heard:
                    return None
                signal.alarm(SILENT_S)
                if keeper is not None:
                    with suppress(ConnectionError):
                        keeper.sendall(heard)
            if keeper in ready:
                keeper = None


def main() -> None:
    """A request without a `script` follows the command that this launch has started before, if there is one."""
    with open(0, "rb", buffering=0, closefd=False) as unbuffered:
        request = json.loads(unbuffered.readline())
    os.makedirs(request["place"], exist_ok=True)
    os.chdir(request["place"])
    if "script" in request:
        _follow(request["offset"], *_start(request))
    elif _state().get("launch") == request["launch"]:
        _follow(request["offset"], _connect())
    else:
        _tell(end={"status": None})


if __name__ == "__main__":
    main()
