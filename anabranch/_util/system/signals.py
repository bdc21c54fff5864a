"""Signals, of which Windows has only a few.

In a command, SIGINT, SIGTERM and SIGHUP (unless ignored by `nohup`) request a graceful shutdown. A second signal
immediately terminates the process and its children.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

ENDING = ("SIGINT", "SIGTERM", "SIGBREAK")  # all that a launcher can get on Windows
_POLL_INTERVAL_S = 0.25


def existing(names: Iterable[str]) -> list[signal.Signals]:
    """Return those of the named signals that this system has."""
    return [getattr(signal, name) for name in names if hasattr(signal, name)]


def ignored() -> list[int]:
    return [int(number) for number in sorted(signal.valid_signals()) if signal.getsignal(number) == signal.SIG_IGN]


def queued(names: Iterable[str]) -> deque[int]:
    """Install handlers, and return the queue to which they add each signal."""
    received: deque[int] = deque()
    for number in existing(names):
        if signal.getsignal(number) != signal.SIG_IGN:  # Under nohup, a child inherits that it is ignored.
            signal.signal(number, lambda number, _: received.append(number))
    return received


def terminate() -> None:
    """Give this process SIGTERM, from any thread. On Windows, `os.kill` would not call its handler."""
    signal.raise_signal(signal.SIGTERM)


def terminate_once(is_due: Callable[[], bool]) -> None:
    """Start a thread that calls `terminate` as soon as the condition holds."""

    def watch() -> None:
        while not is_due():
            time.sleep(_POLL_INTERVAL_S)
        terminate()

    threading.Thread(target=watch, name="anabranch termination", daemon=True).start()


def call_on_signals(ask: Callable[[str], None]) -> None:
    """Install handlers that call `ask` with the signal's name, interrupting the main thread."""
    handle = _once(ask)
    for number in _numbers():
        signal.signal(number, lambda number, _frame: handle(number))


@contextmanager
def set_on_signals(ending: asyncio.Event) -> Iterator[None]:
    """Set `ending` in the running event loop, until the block ends."""
    with calling_in_loop(lambda _: ending.set()):
        yield


@contextmanager
def calling_in_loop(ask: Callable[[str], None]) -> Iterator[None]:
    """Call `ask` with the signal's name in the running event loop, until the block ends."""
    loop = asyncio.get_running_loop()
    numbers = _numbers()
    handle = _once(ask)
    for number in numbers:
        loop.add_signal_handler(number, handle, number)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


def is_for_a_fork(number: int, owner: int) -> bool:
    """Handle a signal in a fork of `owner`, such as a DataLoader worker. Returns False in `owner` itself.

    SIGTERM kills the fork, as its parent expects. Terminal signals are ignored: they also reach the parent, which
    needs the fork until it has shut down.
    """
    if os.getpid() == owner:
        return False
    if number == signal.SIGTERM:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    return True


def _numbers() -> list[signal.Signals]:
    hang_ups = [number for number in existing(["SIGHUP"]) if signal.getsignal(number) != signal.SIG_IGN]
    return [signal.SIGINT, signal.SIGTERM, *hang_ups]


def _once(ask: Callable[[str], None]) -> Callable[[int], None]:
    """Return a handler that passes the first signal's name to `ask`, and exits at once on a second."""
    asked = False
    owner = os.getpid()

    def handle(number: int) -> None:
        nonlocal asked
        if is_for_a_fork(number, owner):
            return
        if asked:
            os._exit(128 + number)
        asked = True
        ask(signal.Signals(number).name)

    return handle
