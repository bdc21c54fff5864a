"""Brings one worker's finished files home while its script runs, to where the script would write them alone.

The user can then watch samples and curves, and has a checkpoint even if all machines vanish. The updates may share
the link, so the mirror uses it for `LINK_SHARE` of the time, in short turns. Its failures never end a job, because
`retrieval.py` fetches whatever is missing at the end.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.launch.hook import marks
from anabranch.launch.hook.machine_paths import is_weights
from anabranch.launch.ssh.background_transfers import TransferPacer
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.machines.subprocesses import read_report, write
from anabranch.launch.ssh.outputs import collection, mirror_order, results
from anabranch.launch.ssh.outputs.mirror_order import WrittenFile
from anabranch.launch.ssh.outputs.room import NoRoomHere
from anabranch.launch.ssh.phrases import printable
from anabranch.launch.ssh.remote import finished_files
from anabranch.launch.ssh.remote.store import digest_of
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.protocol.host import ScriptFile

LINK_SHARE = 0.25
MIN_INTERVAL_S = 2.0  # between two surveys of the worker's files
MAX_INTERVAL_S = 10.0
INTERVAL_PER_FILE_S = 1e-4  # is added, because a survey looks at every file of the data too
SPARE_BYTES = 200e6  # of this machine's disk

_ARRIVING = "mirror"  # in the launch's folder
_MAX_TURN_BYTES = 1 << 24

#: Returns so many further bytes of a group.
_Read = Callable[[int], Awaitable[bytes]]


class Mirror:
    """The controller runs `run` in a task until the workers have ended, and then calls `remove_deleted`."""

    def __init__(self, launch: LaunchContext) -> None:
        self.worker: RemoteWorker | None = None  # whose files are mirrored
        self._launch = launch
        self._files: dict[str, WrittenFile] = {}  # by its latest survey
        self._surveyed_at = 0.0
        self._arrived: set[str] = set()  # those of them that are here
        self._origins: dict[str, tuple[RemoteWorker, int]] = {}  # of each mirrored file, with its folder's number
        self._held_back: set[str] = set()  # The user has changed these here.
        self._equal: dict[str, list[int]] = {}  # the versions whose content was here already
        self._pacer = TransferPacer(LINK_SHARE, _MAX_TURN_BYTES, launch.merge_waits)
        self._shown_messages: set[str] = set()

    async def run(self, current_workers: Callable[[], list[RemoteWorker]]) -> None:
        """Run until cancelled."""
        began = time.monotonic()
        while True:
            await asyncio.sleep(min(max(MIN_INTERVAL_S, (time.monotonic() - began) / 100), MAX_INTERVAL_S))
            if self._choose(current_workers()) is not None:
                await asyncio.sleep(INTERVAL_PER_FILE_S * len(self._launch.project.files))
            worker = self._choose(current_workers())
            if worker is None:
                continue
            try:
                await self._survey(worker)
                await self._update(worker)
            except (ConnectionLost, asyncio.IncompleteReadError):
                pass  # The worker notices that too.
            except (MachineFailed, OSError) as error:
                self._notify_once("failed", f"the script's files cannot be fetched during the job: {error}")
            finally:
                self._launch.folder.remove(_ARRIVING)

    def checkpoints(self) -> list[ScriptFile]:
        """Describe the script's saved models for the status page."""
        since_s = time.monotonic() - self._surveyed_at
        return [
            ScriptFile(
                name=printable(name),
                size_bytes=file.size,
                age_s=file.age_s + since_s,
                has_arrived=name in self._arrived,
            )
            for name, file in self._files.items()
            if is_weights(name) and not file.is_early
        ]

    def _choose(self, workers: list[RemoteWorker]) -> RemoteWorker | None:
        """Stay with one worker, because a tool may name its files after the time or the machine."""
        able = []
        for worker in workers:
            is_training = worker.state == WorkerState.RUNNING and worker.machine.shell.is_connected
            has_true_files = {marks.MISSED_PAUSES, marks.NOT_THE_WRITER}.isdisjoint(worker.inputs.marks)
            if is_training and worker.inputs.has_joined and has_true_files:
                able.append(worker)
        able = [one for one in able if marks.DECIDES in one.inputs.marks or not _has_a_lead(one)]
        if not able or self._launch.plan.missing_inputs:
            return None
        if self.worker not in able:
            self.worker = min(able, key=lambda worker: worker.restarts)
        return self.worker

    async def _survey(self, worker: RemoteWorker) -> None:
        place = worker.machine.worker_path(worker.name)
        answer = await worker.machine.call_remote("survey", finished_files.__name__, place=place)
        files = {name: WrittenFile(**fields) for name, fields in answer.items()}
        written = {name: (file.size, file.is_early) for name, file in files.items()}
        names, _ = await asyncio.to_thread(results.select, written, self._launch.folder.root, self._launch.project)
        self._files = {name: files[name] for name in names}
        self._surveyed_at = time.monotonic()

    def _note_arrivals(self) -> None:
        versions = {name: [file.size, file.mtime_ns] for name, file in self._files.items()}
        self._arrived = collection.mirrored(self._launch.folder, versions)
        self._arrived |= {name for name, version in self._equal.items() if versions.get(name) == version}

    async def _update(self, worker: RemoteWorker) -> None:
        self._note_arrivals()
        for group in mirror_order.next_groups(self._files, self._files.keys() - self._arrived - self._held_back):
            await self._fetch(worker, group)
            self._note_arrivals()
        delivered = self._launch.folder.delivered()
        deleted_ns = {name: delivered[name][1] for name in self._deleted(worker, self._files) if name in delivered}
        self._remove(mirror_order.superseded(deleted_ns, self._files, self._arrived))

    def remove_deleted(self, worker: RemoteWorker, present: Collection[str]) -> None:
        """Delete the mirrored files that their script has deleted since, as to keep only a few checkpoints."""
        self._remove(self._deleted(worker, present))

    def _deleted(self, worker: RemoteWorker, present: Collection[str]) -> list[str]:
        origin = (worker, worker.folder_number)
        return [name for name in self._origins.keys() - present if self._origins[name] == origin]

    def _remove(self, names: list[str]) -> None:
        launch = self._launch
        for name in launch.folder.untouched(names).difference(launch.project.files):
            del self._origins[name]
            results.remove(launch.folder.root, name, launch.project)

    async def _fetch(self, worker: RemoteWorker, group: list[str]) -> None:
        launch_folder = self._launch.folder
        arriving = launch_folder.path / _ARRIVING
        needed = sum(self._files[name].size for name in group) + SPARE_BYTES
        if needed > shutil.disk_usage(launch_folder.path).free:
            raise NoRoomHere(needed, shutil.disk_usage(launch_folder.path).free)
        known = await asyncio.to_thread(self._beginnings, group)
        async with _opened_group(worker, known) as (report, read):
            if report.get("lacks_room"):
                raise MachineFailed(f"{worker.machine.name} has no room for a copy of {group[0]}")
            files = report["files"]
            if [file[0] for file in files] != group:  # The script is writing them again.
                return
            data = self._paced(read, sum(size - offset for _, size, _, _, offset in files))
            await _unpack(data, files, lambda name: arriving / self._launch.project.nested(name))
        if self._launch.plan.missing_inputs:
            return
        continued = [name for name, _, _, _, offset in files if offset]
        delivery = collection.deliver_early(self._launch, group, continued, arriving)
        self._held_back.update(delivery.held_back)
        self._equal |= {file[0]: file[1:3] for file in files if file[0] in delivery.unchanged}
        new = set(delivery.moved) - set(delivery.unchanged) - set(delivery.replaced)
        self._origins |= dict.fromkeys(new, (worker, worker.folder_number))
        self._notify_once(
            "began", f"the files that the script writes on {worker.name} arrive here as they are finished"
        )
        if delivery.replaced:
            self._notify_once("replaced", f"the earlier files that they replace go to {launch_folder}/replaced")

    def _beginnings(self, group: list[str]) -> dict[str, tuple[int, str]]:
        """Return the length and digest of what is here of each log."""
        known = dict.fromkeys(group, (0, ""))
        for name in self._launch.folder.untouched(filter(finished_files.is_growing, group)):
            path = self._launch.folder.root / name
            known[name] = (path.stat().st_size, digest_of(path, path.stat().st_size))
        return known

    def _paced(self, read: _Read, size: int) -> _Read:
        """Return a function that gives up to so many bytes, and leaves the link free between its turns."""
        rest = memoryview(b"")

        async def take(count: int) -> bytes:
            nonlocal rest, size
            if not rest:
                async with self._pacer.turn(size) as turn_bytes:
                    rest = memoryview(await read(turn_bytes))
                size -= len(rest)
            taken = rest[:count]
            rest = rest[count:]
            return bytes(taken)

        return take

    def _notify_once(self, kind: str, text: str) -> None:
        if kind not in self._shown_messages:
            self._shown_messages.add(kind)
            self._launch.screen.notify(text)


