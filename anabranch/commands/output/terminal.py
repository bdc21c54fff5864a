"""A terminal while a command works."""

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
    """Where commands print: names, labels, reasons and paths are people's text, and `[red]` or `:bug:` in them is
    neither a style nor a picture. `options`: of rich's Console."""
    return Console(markup=False, emoji=False, **options)


def print_line(console: Console, line: str | Text) -> None:
    """Wrap it at words, but not one with a command: whoever copies that must get it as one line."""
    has_command = "anabranch " in (line if isinstance(line, str) else line.plain)
    console.print(line, soft_wrap=has_command, highlight=False)


@contextmanager
def busy(what: str) -> Iterator[None]:
    """While a command works: a spinner with the time on a terminal, a line now and then elsewhere."""
    console, done = plain_console(stderr=True), threading.Event()
    if console.is_terminal:
        columns = SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn()
        with Progress(*columns, console=console, transient=True) as progress:
            progress.add_task(what)
            yield
        return

    def tell() -> None:
        began = time.monotonic()
        while not done.wait(BUSY_EVERY_S):
            console.print(f"{what} (for {time.monotonic() - began:.0f} s)", soft_wrap=True, highlight=False)

    thread = threading.Thread(target=tell, name="tell", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
