"""Brings one worker's finished files home while its script runs, to where the script would write them alone.

The user can then watch samples and curves, and has a checkpoint even if all machines vanish. The updates may share
the link, so the mirror uses it for `LINK_SHARE` of the time, in short turns. Its failures never end a job, because
`retrieval.py` fetches whatever is missing at the end.
"""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from anabranch._util.values import list_some
from anabranch.errors import ConnectionLost, MachineFailed
from anabranch.hook import marks
from anabranch.hook.catch_up_files import EARLIER_SUFFIX
from anabranch.hook.machine_paths import is_weights
from anabranch.launch.ssh.background_transfers import TransferPacer
from anabranch.launch.ssh.connection.subprocesses import read_report, write
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.outputs import arrivals, delivery, mirror_order, results, swap
from anabranch.launch.ssh.outputs.arrivals import FileVersion
from anabranch.launch.ssh.phrases import printable
from anabranch.launch.ssh.remote import finished_files
from anabranch.launch.ssh.room import Staging
from anabranch.launch.ssh.workers.worker import RemoteWorker, WorkerState
from anabranch.queue.protocol.host import ScriptFile

LINK_SHARE = 0.25
MIN_INTERVAL_S = 2.0  # between two surveys of the worker's files
MAX_INTERVAL_S = 10.0
INTERVAL_PER_FILE_S = 1e-4  # is added, because a survey looks at every file of the data too
IDLE_S = 120.0  # A trainer's worker without a step for so long may be a spare, which saves nothing.
STALLED_S = 300.0  # after which the user is told that no checkpoint can come

_ARRIVING = "mirror"  # in the launch's folder
_UNWANTED = ".anabranch"  # takes the bytes of a file that has come with its save, but has no place here
_MAX_TURN_BYTES = 1 << 24

#: Returns so many further bytes of a group.
_Read = Callable[[int], Awaitable[bytes]]


