"""A worker or a host on a machine, as the launcher sees it through `remote/keeper.py`."""

from __future__ import annotations

import asyncio
import json
import time
from asyncio.subprocess import Process
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from anabranch._util.loops import end_tasks
from anabranch.launch.ssh.connection.subprocesses import parse_report, sending_at_death, write
from anabranch.launch.ssh.context import LaunchContext
from anabranch.launch.ssh.display.screen import LineSplitter
from anabranch.launch.ssh.display.script_bars import ScriptBars
from anabranch.launch.ssh.machines.machine import Machine
from anabranch.launch.ssh.remote import keeper

MAX_RESTARTS = 3  # in a row
HEALTHY_S = 600.0  # A failure after so long is the first one again.
SETTLE_S = 1.0  # for the end of a connection to become known
HEARTBEAT_INTERVAL_S = 5.0
RECENT_LINES = 200


@dataclass(frozen=True)
class StartRequest:
    """A request to run a program, sent under these field names to its remote supervisor (the keeper)."""

    script: str
    variables: Mapping[str, str]
    away_s: float  # for which it waits for a launcher that it needs
    stop_s: float  # from SIGTERM to SIGKILL
    orphan_s: float = keeper.ORPHAN_S


@dataclass(frozen=True)
class ProcessExit:
    """How a remote program has ended, as its supervisor (the keeper) reports it."""

    status: int | None  # negative for a signal; None if the launch has not started the program there
    was_stopped: bool = False  # by a launcher, or for lack of one
    is_full: bool = False  # The disk is.
    marks: Sequence[str] = ()  # that the script has left (`hook/marks.py`)
    notes: Sequence[str] = ()  # the script's messages about its files (`marks.add_note`)


class FailureCounter:
    """Counts how often in a row a program has failed."""

    def __init__(self) -> None:
        self.count = 0
        self._began = 0.0

    @property
    def is_exhausted(self) -> bool:
        return self.count > MAX_RESTARTS

    def begin_attempt(self) -> None:
        self._began = time.monotonic()

    def add_failure(self) -> None:
        """Count the failure of the current attempt. One that has run for `HEALTHY_S` resets the count first."""
        if time.monotonic() - self._began > HEALTHY_S:
            self.count = 0
        self.count += 1


class RemoteProcess:
    """Runs a program on a machine under a keeper, logs its output, and passes each line to `on_line`.

    The owner calls `run` once for each start, and once more after each lost connection.
    """

    def __init__(self, launch: LaunchContext, machine: Machine, name: str, on_line: Callable[[str], None]) -> None:
        self.log = launch.folder.log(name)
        self.recent = deque[str](maxlen=RECENT_LINES)
        self.running = asyncio.Event()
        self._needs_launcher = False  # to reach the host. Without a launcher, it then ends after `away_s`.
        self._follower: Process | None = None  # once it has its request
        self._has_answered = False  # since `is_cut_off` was last asked
        self._launch = launch
        self._machine = machine
        self._name = name
        self._on_line = on_line
        self._offset = self.log.stat().st_size if self.log.exists() else 0
        self._logged_lines = LineSplitter()
        self._shown_lines = LineSplitter()
        self._bars = ScriptBars()
        self._stopping = asyncio.Event()
        self._stop_sign = keeper.STOP

    def stop(self, *, as_ctrl_c: bool = False) -> None:
        """Ask the program to end, by SIGTERM or SIGINT. This holds until `run` has returned its exit."""
        self._stop_sign = keeper.INTERRUPT if as_ctrl_c else keeper.STOP
        self._stopping.set()

    def kill(self) -> None:
        """End the program by SIGKILL. After `stop`, this takes effect with the next sign of life."""
        self._stop_sign = keeper.KILL
        self._stopping.set()

    def set_dependence(self, *, needs_launcher: bool) -> None:
        """Tell the keeper at once, because the launcher may detach before its next sign of life."""
        self._needs_launcher = needs_launcher
        if self._follower is not None:
            write(self._follower, self._sign_of_life)

    @property
    def _sign_of_life(self) -> bytes:
        return keeper.ALIVE if self._needs_launcher else keeper.INDEPENDENT

    async def is_cut_off(self, connection: int) -> bool:
        """Whether a `ConnectionLost` was due to the network or to sleep, and so is no failure of the program."""
        await asyncio.sleep(SETTLE_S)
        has_answered = self._has_answered
        self._has_answered = False
        return has_answered or not self._machine.has_connection(connection)

    async def run(self, folder: str, start: StartRequest | None) -> ProcessExit:
        """Start the program, or with None follow the earlier start. Cancelling leaves it running."""
        request: dict[str, Any] = {"place": folder, "launch": self._launch.record.id, "offset": self._offset}
        if start is not None:
            request |= vars(start) | {"secrets": self._launch.secrets()}
            self.recent.clear()
            self._bars = ScriptBars()
        command = self._machine.installation.command(keeper.__name__)
        last_sign = b"" if self._launch.record.is_detached else keeper.GONE
        async with self._machine.shell.start(command) as process, sending_at_death(process, last_sign):
            assert process.stdout is not None
            heartbeats = asyncio.create_task(
                self._send_heartbeats(process, request), name=f"signs of life for {self._name}"
            )
            try:
                async for line in process.stdout:
                    report = parse_report(line)
                    if "end" in report:
                        self._take_output(b"\n", b"\n")
                        self._stopping.clear()
                        return ProcessExit(**report["end"])
                    self._take_report(report)
                raise await self._machine.shell.failure_of(process)
            finally:
                self.running.clear()
                self._launch.screen.forget_bars(self._name)
                await end_tasks(heartbeats)

    def _take_report(self, report: dict[str, Any]) -> None:
        if report.get("is_running"):
            self.running.set()
            self._has_answered = True
        if "output" in report:
            data = report["output"].encode("latin-1")
            self._offset = report["offset"]
            with suppress(OSError), self.log.open("ab") as log:  # The machine has the log too.
                log.write(data)
            if not report["is_old"]:
                self._take_output(data, report.get("shown", report["output"]).encode("latin-1"))

    def _take_output(self, logged: bytes, shown: bytes) -> None:
        """The two differ only for a host (`remote/log_only.py`)."""
        self.recent.extend(self._logged_lines.take(logged))
        for line in self._shown_lines.take(shown):
            self._on_line(line)
        self._launch.screen.script_bars(self._name, self._bars.take(shown))

    async def _send_heartbeats(self, process: Process, request: dict[str, Any]) -> None:
        write(process, json.dumps(request).encode() + b"\n")
        self._follower = process
        while True:
            is_stopping = self._stopping.is_set()
            write(process, self._stop_sign if is_stopping else self._sign_of_life)
            if is_stopping:
                await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            else:
                with suppress(TimeoutError):  # A request to stop ends the pause.
                    async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                        await self._stopping.wait()
