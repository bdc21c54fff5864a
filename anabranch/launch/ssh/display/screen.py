"""The launcher's terminal: its messages, the progress and the machines on standard error, and one worker's output."""

from __future__ import annotations

import math
import re
import sys
import time
from contextlib import suppress
from typing import Any

from rich.console import Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from anabranch.launch.ssh.remote import foreign_output
from anabranch.queue.client.url import without_passwords
from anabranch.queue.protocol.host import LaunchHeading, MachineState
from anabranch.terminal.console import plain_console
from anabranch.terminal.launch_summary import heading, machine_text, machines_table, time_line
from anabranch.terminal.wording import SUMMARY_EVERY_S, progress_line, share_done

MAX_ROWS = 12
# Spaces before a move up have erased a nested bar.
_CURSOR_MOVES = re.compile(r"^ +(?=\x1b\[A)|\x1b\[\d*[A-K]|\x1b\[\?25[hl]")


class LineSplitter:
    """Cuts output into lines, without a script's own progress bars, which `script_bars.py` follows."""

    def __init__(self) -> None:
        self._rest = b""

    def take(self, data: bytes) -> list[str]:
        """Return the lines that this piece of output completes."""
        *complete, rest = (self._rest + data).split(b"\n")
        # A progress bar redraws its line forever, so only its last version is kept.
        last_redraw = max(0, rest.rfind(b"\r", 0, -1))
        self._rest = rest[last_redraw:]
        return [line for line in map(_visible, complete) if line is not None]


def _visible(data: bytes) -> str | None:
    """Return what a terminal would still show of a line, or None if that is blank."""
    written = data.decode(errors="replace").removesuffix("\r")
    line = _CURSOR_MOVES.sub("", written.rpartition("\r")[2])
    if "\r" in written:
        line = foreign_output.after_progress_bar(line)
    return line if line.strip() else None


class Screen:
    """The launcher's display of machines and progress: redrawn in a terminal, or else summarized at intervals."""

    def __init__(self) -> None:
        self.started_at = time.monotonic()  # The command creates its screen before it prepares the launch.
        self._console = plain_console(stderr=True, highlight=False, soft_wrap=True)
        self._live = Live(console=self._console, transient=True, redirect_stdout=False, auto_refresh=False)
        self._progress_line = ""  # about the job, while it trains
        self._progress: float | None = None  # unless the job's length is unknown
        self._has_exact_length = False
        self._time_line = ""
        self._heading = ""
        self._machines: list[dict[str, Any]] = []
        self._bars: dict[str, list[str]] = {}  # by worker, in the order of their first bars
        self._shown_at = time.monotonic()

    def notify(self, text: str) -> None:
        """Show one of the launcher's own messages."""
        with suppress(OSError):  # A closed terminal must not keep the launcher from stopping its workers.
            self._console.print(Text.from_ansi(f"anabranch: {without_passwords(text)}"))

    def output(self, line: str) -> None:
        """Show a line of the script's output."""
        with suppress(OSError):
            if self._console.is_terminal and sys.stdout.isatty():
                self._console.print(Text.from_ansi(line))
            else:
                sys.stdout.write(f"{line}\n")
                sys.stdout.flush()

    def progress(self, status: dict[str, Any] | None) -> None:
        """Note the job's progress. `status` is the run's, or None once the job no longer trains.

        The next call of `machines` shows it, because the machines' present states come from an older status.
        """
        if status is None:
            self._progress_line = ""
            return
        if not self._progress_line:
            self._shown_at = -math.inf
        self._progress_line = progress_line(status)
        self._progress = share_done(status)
        self._has_exact_length = status.get("progress") is not None
        self._time_line = time_line(status)

    def machines(self, states: list[MachineState], launch: LaunchHeading | None = None) -> None:
        """Update the table of machines, and redraw the screen."""
        self._machines = [state.shown() for state in states]
        self._heading = "" if launch is None else heading(launch.model_dump())
        self._show()

    def script_bars(self, worker: str, bars: list[str]) -> None:
        """Note a script's own progress bars. They change too often to redraw the screen for each."""
        if bars or worker in self._bars:
            self._bars[worker] = bars

    def forget_bars(self, worker: str) -> None:
        """A script has ended, or is out of reach."""
        self._bars.pop(worker, None)

    def _shown_bars(self) -> list[str]:
        """Return those of the worker that began first, since a later one may be catching up."""
        if self._has_exact_length:  # The job's own bar has the total.
            return []
        return next(iter(self._bars.values()), [])

    def _show(self) -> None:
        """Redraw the display in a terminal. A log gets an occasional summary in one line instead."""
        if self._console.is_terminal and not self._console.is_dumb_terminal:
            with suppress(OSError):
                self._live.start()
                self._live.update(self._display(), refresh=True)
        elif time.monotonic() - self._shown_at >= SUMMARY_EVERY_S:
            self._shown_at = time.monotonic()
            parts = [self._progress_line] if self._progress_line else []
            parts += self._shown_bars()
            if self._progress_line and self._time_line:
                parts.append(self._time_line)
            # A log needs only the machines that are on their way, since a message has said why any other is out.
            for machine in self._machines:
                if machine["state"] not in ("training", "finished", "unused", "failed"):
                    parts.append(f"{machine['name']}: {machine_text(machine)}")
            if parts:
                self.notify("; ".join(parts))

    def _display(self) -> RenderableType:
        rows: list[RenderableType] = [Text(self._heading, style="dim")] if self._heading else []
        rows.append(machines_table(self._machines, self._console.width, MAX_ROWS))
        own_bars = [Text(without_passwords(bar), no_wrap=False, overflow="fold") for bar in self._shown_bars()]
        if not self._progress_line:
            return Group(*rows, *own_bars)
        bar = Table.grid(padding=(0, 1))
        total = None if self._progress is None else 1.0  # A bar without a total pulses.
        bar.add_row(ProgressBar(total, self._progress or 0.0, width=20), Text(self._progress_line))
        if self._time_line:
            bar.add_row("", Text(self._time_line))
        return Group(*rows, bar, *own_bars)

    def end_progress(self) -> None:
        """Remove the table and the progress bar."""
        with suppress(OSError):
            self._live.stop()