class Mirror:
    """Copies a worker's finished output files to the user's machine in the background, until the workers end."""

    def __init__(self, launch: LaunchContext) -> None:
        self.worker: RemoteWorker | None = None  # whose files are mirrored
        self._launch = launch
        self._files: dict[str, FileVersion] = {}  # by its latest survey
        self._surveyed_at = 0.0
        self._arrived: set[str] = set()  # those of them that are here
        self._deleted: set[str] = set()  # the delivered files that were missing in the survey before
        self._equal: dict[str, FileVersion] = {}  # the versions whose content was here already
        self._held_back: dict[str, FileVersion] = {}  # the versions whose places the user has taken
        self._edited: dict[str, list[int]] = {}
        self._overwritten: set[str] = set()  # These have changed during a transfer, so they need a copy.
        self._pacer = TransferPacer(LINK_SHARE, _MAX_TURN_BYTES, launch.merge_waits)
        self._worked_at = time.monotonic()  # when a checkpoint last came, or none was waiting
        self._problem = ""  # the kind of the one that the user knows of
        self._shown_messages: set[str] = set()

    async def run(self, current_workers: Callable[[], list[RemoteWorker]]) -> None:
        """Fetch new files in rounds, whose interval grows with the job's age, until cancelled."""
        began = time.monotonic()
        while True:
            await asyncio.sleep(min(max(MIN_INTERVAL_S, (time.monotonic() - began) / 100), MAX_INTERVAL_S))
            if _training(current_workers()):
                await asyncio.sleep(INTERVAL_PER_FILE_S * len(self._launch.project.files))
            training = _training(current_workers())
            if not training or self._launch.record.missing_inputs:
                self._worked_at = time.monotonic()
                continue
            try:
                obstacle = await self._take_round(training)
            except ConnectionLost:
                obstacle = "the connection keeps failing"
            except (MachineFailed, OSError) as error:
                self._report("failed", f"the script's files cannot be fetched during the job: {error}")
                continue
            finally:
                Staging(self._launch.folder, _ARRIVING).clear()
            self._note_round(obstacle)

    def _note_round(self, obstacle: str) -> None:
        if not obstacle:
            self._worked_at = time.monotonic()
            self._report("", "the script's files arrive here again")
        elif time.monotonic() - self._worked_at > STALLED_S:
            self._report("stalled", f"no checkpoint has arrived here for {STALLED_S / 60:.0f} minutes: {obstacle}")

    def _report(self, problem: str, text: str) -> None:
        if problem != self._problem:
            self._problem = problem
            self._launch.screen.notify(text)

    def logs(self) -> list[str]:
        """Name the script's logs, which grow here as they do on the machine."""
        return [name for name, version in self._files.items() if version.file.is_log and not version.file.is_false]

    def checkpoints(self) -> list[ScriptFile]:
        """Describe the script's saved models for the status page."""
        since_s = time.monotonic() - self._surveyed_at
        return [
            ScriptFile(
                name=printable(name),
                size_bytes=version.file.size,
                age_s=version.file.age_s + since_s,
                has_arrived=name in self._arrived,
            )
            for name, version in self._files.items()
            if is_weights(name) and not (version.file.is_early or version.file.is_false)
        ]

    async def _take_round(self, training: list[RemoteWorker]) -> str:
        """Return what keeps the script's checkpoints from arriving, or ""."""
        able = _candidates(training, self.worker)
        if not able:
            return "the worker whose files count is catching up, or cannot be reached"
        swap.finish(self._launch.folder)
        await arrivals.accept_new_metadata(self._launch.folder, self._edited)
        worker = await self._survey(able)
        absent = self._absent()
        files = {name: version.file for name, version in self._files.items()}
        waiting = {name for name in absent if is_weights(name) and not files[name].is_open}
        obstacle = (
            f"the script keeps writing {list_some(sorted(waiting), 3)} or the files beside it" if waiting else ""
        )
        for group in mirror_order.next_groups(files, absent):
            if await self._fetch(worker, group) and not waiting.isdisjoint(group):
                obstacle = ""
            self._absent()
        self._follow_deletions()
        return obstacle

    async def _survey(self, able: list[RemoteWorker]) -> RemoteWorker:
        """List the files of the first of these workers, unless only another one trains."""
        surveys = {}
        for worker in able:
            place = worker.machine.worker_path(worker.name)
            answer = await worker.machine.call_remote("survey", finished_files.__name__, place=place)
            surveys[worker] = arrivals.versions_of(worker.name, answer["files"])
            if answer["idle_s"] < IDLE_S / (1 if worker is able[0] else 4) or marks.DECIDES in worker.inputs.marks:
                break
        else:
            worker = able[0]
        self.worker = worker
        self._files = await self._wanted(surveys[worker])
        self._surveyed_at = time.monotonic()
        return worker

    async def _wanted(self, versions: Mapping[str, FileVersion]) -> dict[str, FileVersion]:
        written = {name: (version.file.size, version.file.is_early) for name, version in versions.items()}
        names, _ = await asyncio.to_thread(results.select, written, self._launch.folder.root, self._launch.project)
        return {name: versions[name] for name in names if not name.endswith(EARLIER_SUFFIX)}

    def _absent(self) -> set[str]:
        """Note which files have arrived, and return those that should."""

        def still(versions: Mapping[str, FileVersion]) -> set[str]:
            return {name for name in versions.keys() & self._files if versions[name].is_same(self._files[name])}

        choice = arrivals.choose(arrivals.at_home(self._launch.folder, self._files), self._files)
        self._arrived = choice.present | still(self._equal)
        absent = choice.due - self._arrived - still(self._held_back)
        return {name for name in absent if not self._files[name].file.is_behind}

    def _follow_deletions(self) -> None:
        """One survey may have come while the script was deleting a checkpoint, so two must agree."""
        launch = self._launch
        deleted = {name: version.file for name, version in delivery.deleted_by(launch, self._files).items()}
        unsettled = {file.save_ns for name, file in deleted.items() if name not in self._deleted}
        self._deleted = set(deleted)
        settled = {name: file for name, file in deleted.items() if file.save_ns not in unsettled}
        files = {name: version.file for name, version in self._files.items()}
        for name in mirror_order.superseded(settled, files, self._arrived):
            results.remove(launch.folder.root, name, launch.project)

    async def _fetch(self, worker: RemoteWorker, group: list[str]) -> bool:
        """Return whether the group has come."""
        arriving = Staging(self._launch.folder, _ARRIVING)
        request = {"wanted": self._known(group), "copies": not self._overwritten.isdisjoint(group)}
        try:
            async with _opened_group(worker, request) as (report, read):
                if report.get("lacks_room"):
                    self._notify_once(
                        f"{worker.machine.name} has no room for a copy of a checkpoint, so one arrives here only if "
                        "the script does not overwrite it during the transfer"
                    )
                entries = report["files"]
                offered = await self._wanted(arrivals.versions_of(worker.name, {one[0]: one[1] for one in entries}))
                sizes = {name: fields["size"] - offset for name, fields, _, offset in entries}
                arriving.check_room({name: sizes[name] for name in offered})
                data = self._paced(read, sum(sizes.values()))
                for name, fields, mode, _ in entries:
                    path = arriving.path_of(name if name in offered else _UNWANTED)
                    await _receive(data, path, sizes[name], mode, fields["mtime_ns"])
        except EOFError:
            self._overwritten.update(group)
            return False
        if not offered or self._launch.record.missing_inputs or any(one.file.is_behind for one in offered.values()):
            return False
        self._files |= offered
        continued = {name: offered.pop(name) for name in list(offered) if sizes[name] < offered[name].file.size}
        delivery.extend_logs(self._launch, continued, arriving)
        if offered:
            await self._deliver(worker, offered, arriving)
        return True

    async def _deliver(self, worker: RemoteWorker, offered: Mapping[str, FileVersion], arriving: Staging) -> None:
        await arrivals.accept_new_metadata(self._launch.folder, self._edited)
        placing = delivery.Delivery(self._launch, offered, arriving)
        await placing.run("running")
        self._notify_once(f"the files that the script writes on {worker.name} arrive here as they are finished")
        if placing.replaced:
            self._notify_once(f"the earlier files that they replace go to {self._launch.folder}/replaced")
        if placing.edited:
            self._notify_once(
                f"{list_some(placing.edited)} changed here during the job, so the script's later versions do not "
                "arrive. Rename yours to get them"
            )
        self._equal |= {name: offered[name] for name in placing.unchanged}
        self._held_back |= {name: offered[name] for name in placing.held_back}

    def _known(self, group: list[str]) -> dict[str, tuple[int, int, str]]:
        """Return each file's time, and the length and digest of what is here of a log."""
        logs = arrivals.at_home(self._launch.folder, [name for name in group if self._files[name].file.is_log])
        beginnings = {name: (version.file.size, version.digest) for name, version in logs.items()}
        return {name: (self._files[name].file.mtime_ns, *beginnings.get(name, (0, ""))) for name in group}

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

    def _notify_once(self, text: str) -> None:
        if text not in self._shown_messages:
            self._shown_messages.add(text)
            self._launch.screen.notify(text)


