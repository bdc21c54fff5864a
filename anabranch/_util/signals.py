"""The CLI's signal handlers.

SIGINT, SIGTERM and SIGHUP (unless ignored by `nohup`) request a graceful shutdown. A second signal immediately
terminates the process and its children.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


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
    numbers = [signal.SIGINT, signal.SIGTERM]
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    return numbers


def _once(ask: Callable[[str], None]) -> Callable[[int], None]:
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
