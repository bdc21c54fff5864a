"""Serves a host's move: sends or receives the files with which another machine can continue its jobs.

All files are opened before the first is sent, so the host may prune its checkpoints meanwhile. The launcher asks for
each piece, and so sets the pace.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import zlib
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from anabranch.launch.ssh.remote.keeper import end_previous, last_exit

PIECE_BYTES = 1 << 20
SILENT_S = 600  # after which the launcher counts as gone
LENGTH_BYTES = 4  # of the number before each piece


def run_name(launch: str) -> str:
    """Return the name of a launch's run directory within the host's own folder."""
    return f"run-{launch}"


def _read(file: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(file.read_bytes()))
    return {}


def _checkpoints(folder: Path) -> list[Path]:
    """Return the files of the newest checkpoint, and of the best one, which a script may load at its end."""
    complete = sorted(file.parent for file in folder.glob("checkpoints/[0-9]*/manifest.json"))
    ranks = {}
    for checkpoint in complete:
        evaluation = _read(checkpoint / "evaluation.json")
        rank = evaluation.get("score", evaluation.get("heldout_loss"))
        if rank is not None:
            ranks[checkpoint] = rank
    chosen = set(complete[-1:])
    if ranks:
        chosen.add(min(ranks, key=ranks.__getitem__))
    return [file for checkpoint in sorted(chosen) for file in sorted(checkpoint.glob("[!.]*"))]


def needed(run: Path, *, has_ended: bool = False) -> list[Path]:
    """Return the files with which another machine can continue the run's jobs.

    There are none while the current job is ending or giving way to the next, when they may disagree, unless
    the host `has_ended`.
    """
    jobs = sorted(
        (folder for folder in run.glob("jobs/*") if folder.name.isdecimal()), key=lambda folder: int(folder.name)
    )
    if jobs:
        current = _read(jobs[-1] / "summary.json")
    else:
        current = {"state": "training"}
    is_changing = current.get("state") != "training" or current.get("closed") or current.get("awaits_checkpoints")
    if is_changing and not has_ended:
        return []
    files = _checkpoints(run)
    for job in jobs:
        files += [*job.glob("summary.json"), *job.glob("state.msgpack"), *job.glob("averages/*"), *_checkpoints(job)]
    return [*run.glob("salt"), *files]


def send(run: str, ended_launch: str = "") -> None:
    """List the files with their sizes and times. Answer each line `NUMBER OFFSET BYTES` with a compressed piece.

    With the id of an `ended_launch`, first end its host. The list then says whether that has saved its last model.
    """
    has_ended = bool(ended_launch)
    is_newest = False
    if has_ended:
        end_previous(os.path.dirname(run))
        is_newest = last_exit(os.path.dirname(run), ended_launch).get("status") == 0 or not os.path.exists(run)
    with ExitStack() as stack:
        paths = needed(Path(run), has_ended=has_ended)
        try:
            files = [stack.enter_context(path.open("rb")) for path in paths]
        except FileNotFoundError:
            files = []
        if paths != needed(Path(run), has_ended=has_ended):
            files = []
        listed = []
        for file in files:
            status = os.fstat(file.fileno())
            listed.append([os.path.relpath(file.name, run), status.st_size, status.st_mtime_ns])
        report = {"files": listed, "is_newest": is_newest}
        _answer(f"\n{json.dumps(report)}\n".encode())
        for line in sys.stdin:
            number, offset, count = map(int, line.split())
            _answer(packed(os.pread(files[number].fileno(), count, offset)))


def packed(data: bytes) -> bytes:
    """Weights hardly shrink, so only a piece without any is worth the time. Unused momentum is all zeros."""
    piece = zlib.compress(data, 1 if data.count(0) > len(data) // 2 else 0)
    return len(piece).to_bytes(LENGTH_BYTES, "big") + piece


def receive(run: str, files: list[tuple[str, int, int]]) -> None:
    """Create a run directory from the `packed` pieces of the files, each of which has a name, a size and a time."""
    os.umask(0o077)
    for name, size, time_ns in files:
        path = Path(run, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # The session of a lost connection may still have it open.
        with path.open("wb") as file:
            while file.tell() < size:
                signal.alarm(SILENT_S)
                length = int.from_bytes(sys.stdin.buffer.read(LENGTH_BYTES), "big")
                file.write(zlib.decompress(sys.stdin.buffer.read(length)))
        os.utime(path, ns=(time_ns, time_ns))


def _answer(data: bytes) -> None:
    signal.alarm(SILENT_S)
    sys.stdout.buffer.write(data)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    actions: dict[str, Any] = {"send": send, "receive": receive}
    actions[sys.argv[1]](**json.loads(sys.stdin.buffer.readline()))