def _training(workers: list[RemoteWorker]) -> list[RemoteWorker]:
    running = [worker for worker in workers if worker.state == WorkerState.RUNNING]
    return [worker for worker in running if worker.machine.shell.is_connected and worker.inputs.has_joined]


def _candidates(training: list[RemoteWorker], current: RemoteWorker | None) -> list[RemoteWorker]:
    """Return the workers whose files may come, the best first.

    In an unchanged loop, that is the lead worker. Otherwise the mirror stays with its worker, because a tool may
    name its files after the time or the machine.
    """

    def rank(worker: RemoteWorker) -> tuple[bool, bool, bool, int]:
        left = worker.inputs.marks
        return marks.DECIDES not in left, marks.MISSED_PAUSES in left, worker is not current, worker.restarts

    able = [one for one in training if {marks.CATCHING_UP, marks.NOT_THE_WRITER}.isdisjoint(one.inputs.marks)]
    if current is None:  # The lead worker's marks may be the last to be seen.
        able = [
            one for one in able if marks.DECIDES in one.inputs.marks or marks.OWN_CHECKPOINTS not in one.inputs.marks
        ]
    return sorted(able, key=rank)


@asynccontextmanager
async def _opened_group(
    worker: RemoteWorker, request: Mapping[str, Any]
) -> AsyncIterator[tuple[dict[str, Any], _Read]]:
    """Yield the answer of `Transfer.pack`, and a function that reads its bytes."""
    machine = worker.machine
    async with machine.shell.start(f"{machine.installation.command(finished_files.__name__)} send") as process:

        async def read(count: int) -> bytes:
            assert process.stdout is not None
            write(process, b"%d\n" % count)
            return await process.stdout.readexactly(count)

        write(process, json.dumps({"place": machine.worker_path(worker.name), **request}).encode() + b"\n")
        yield await read_report(process, "files"), read


async def _receive(read: _Read, path: Path, size: int, mode: int, mtime_ns: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        while file.tell() < size:
            file.write(await read(size - file.tell()))
        file.flush()
        await asyncio.to_thread(os.fsync, file.fileno())
    with suppress(PermissionError):  # Some file systems have no modes.
        os.chmod(path, mode & 0o755 | 0o600)
    os.utime(path, ns=(mtime_ns, mtime_ns))
