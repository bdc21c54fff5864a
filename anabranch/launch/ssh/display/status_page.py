"""Tells the host what each machine is doing, so that its status page shows them all.

Meanwhile, the launch's folder has the host's URL, with which other commands find the run (`host_lookup.py`).
"""

from __future__ import annotations

import asyncio
import json
import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from importlib import import_module

from anabranch.errors import AnabranchError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.host import (
    FILES_ANNOUNCED,
    MACHINES_ANNOUNCED,
    Announcement,
    LaunchEnding,
    LaunchHeading,
    MachineState,
    ScriptCurves,
    ScriptFile,
)
from anabranch.queue.protocol.keys import Keys

log = logging.getLogger("anabranch.launch")

ANNOUNCE_S = 1.0
CURVES_EVERY = 10  # announcements, since the curves share a link with the updates
URL_FILE = "host-url"

ENDING_S = 3.0  # for the host to hear how the launch has ended

_POLL_INTERVAL_S = 0.2  # for a host that is starting
_ENDING_POLL_S = 0.02


@dataclass
class LaunchDescription:
    """Describes a launch for the host's status page. Its functions are called every second, and must not block."""

    folder: LaunchFolder
    record: LaunchRecord
    machines: Callable[[], list[MachineState]]
    script_files: Callable[[], list[ScriptFile]]
    script_curves: Callable[[], ScriptCurves]
    _count: int = 0

    def heading(self) -> LaunchHeading | None:
        """Return None if the host is the user's own."""
        if self.record.url:
            return None
        return LaunchHeading(project=self.folder.root.name, host_on=self.record.host_on)

    def announcement(self, ending: LaunchEnding | None = None) -> Announcement:
        """The project's name and curves go only to a machine that runs the same script on the same data."""
        record = self.record
        states = self.machines()[:MACHINES_ANNOUNCED]
        if record.url:  # A detail may name files and packages.
            return Announcement(machines=[state.model_copy(update={"detail": ""}) for state in states])
        may_know = not record.host_on or (record.host_on in record.started and "--own-data" not in record.options)
        are_curves_due = ending is not None or self._count % CURVES_EVERY == 0
        self._count += 1
        return Announcement(
            machines=states,
            launch_folder=str(self.folder.path.relative_to(self.folder.root)),
            script_files=sorted(self.script_files(), key=lambda file: file.age_s)[:FILES_ANNOUNCED],
            heading=self.heading() if may_know else LaunchHeading(host_on=record.host_on),
            script_curves=self.script_curves() if may_know and are_curves_due else None,
            ending=ending,
        )


async def announce(
    launch_folder: LaunchFolder,
    current_url: Callable[[], Awaitable[RunUrl | None]],
    describe: Callable[[], Announcement],
) -> None:
    """Announce the launch until cancelled. The host may be absent, fail or change at any time."""
    token = secrets.token_hex(8)

    async def find_url() -> RunUrl | None:
        with suppress(AnabranchError, OSError):
            return await current_url()
        return None

    try:
        while True:
            url = await find_url()
            _store_url(launch_folder, url)
            if url is None:
                await asyncio.sleep(_POLL_INTERVAL_S)
            else:
                await _announce_to(url, token, find_url, describe)
    finally:
        _store_url(launch_folder, None)


async def announce_ending(url: RunUrl, announcement: Announcement) -> None:
    """Send the launch's own host the last announcement, and wait briefly until its page has that."""
    from anabranch.queue.client.connection import connect
    from anabranch.queue.client.retries import STALL
    from anabranch.queue.client.visits import Announcer

    keys = Keys(url.run)
    try:
        async with aclosing(connect(url, name="anabranch-launch", retries=0)) as redis, asyncio.timeout(ENDING_S):
            await Announcer(redis, keys, f"{Announcement.OWNER}:{secrets.token_hex(8)}").send(announcement)
            while not json.loads(await redis.get(keys.host_launch) or "{}").get("ending"):  # noqa: ASYNC110
                await asyncio.sleep(_ENDING_POLL_S)
    except (AnabranchError, *STALL) as error:
        log.debug("the page does not know how the launch has ended: %s", error)


def _store_url(launch_folder: LaunchFolder, url: RunUrl | None) -> None:
    try:
        if url is None:
            (launch_folder.path / URL_FILE).unlink(missing_ok=True)
        else:
            RunDirectory(launch_folder.path).write(URL_FILE, str(url))
    except (AnabranchError, OSError) as error:  # A full disk must not end the launch.
        log.debug("other commands cannot find the host: %s", error)


async def _announce_to(
    url: RunUrl, token: str, find_url: Callable[[], Awaitable[RunUrl | None]], describe: Callable[[], Announcement]
) -> None:
    """Return when the host is no longer at this URL."""
    # The Redis client takes a moment to import, for which no worker should wait.
    await asyncio.to_thread(import_module, "anabranch.queue.client.visits")
    from anabranch.queue.client.connection import connect
    from anabranch.queue.client.retries import REPLY_S, STALL
    from anabranch.queue.client.visits import Announcer

    if url.invitation is None:
        name = Announcement.OWNER
    else:
        name = url.invitation.name
    async with aclosing(connect(url, name="anabranch-launch", retries=0)) as redis:
        announcer = Announcer(redis, Keys(url.run), f"{name}:{token}")
        is_delivered = False
        try:
            while await find_url() == url:
                try:
                    async with asyncio.timeout(REPLY_S):
                        await announcer.send(describe())
                    is_delivered = True
                except (AnabranchError, *STALL) as error:
                    log.debug("the host does not know of the machines: %s", error)
                    is_delivered = False
                await asyncio.sleep(ANNOUNCE_S)
        except asyncio.CancelledError:
            if is_delivered:
                await announcer.withdraw()
            raise
