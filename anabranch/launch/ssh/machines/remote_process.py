"""A worker or a host on a machine, as the launcher sees it through `remote/keeper.py`."""

from __future__ import annotations

import asyncio
import json
from asyncio.subprocess import Process
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.launch.ssh.display.screen import LineSplitter
from anabranch.launch.ssh.machines.machine import write
from anabranch.launch.ssh.machines.machine_setup import Launch, MachineSetup
from anabranch.launch.ssh.remote import keeper

RESTARTS = 3
HEALTHY_S = 600.0  # A failure after so long is the first one again.
SETTLE_S = 1.0  # for the end of a connection to become known
BEAT_S = 5.0
RECENT_LINES = 200


@dataclass(frozen=True)
class Start:
    script: str
    variables: Mapping[str, str]
    is_detached: bool
    stop_s: float  # from SIGTERM to SIGKILL
    orphan_s: float = keeper.ORPHAN_S


@dataclass(frozen=True)
class Exit:
    status: int | None  # negative for a signal; None if the launch has not started the program there
    was_stopped: bool = False  # by a launcher, or for lack of one
    is_full: bool = False  # The disk is.
    marks: Sequence[str] = ()  # that the script has left (`launch/hook/marks.py`)
    notes: Sequence[str] = ()  # the script's messages about its files (`marks.add_note`)


class RemoteProcess:
    def __init__(self, launch: Launch, site: MachineSetup, name: str, on_line: Callable[[str], None]) -> None:
        self.log = launch.record.log(name)
        self.recent = deque[str](maxlen=RECENT_LINES)
        self.running = asyncio.Event()
        self._launch = launch
        self._site = site
        self._name = name
        self._on_line = on_line
        self._offset = self.log.stat().st_size if self.log.exists() else 0
        self._logged_lines = LineSplitter()
        self._shown_lines = LineSplitter()
        self._stopping = asyncio.Event()

    def stop(self) -> None:
        """Ask the program to end. This holds until `run` has returned its exit."""
        self._stopping.set()

    async def run(self, place: str, start: Start | None) -> Exit:
        """Start the program, or with None follow the earlier start. Cancelling ends it, unless it is detached."""
        request: dict[str, Any] = {"place": place, "launch": self._launch.plan.id, "offset": self._offset}
        if start is not None:
            request |= vars(start) | {"secrets": self._launch.secrets()}
            self.recent.clear()
        async with self._site.machine.start(self._site.installation.command(keeper.__name__)) as process:
            assert process.stdout is not None
            beating = asyncio.create_task(self._beat(process, request), name=f"signs of life for {self._name}")
            try:
                async for line in process.stdout:
                    news = _news(line)
                    if "end" in news:
                        self._take_output(b"\n", b"\n")
                        self._stopping.clear()
                        return Exit(**news["end"])
                    self._take(news)
                raise await self._site.machine.failure_of(process)
            finally:
                self.running.clear()
                await end_tasks(beating)

    def _take(self, news: dict[str, Any]) -> None:
        if news.get("is_running"):
            self.running.set()
        if "output" in news:
            data = news["output"].encode("latin-1")
            self._offset = news["offset"]
            with suppress(OSError), self.log.open("ab") as log:  # The machine has the log too.
                log.write(data)
            if not news["is_old"]:
                self._take_output(data, news.get("shown", news["output"]).encode("latin-1"))

    def _take_output(self, logged: bytes, shown: bytes) -> None:
        """The two differ only for a host (`remote/log_only.py`)."""
        self.recent.extend(self._logged_lines.take(logged))
        for line in self._shown_lines.take(shown):
            self._on_line(line)

    async def _beat(self, process: Process, request: dict[str, Any]) -> None:
        write(process, json.dumps(request).encode() + b"\n")
        while True:
            is_stopping = self._stopping.is_set()
            write(process, keeper.STOP if is_stopping else keeper.ALIVE)
            with suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    await (asyncio.Event() if is_stopping else self._stopping).wait()


def _news(line: bytes) -> dict[str, Any]:
    """A login script may print other lines."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(line))
    return {}
