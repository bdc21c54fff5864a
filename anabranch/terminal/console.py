"""Console helpers and progress indicators."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.text import Text

BUSY_EVERY_S = 3.0


def plain_console(**options: Any) -> Console:
    """Create a console that prints user text such as `[red]` or `:bug:` literally."""
    return Console(markup=False, emoji=False, **options)


def print_line(console: Console, line: str | Text) -> None:
    """Print with word wrapping, except for lines with a command, which must stay copyable."""
    has_command = "anabranch " in (line if isinstance(line, str) else line.plain)
    console.print(line, soft_wrap=has_command, highlight=False)


@contextmanager
def busy(what: str) -> Iterator[None]:
    """Show a spinner on a terminal, or periodic lines elsewhere, during the block."""
    console = plain_console(stderr=True)
    done = threading.Event()
    if console.is_terminal:
        columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
        with Progress(*columns, console=console, transient=True) as progress:
            progress.add_task(what)
            yield
        return

    def notify() -> None:
        began = time.monotonic()
        while not done.wait(BUSY_EVERY_S):
            console.print(f"{what} (for {time.monotonic() - began:.0f} s)", soft_wrap=True, highlight=False)

    thread = threading.Thread(target=notify, name="notify", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
