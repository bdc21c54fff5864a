"""Keeps a copy of a remote host's latest checkpoint on the launching machine, in the launch's folder `host/`.

`copy` is a link to a complete folder, and one rename replaces it. During a job, a copy uses the link for half of
its time, and is followed by a pause at least as long. Files that the previous copy has are not sent again.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import time
import zlib
from asyncio.subprocess import Process
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path

from anabranch._util.values import size_text
from anabranch.checkpoints.location import MANIFEST
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.ssh.background_transfers import MergeWaits, TransferPacer
from anabranch.launch.ssh.connection.subprocesses import read_report, write
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import host_files
from anabranch.launch.ssh.room import NoRoomHere

LINK_SHARE = 0.5
SPARE_BYTES = 200e6  # of this machine's disk, which a copy leaves free
_COPY = "copy"


class HostCopy:
    """The launching machine's copy of a remote host's latest checkpoint.

    `HostBackup` calls `update` repeatedly, and `restore` or `upload` if the host must move. `Retrieval` calls
    `finish` when the launch has ended without results that replace the host's model.
    """

    def __init__(self, folder: Path, merge_waits: MergeWaits | None = None) -> None:
        self._folder = folder
        self._merge_waits = merge_waits or MergeWaits()
        self._link = folder / _COPY

    async def update(self, machine: Machine, run: str, is_wanted: Callable[[], bool]) -> None:
        """Copy what is needed of the run directory `run`. If this fails or is given up, the previous copy stays."""
        await self._copy(machine, {"run": run}, is_wanted)

    async def finish(self, machine: Machine, host_folder: str, launch: str) -> bool:
        """End a launch's host, and copy its checkpoints at full speed. Return whether they have its last model."""
        request = {"run": f"{host_folder}/{host_files.run_name(launch)}", "ended_launch": launch}
        try:
            return await self._copy(machine, request, None)
        except asyncio.IncompleteReadError, zlib.error:
            raise ConnectionLost("the connection has ended") from None

    async def _copy(self, machine: Machine, request: dict[str, str], is_wanted: Callable[[], bool] | None) -> bool:
        """Without `is_wanted`, no job needs the link, and the user waits for the copy."""
        self._folder.mkdir(exist_ok=True)
        new = self._folder / f"{_COPY}-{secrets.token_hex(4)}"
        try:
            async with machine.shell.start(f"{machine.installation.command(host_files.__name__)} send") as process:
                write(process, json.dumps(request).encode() + b"\n")
                report = await read_report(process, "files")
                files = report["files"]
                if not any(name.endswith(MANIFEST) for name, _, _ in files):
                    return bool(report["is_newest"])
                needed = sum(size for name, size, time_ns in files if not self._has(name, size, time_ns))
                self._check_room(needed)
                if is_wanted is None:
                    machine.notify(f"fetching the host's checkpoint ({size_text(needed)})")
                for number, (name, size, time_ns) in enumerate(files):
                    target = _within(new, name)
                    if self._has(name, size, time_ns):
                        await asyncio.to_thread(_duplicate, self._link / name, target)
                    elif await self._receive(process, number, size, target, is_wanted):
                        os.utime(target, ns=(time_ns, time_ns))
                    else:
                        return False
            self._publish(new)
            return bool(report["is_newest"])
        finally:
            self._delete_unused_copies()

    async def _receive(
        self, process: Process, number: int, size: int, target: Path, is_wanted: Callable[[], bool] | None
    ) -> bool:
        """Return False if the file is no longer wanted."""
        # A file of zeros shrinks to nothing, so its pace says nothing about the next file's.
        pacer = TransferPacer(LINK_SHARE, host_files.PIECE_BYTES, self._merge_waits)
        offset = 0
        with target.open("wb") as file:
            while offset < size:
                if is_wanted is not None and not is_wanted():
                    return False
                most = min(host_files.PIECE_BYTES, size - offset)
                async with nullcontext(most) if is_wanted is None else pacer.turn(most) as count:
                    data = await _read_piece(process, number, offset, count)
                if len(data) != count:
                    raise MachineFailed(f"{target.name} has changed on the host")
                if data.count(0) < count:  # Zeros stay a hole, as on the host.
                    file.seek(offset)
                    file.write(data)
                offset += count
            file.truncate(size)
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())
        return True

    def restore(self, run: Path) -> bool:
        """Make the copy the run directory `run`, and return whether there is one. This can be repeated."""
        shutil.rmtree(run, ignore_errors=True)
        if not self._link.exists():
            return False
        shutil.copytree(self._link, run, copy_function=_duplicate)
        return True

    async def upload(self, machine: Machine, run: str) -> None:
        """Send the copy to a machine, where it becomes the run directory `run`."""
        paths = sorted(path for path in self._link.rglob("*") if path.is_file())
        files = [[str(path.relative_to(self._link)), path.stat().st_size, path.stat().st_mtime_ns] for path in paths]
        size = size_text(sum(path.stat().st_size for path in paths))
        with machine.activity.doing("sending", f"the host's checkpoint ({size})"):
            async with machine.shell.start(f"{machine.installation.command(host_files.__name__)} receive") as process:
                write(process, json.dumps({"run": run, "files": files}).encode() + b"\n")
                with suppress(ConnectionError):  # The process has ended, and its status says why.
                    for path in paths:
                        await _write_pieces(process, path)
                failure = await machine.shell.failure_of(process)
                if process.returncode:
                    raise failure

    def age_s(self) -> float | None:
        """Return the time since the last copy, or None if there is none."""
        if not self._link.exists():
            return None
        return time.time() - self._link.lstat().st_mtime

    def newest_weights(self) -> Path | None:
        """Return the file with the current job's latest copied weights, if there is one."""
        return max(self._link.glob("checkpoints/*/theta.safetensors"), default=None)

    def remove(self) -> None:
        self._link.unlink(missing_ok=True)
        self._delete_unused_copies()

    def _has(self, name: str, size: int, time_ns: int) -> bool:
        """Whether the previous copy has this file. Its size and time tell, since the host never changes a file in
        place.
        """
        try:
            status = (self._link / name).stat()
        except FileNotFoundError:
            return False
        return (status.st_size, status.st_mtime_ns) == (size, time_ns)

    def _check_room(self, needed: int) -> None:
        free = shutil.disk_usage(self._folder).free
        if needed + SPARE_BYTES > free:
            raise NoRoomHere(needed + SPARE_BYTES, free)

    def _publish(self, new: Path) -> None:
        link = new.with_suffix(".link")
        link.symlink_to(new.name)
        link.replace(self._link)

    def _delete_unused_copies(self) -> None:
        current = self._link.resolve().name
        for folder in self._folder.glob(f"{_COPY}-*"):
            if folder.name != current:
                shutil.rmtree(folder, ignore_errors=True)


def _within(folder: Path, name: str) -> Path:
    """Return the path for a file, and create its folder. The name comes from another machine."""
    if os.path.isabs(name) or ".." in name.split("/"):
        raise MachineFailed(f"{name!r} is not a file of the host")
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    return folder / name


def _duplicate(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        shutil.copy2(source, target)


async def _write_pieces(process: Process, path: Path) -> None:
    assert process.stdin is not None
    with await asyncio.to_thread(path.open, "rb") as file:
        while data := await asyncio.to_thread(file.read, host_files.PIECE_BYTES):
            write(process, host_files.packed(data))
            await process.stdin.drain()


async def _read_piece(process: Process, number: int, offset: int, count: int) -> bytes:
    assert process.stdout is not None
    write(process, f"{number} {offset} {count}\n".encode())
    length = int.from_bytes(await process.stdout.readexactly(host_files.LENGTH_BYTES), "big")
    return zlib.decompress(await process.stdout.readexactly(length))