def _has_a_lead(worker: RemoteWorker) -> bool:
    """In an unchanged loop, only the lead worker's files count."""
    return marks.OWN_CHECKPOINTS in worker.inputs.marks


@asynccontextmanager
async def _opened_group(
    worker: RemoteWorker, known: Mapping[str, tuple[int, str]]
) -> AsyncIterator[tuple[dict[str, Any], _Read]]:
    """Yield the answer of `finished_files.pack`, and a function that reads its copy."""
    machine = worker.machine
    async with machine.shell.start(f"{machine.installation.command(finished_files.__name__)} send") as process:

        async def read(count: int) -> bytes:
            assert process.stdout is not None
            write(process, b"%d\n" % count)
            return await process.stdout.readexactly(count)

        write(process, json.dumps({"place": machine.worker_path(worker.name), "known": known}).encode() + b"\n")
        yield await read_report(process, "files"), read


async def _unpack(read: _Read, files: list[list[Any]], path_of: Callable[[str], Path]) -> None:
    for name, size, mtime_ns, mode, offset in files:
        path = path_of(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            while file.tell() < size - offset:
                file.write(await read(size - offset - file.tell()))
            file.flush()
            await asyncio.to_thread(os.fsync, file.fileno())
        with suppress(PermissionError):  # Some file systems have no modes.
            path.chmod(mode & 0o755 | 0o600)
        os.utime(path, ns=(mtime_ns, mtime_ns))
