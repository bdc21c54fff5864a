"""The launcher's terminal: its own messages and a progress bar on standard error, and one worker's output."""

from __future__ import annotations

import math
import re
import sys
import time
from contextlib import suppress
from typing import Any

from rich.progress import BarColumn, Progress, TextColumn
from rich.text import Text

from anabranch.commands.output.terminal import plain_console
from anabranch.commands.output.wording import SUMMARY_EVERY_S, RecentLoss, progress_line
from anabranch.queue.client.url import without_passwords

_MOVES = re.compile(r"\x1b\[\d*[A-K]|\x1b\[\?25[hl]")


class Lines:
    """Cuts output into lines, without a script's own progress bars, which the log keeps."""

    def __init__(self) -> None:
        self._rest = b""

    def take(self, data: bytes) -> list[str]:
        *whole, rest = (self._rest + data).split(b"\n")
        self._rest = rest[max(0, rest.rfind(b"\r", 0, -1)) :]
        return [line for line in map(_visible, whole) if line is not None]


def _visible(data: bytes) -> str | None:
    written = data.decode(errors="replace").removesuffix("\r")
    line = _MOVES.sub("", written.rpartition("\r")[2])
    if line == written:
        return line if line.strip() else None
    if "\r" in written and (after_a_bar := re.search(r"\d%\|.*?\|[^]]*\](.*)|\[.*(?:it/s|s/it)[^]]*\](.*)", line)):
        line = after_a_bar[1] or after_a_bar[2] or ""
    return line if line.strip() else None


class Screen:
    def __init__(self) -> None:
        self._console = plain_console(stderr=True, highlight=False, soft_wrap=True)
        columns = BarColumn(20), TextColumn("{task.description}", markup=False)
        self._bar = Progress(
            *columns, console=self._console, transient=True, redirect_stdout=False, refresh_per_second=2
        )
        self._task = self._bar.add_task("", total=1.0)
        self._loss = RecentLoss()
        self._shown_at = -math.inf

    def say(self, text: str) -> None:
        with suppress(OSError):  # A closed terminal must not keep the launcher from stopping its workers.
            self._console.print(Text.from_ansi(f"anabranch: {without_passwords(text)}"))

    def output(self, line: str) -> None:
        with suppress(OSError):
            if self._console.is_terminal and sys.stdout.isatty():
                self._console.print(Text.from_ansi(line))
            else:
                sys.stdout.write(f"{line}\n")
                sys.stdout.flush()

    def progress(self, status: dict[str, Any]) -> None:
        line = progress_line(status, self._loss.take(status, time.monotonic()))
        if self._console.is_terminal:
            self._bar.update(self._task, completed=status.get("progress") or 0.0, description=line)
            self._bar.start()
        elif time.monotonic() - self._shown_at >= SUMMARY_EVERY_S:
            self._shown_at = time.monotonic()
            self.say(line)

    def end_progress(self) -> None:
        if self._console.is_terminal:
            with suppress(OSError):
                self._bar.stop()
