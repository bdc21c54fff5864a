"""Keeps on the launching machine what a job needs to survive the machine of its host.

Besides the copy of a checkpoint (`host_copy.py`), the launch's folder `host/` has these files:

- `reached` has a remote host's last known step.
- `moved` exists once it has moved.
"""

from __future__ import annotations

import asyncio
import math
import shutil
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

from anabranch.errors import MachineFailed, UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.host.host_copy import HostCopy
from anabranch.launch.ssh.host.host_process import HostProcess
from anabranch.launch.ssh.launch_folder import MOVED_HOST
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.machines.remote_process import SETTLE_S

STATUS_INTERVAL_S = 3.0
#: The host writes a checkpoint every five minutes. Until then, the launcher asks for one after each of these pauses.
EARLY_PAUSES_S = (1.0, 15.0, 30.0, 60.0, 120.0)
COPY_INTERVAL_S = 30.0  # between later checks for a new checkpoint
LAST_MERGES_S = 60.0
FORMER_WORKERS_S = 15.0  # for a restored host to notice that they are gone

_RESTORE_POLL_INTERVAL_S = 0.2
_REACHED = "reached"


class HostBackup:
    """Keeps a remote host's last step and checkpoint on the launching machine, in case that host is lost.

    While that host runs, `OwnHosting` runs `track_progress` and `keep_copy` in tasks. `Relocation` calls the rest.
    """

    def __init__(self, launch: LaunchContext) -> None:
        self.folder = launch.folder.path / "host"
        self._launch = launch
        self._copy = HostCopy(self.folder, launch.merge_waits)

    def last_seen_step(self) -> int:
        """Return the step that `track_progress` has last recorded, or 0."""
        return int(self._read(_REACHED) or 0)

    def copy_age_s(self) -> float | None:
        """Return the time since the last copy, or None if there is none."""
        return self._copy.age_s()

    async def copy_ended(self, machine: Machine, folder: str) -> None:
        """Copy the last model of a host that was stopped. Raises `MachineFailed` if that is not possible."""
        launch = self._launch.record.id
        try:
            is_newest = await machine.persist(lambda: self._copy.finish(machine, machine.worker_path(folder), launch))
        except OSError as error:
            raise MachineFailed(f"its checkpoint cannot be copied to this machine: {error}") from None
        if not is_newest:
            raise MachineFailed("it has not saved its model")

    async def restore(self, host: HostProcess) -> bool:
        """Make the copy the run directory of a new host, and return whether there is one."""
        if not host.is_remote:
            return await asyncio.to_thread(self._copy.restore, self.folder / "run")
        if self.copy_age_s() is None:
            return False
        await host.machine.persist(lambda: self._copy.upload(host.machine, host.directory))
        return True

    async def clear_run(self) -> None:
        """Let the next host on this machine begin empty."""
        await asyncio.to_thread(shutil.rmtree, self.folder / "run", ignore_errors=True)

    def record_move(self, reason: str) -> None:
        """Let the same command continue the job, although its --host-on names another machine."""
        with suppress(UsageError):  # The disk is full.
            RunDirectory(self.folder).write(MOVED_HOST, reason)

    def remove_copy(self) -> None:
        self._copy.remove()

    def _read(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return (self.folder / name).read_text().strip()
        return ""

    async def track_progress(self, host: HostProcess) -> None:
        """Keep recording the job's step in the launch's folder, until cancelled."""
        record = self._launch.record
        while True:
            await asyncio.sleep(STATUS_INTERVAL_S)
            if not host.is_up or (host.local_url is None and record.state != "starting"):
                continue
            status = await host.status()
            # Without a forwarded port, `JobWatcher` gets no status, and so cannot notice that the training has begun.
            self._launch.note_progress(status)
            if host.local_url is not None and _step(status):
                with suppress(UsageError):  # The disk is full.
                    RunDirectory(self.folder).write(_REACHED, str(_step(status)))

    async def keep_copy(self, host: HostProcess, is_wanted: Callable[[], bool]) -> None:
        """Copy the host's latest checkpoint again and again, until cancelled."""

        def can_copy() -> bool:
            return is_wanted() and host.is_up

        while not (can_copy() and await _has_merged(host)):  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        early_pauses_s = list(EARLY_PAUSES_S)
        last_copy_s = 0.0
        has_warned = False
        while True:
            while not can_copy():  # noqa: ASYNC110
                await asyncio.sleep(SETTLE_S)
            is_early = bool(early_pauses_s)
            pause_s = early_pauses_s.pop(0) if is_early else COPY_INTERVAL_S
            await asyncio.sleep(max(last_copy_s, pause_s))
            if not can_copy():
                continue
            if is_early:
                await host.write_checkpoint()
            began = time.monotonic()
            try:
                await self._copy.update(host.machine, host.directory, is_wanted)
            except OSError as error:
                if not has_warned:
                    self._launch.screen.notify(f"the host's checkpoint cannot be copied to this machine: {error}")
                has_warned = True
            except MachineFailed, asyncio.IncompleteReadError, zlib.error:
                pass  # `HostProcess` notices a lost connection, and the next copy begins anew.
            last_copy_s = time.monotonic() - began


def lost_work(restored: int, reached: int) -> str:
    """Say what a move costs. `restored` is the step of the copied checkpoint."""
    text = f"the job continues from the copied checkpoint of step {restored:,}"
    lost = reached - restored
    if lost > 0:
        text += f". It was last seen at step {reached:,}, so the work of about {lost:,} steps is lost"
    return text


async def await_last_merges(host: HostProcess) -> None:
    """Wait until a host has merged what its workers have sent as they left."""
    give_up_at = time.monotonic() + LAST_MERGES_S
    tokens = None
    while host.is_up and time.monotonic() < give_up_at:
        status = await host.status()
        if status and not status.get("live") and status.get("tokens") == tokens:
            return
        tokens = status.get("tokens")
        await asyncio.sleep(2 * SETTLE_S)


async def restored_step(host: HostProcess) -> int:
    """Wait until a host has loaded the copied checkpoint, and return its step.

    The step includes the unmerged work of the checkpoint's workers, until the host has given them up.
    """
    host.is_quiet = True
    give_up_at = math.inf
    while True:
        await asyncio.sleep(_RESTORE_POLL_INTERVAL_S)
        if not host.is_up:
            continue
        status = await host.status()
        if "tokens" not in status:
            continue
        give_up_at = min(give_up_at, time.monotonic() + FORMER_WORKERS_S)
        if not status["live"] or time.monotonic() > give_up_at:
            host.is_quiet = False
            return _step(status)


async def _has_merged(host: HostProcess) -> bool:
    if host.local_url is None:  # Without a forwarded port, no checkpoint is asked for, so the answer does not matter.
        return True
    status = await host.status()
    return bool(status.get("tokens"))


def _step(status: Mapping[str, Any]) -> int:
    job = status.get("job") or {}
    return int(job.get("step") or 0)
