"""Waiting for something to become true: the only place in the tests that sleeps."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable

POLL_S, LONGEST_POLL_S = 0.01, 0.2
PATIENCE_S = 120.0  # says nothing about speed: only a test that fails waits so long. Speed is measured elsewhere


async def wait_until(
    predicate: Callable[[], object] | Callable[[], Awaitable[object]],
    what: str,
    timeout_s: float = PATIENCE_S,
    poll_s: float = POLL_S,
) -> None:
    """Return once `predicate()`, plain or async, is true; AssertionError naming `what` after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.thread_time()
        outcome = predicate()
        if inspect.isawaitable(outcome):
            outcome = await outcome
        if outcome:
            return
        if time.monotonic() >= deadline:
            raise AssertionError(f"waited {timeout_s:g} s in vain until {what}")
        await asyncio.sleep(_pause_s(began, poll_s))


def wait_until_sync(predicate: Callable[[], object], what: str, timeout_s: float = PATIENCE_S) -> None:
    """The same without an event loop."""
    deadline = time.monotonic() + timeout_s
    began = time.thread_time()
    while not predicate():
        if time.monotonic() >= deadline:
            raise AssertionError(f"waited {timeout_s:g} s in vain until {what}")
        time.sleep(_pause_s(began, POLL_S))
        began = time.thread_time()


def _pause_s(began: float, least_s: float) -> float:
    """Keep a costly predicate, such as a run's status, from taking the core that it is waiting for."""
    return max(least_s, min(LONGEST_POLL_S, 10 * (time.thread_time() - began)))
