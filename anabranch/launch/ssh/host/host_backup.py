"""Keeps on the launching machine what a job needs to survive the machine of its host.

Besides the copy of a checkpoint (`host_copy.py`), the launch's folder `host/` has these files:

- `machine` names the machine of a remote host.
- `reached` has its last known step.
- `moved` exists once it has moved to the launching machine.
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
from anabranch.launch.ssh.machines.remote_process import SETTLE_S

STATUS_INTERVAL_S = 3.0
#: The host writes a checkpoint every five minutes. Until then, the launcher asks for one after each of these pauses.
EARLY_PAUSES_S = (1.0, 15.0, 30.0, 60.0, 120.0)
COPY_INTERVAL_S = 30.0  # between later checks for a new checkpoint
FORMER_WORKERS_S = 15.0  # for a restored host to notice that they are gone

_RESTORE_POLL_INTERVAL_S = 0.2
_MACHINE = "machine"
_REACHED = "reached"


class HostBackup:
    """The launching machine's record of a remote host.

    While that host runs, `OwnHosting` has called `record_machine`, and runs `track_progress` and `keep_copy` in
    tasks. To move the host, it calls `restore` or `clear_run`, then `record_move` and `remove_copy`, so that an
    interrupted move can be repeated.
    """

    def __init__(self, launch: LaunchContext) -> None:
        self.folder = launch.folder.path / "host"
        self._launch = launch
        self._copy = HostCopy(self.folder, launch.merge_waits)

    def record_machine(self, name: str) -> None:
        RunDirectory(self.folder).write(_MACHINE, name)

    def former_machine(self) -> str:
        """Return the machine on which a remote host has last run, or ""."""
        return self._read(_MACHINE)

    def last_seen_step(self) -> int:
        """Return the step that `track_progress` has last recorded, or 0."""
        return int(self._read(_REACHED) or 0)

    async def restore(self) -> bool:
        """Make the copy the run directory of a host on this machine, and return whether there is one."""
        return await asyncio.to_thread(self._copy.restore, self.folder / "run")

    async def clear_run(self) -> None:
        """Let the next host on this machine begin empty."""
        await asyncio.to_thread(shutil.rmtree, self.folder / "run", ignore_errors=True)

    def record_move(self, reason: str) -> None:
        """Record that the host stays on the launching machine for the rest of the launch."""
        RunDirectory(self.folder).write(MOVED_HOST, reason)

    def remove_copy(self) -> None:
        self._copy.remove()

    def _read(self, name: str) -> str:
        with suppress(FileNotFoundError):
            return (self.folder / name).read_text().strip()
        return ""

    async def track_progress(self, host: HostProcess) -> None:
        """Record the job's step, until cancelled."""
        plan = self._launch.plan
        while True:
            await asyncio.sleep(STATUS_INTERVAL_S)
            if not host.is_up or (host.local_url is None and plan.state != "starting"):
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
            except (MachineFailed, asyncio.IncompleteReadError, zlib.error):
                pass  # `HostProcess` notices a lost connection, and the next copy begins anew.
            last_copy_s = time.monotonic() - began


def lost_work(restored: int | None, reached: int) -> str:
    """Say what a move costs. `restored` is the step of the copied checkpoint, if there is one."""
    if restored is None:
        text = "no checkpoint had been copied here yet, so the job starts again"
    else:
        text = f"the job continues from the copied checkpoint of step {restored:,}"
    lost = reached - (restored or 0)
    if lost > 0:
        text += f". It was last seen at step {reached:,}, so the work of about {lost:,} steps is lost"
    return text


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
