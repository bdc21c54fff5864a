"""Keeps `up` from exiting with the only copy of the model, and moves its checkpoints to another location."""

from __future__ import annotations

import asyncio
import logging
import shlex
import time
from contextlib import suppress
from pathlib import Path

from anabranch.admin.operate import operator
from anabranch.checkpoints.location import open_place
from anabranch.errors import AnabranchError, CheckpointError, UsageError
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.up import Up
from anabranch.orchestrator.storage.checkpoints import NO_MODEL
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.durability import confirm_appended
from anabranch.queue.client.retries import REPLY_S
from anabranch.queue.client.url import RunUrl

log = logging.getLogger("anabranch.run")

RETRY_S = 1.0
LOG_AGAIN_S = 60.0
_POLL_INTERVAL_S = 0.05


def check_final_checkpoint(synchronizer: Synchronizer) -> None:
    """Raise `CheckpointError` if the run was stopped, but its final checkpoint could not be written."""
    checkpoints = synchronizer.checkpoints
    if synchronizer.stopped.is_set() and checkpoints is not None and checkpoints.failure is not None:
        raise CheckpointError(
            f"the final checkpoint was not written: {checkpoints.failure}. The server still has the model: resume "
            "the run with a working --checkpoints location, and stop it again"
        )


class Safekeeping:
    """Keeps `anabranch up` from exiting with the only copy of the model, and moves its checkpoints on request.

    `up` serves `move` through its local socket at any time, and calls `finish` once before it exits.
    """

    def __init__(self, directory: Path, running: Up) -> None:
        assert running.synchronizer.checkpoints is not None
        self._directory = directory
        self._running = running
        self._checkpoints = running.synchronizer.checkpoints
        self._writing = asyncio.Lock()  # `up` must not exit between a move and its record

    async def finish(self, drain_s: float, ending: asyncio.Event) -> None:
        """End the synchronizer, and return once the model is on disk. `ending` is set by the first signal, which
        ends the wait only if the append-only file has the model."""
        running = self._running
        synchronizer = self._running.synchronizer
        running.supervisor.cancel()  # A server that exits now is not restarted.
        synchronizer.end(drain_s)
        while True:
            done, _ = await asyncio.wait([running.task], timeout=_POLL_INTERVAL_S)
            if done:
                break
            if not running.server.running:  # Without it, no merge can finish.
                synchronizer.end()
        appended = await self._is_appended()
        if synchronizer.last_copy() is not None and (synchronizer.stopped.is_set() or not appended):
            await self._checkpoints.settle()
            give_up = ending if appended else asyncio.Event()  # Nobody sets the latter.
            await self._write_until_it_works(give_up, appended=appended)
            await asyncio.to_thread(running.server.allow_exit_without_saving)
        check_final_checkpoint(synchronizer)

    async def move(self, location: str) -> str:
        """Write a checkpoint to `location`, keep later ones there too, and return it. A failure changes nothing."""
        place = open_place(location)
        before = self._checkpoints.place
        names = await asyncio.to_thread(place.names)
        if names and place.identity != before.identity:
            raise UsageError(f"--to {place.where}: it has checkpoints, which would be deleted; choose a new folder")
        async with self._writing:
            await self._checkpoints.move(place)
            written = await self._write()
            if not written:
                await self._checkpoints.move(before)
                raise CheckpointError(f"--to {place.where}: {self._checkpoints.failure or NO_MODEL}")
            log.info("checkpoints are now written to %s", place.where)
            try:
                await asyncio.to_thread(Remembered(self._directory).store_checkpoints, location)
            except UsageError as error:
                raise UsageError(f"{written} is written, but later commands must be given it: {error}") from None
        return written

    async def _is_appended(self) -> bool:
        """Whether the append-only file holds every merge."""
        server = self._running.server
        if server.running and not server.was_suspended:
            with suppress(AnabranchError, TimeoutError):
                async with asyncio.timeout(REPLY_S), operator(RunUrl.parse(server.url), check=False) as redis:
                    await confirm_appended(redis)
                    return True
        return False

    async def _write_until_it_works(self, give_up: asyncio.Event, *, appended: bool) -> None:
        logged_at = -LOG_AGAIN_S
        while True:
            began = time.monotonic()
            async with self._writing:
                if await self._write() or give_up.is_set():
                    return
            if time.monotonic() - logged_at >= LOG_AGAIN_S:
                logged_at = time.monotonic()
                log.error(
                    "the final checkpoint cannot be written (%s), so `up` keeps running and retries. %s Free disk "
                    "space, or run: anabranch checkpoint %s --to FOLDER",
                    self._checkpoints.failure,
                    "Ctrl-C ends it." if appended else "The latest model is only in memory: Ctrl-C may lose it.",
                    shlex.quote(str(self._directory)),
                )
            with suppress(TimeoutError):  # Each attempt may write gigabytes before it fails.
                async with asyncio.timeout(max(RETRY_S, 3 * (time.monotonic() - began))):
                    await give_up.wait()

    async def _write(self) -> str:
        """Write a checkpoint of the current model, and return its location or ""."""
        synchronizer = self._running.synchronizer
        checkpoints = self._checkpoints
        copy = synchronizer.last_copy()
        if copy is not None:
            return await checkpoints.attempt(checkpoints.write(copy))
        if synchronizer.term is None or self._running.task.done():
            return ""
        checkpoints.latest = None
        await synchronizer.term.checkpoint()
        return checkpoints.latest or ""
