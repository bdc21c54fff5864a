"""The two ways into a machine's store: from this machine over SSH, and from another machine of the launch."""

from __future__ import annotations

import asyncio
import json
import os
from asyncio.subprocess import Process
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from shlex import quote
from typing import Any

from anabranch._util.loops import run_beside
from anabranch.errors import MachineFailed
from anabranch.hook.file_stamps import is_unchanged, stamp
from anabranch.launch.ssh.connection.subprocesses import parse_report, read_report, write
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host import routes
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import peers, store
from anabranch.launch.ssh.remote.store import PIECE_BYTES, Header

#: By name, a file of the machine with which the wanted one may begin: its path, that length and its digest.
Bases = Mapping[str, tuple[str, int, str]]
#: Gets the bytes of the current transfer that have arrived.
OnProgress = Callable[[int], None]


def stream_of(launch: LaunchContext, names: Iterable[str], bases: Bases) -> Iterator[bytes]:
    """Yield the stream for `remote/store.py`, in pieces of about one size."""
    piece = bytearray()
    for name in names:
        try:
            for data in _file_in_stream(launch, name, bases):
                piece += data
                if len(piece) >= PIECE_BYTES:
                    yield bytes(piece)
                    piece.clear()
        except FileNotFoundError, EOFError:
            raise _changed(name) from None
        except OSError as error:
            raise MachineFailed(f"{name} cannot be read on this machine ({error.strerror})") from None
    yield bytes(piece)


def _file_in_stream(launch: LaunchContext, name: str, bases: Bases) -> Iterator[bytes]:
    """Yield one file's header and content, without the beginning that the machine already has."""
    sent = launch.project.files[name]
    source = _source_of(launch, name)
    basis, offset, digest = bases.get(name, ("", 0, ""))
    if basis and (not digest or store.digest_of(source, offset) != digest):
        basis = ""
        offset = 0
    with open(source, "rb", buffering=0) as file:
        status = os.fstat(file.fileno())
        key = store.key_of(str(launch.folder.root), name, sent)
        yield Header(key, sent[0], sent[1], status.st_mode, offset, basis).encode()
        file.seek(offset)
        for data in store.pieces(file, sent[0] - offset):
            if not is_unchanged(os.fstat(file.fileno()), [sent[0], status.st_mtime_ns]):
                raise _changed(name)
            yield data


def _source_of(launch: LaunchContext, name: str) -> str:
    """Return the file as it was when the launch began. A mirrored result may since have taken its place."""
    project = launch.project
    if name in project.copied:
        return str(launch.folder.code_copy / project.nested(name))
    path = os.path.join(launch.folder.root, name)
    if stamp(os.stat(path)) == project.files[name]:
        return path
    earlier = launch.folder.path / "replaced" / project.nested(name)
    if not is_unchanged(earlier.stat(), project.files[name]):
        raise _changed(name)
    return str(earlier)


def _changed(name: str) -> MachineFailed:
    return MachineFailed(f"{name} changed after the launch began, so it would train on other data")


async def upload(machine: Machine, stream: Iterator[bytes], on_progress: OnProgress) -> None:
    """Return once the machine has stored all files of the stream."""

    async def feed(process: Process) -> None:
        assert process.stdin is not None
        with suppress(ConnectionError):  # The process has ended, and its status says why.
            while piece := await asyncio.to_thread(next, stream, b""):
                write(process, piece)
                await process.stdin.drain()
        process.stdin.close()

    async with machine.shell.start(
        f"{machine.installation.command(store.__name__)} {quote(machine.store)}"
    ) as process:
        await run_beside(_follow(machine, process, on_progress), feed(process), f"upload to {machine.name}")


@asynccontextmanager
async def serving(machine: Machine, place: str) -> AsyncIterator[dict[str, Any]]:
    """Let a machine serve a worker's files during the block. Yields the server with the `hosts` that it may have."""
    async with machine.shell.start(f"{machine.installation.command(peers.__name__)} serve") as process:
        write(process, json.dumps({"store": machine.store, "place": place}).encode() + b"\n")
        server = await read_report(process, "port")
        # Two logins on one machine know each other by its loopback address.
        yield server | {"hosts": await routes.addresses_of(machine) or machine.info.addresses}


async def pull(
    machine: Machine, server: Mapping[str, Any], keys: Sequence[str], on_progress: OnProgress
) -> list[str]:
    """Let a machine fetch entries from another's `server`, and return the keys that have not arrived."""
    async with machine.shell.start(f"{machine.installation.command(peers.__name__)} pull") as process:
        write(process, json.dumps({"store": machine.store, "server": server, "keys": keys}).encode() + b"\n")
        return await _follow(machine, process, on_progress)


async def _follow(machine: Machine, process: Process, on_progress: OnProgress) -> list[str]:
    assert process.stdout is not None
    async for line in process.stdout:
        report = parse_report(line)
        if "lacking" in report:
            return list(report["lacking"])
        if "bytes" in report:
            on_progress(report["bytes"])
    raise await machine.shell.failure_of(process)
