"""Repeating a command through outages: backoff with jitter, one log line per change of state."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext

from redis.exceptions import ResponseError

from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.server_errors import is_passing, is_unanswered, words

FIRST_S = 0.05
LONGEST_S = 2.0
REPLY_S = 15.0  # a server that has not answered by then is out; blocking reads ask for far less
SILENT_S = 2.3  # silence is logged after this, but not treated as an outage
#: Retryable errors. A `ResponseError` is retried only if it `is_passing`.
STALL = (*OUTAGE, ResponseError)


class Outages:
    """Tracks a process's current outages of the Redis server, so that one shared by many tasks is logged once."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._failing: dict[object, str] = {}
        self._unanswered: set[object] = set()  # the keys of `_failing` that got no answer at all
        self._noted: dict[str, str] = {}
        self._reasons = set[str]()  # the keys of `_noted` that are root causes

    def __bool__(self) -> bool:
        return bool(self._failing)

    @property
    def why(self) -> str | None:
        """The most informative current problem, or None."""
        reasons = [trouble for what, trouble in self._noted.items() if what in self._reasons]
        return next(iter([*reasons, *self._failing.values(), *self._noted.values()]), None)

    @property
    def is_unanswered(self) -> bool:
        """Whether the problem in `why` is that the server does not answer at all."""
        if not self._failing or not self._reasons.isdisjoint(self._noted):
            return False
        return next(iter(self._failing)) in self._unanswered

    @property
    def noted(self) -> str | None:
        """A problem detected while the server is still responding, or None."""
        return next(iter(self._noted.values()), None)

    def note(self, what: str, trouble: str | None, *, is_reason: bool = False) -> None:
        """Set or clear a problem found without a failed command. `is_reason` marks it as the likely root cause."""
        if is_reason:
            self._reasons.add(what)
        if trouble is None:
            if self._noted.pop(what, None) is not None:
                self._log.info("%s: recovered", what)
        elif self._noted.get(what) != trouble:
            self._log.warning("%s", trouble)
            self._noted[what] = trouble

    def begin(self, who: object, what: str, error: BaseException, waited_s: float | None) -> None:
        if not self._failing:
            silent = "no answer" if waited_s is None else f"no answer in {waited_s:g} s"  # None for payloads
            reason = str(error).rstrip(".") or silent
            self._log.warning("cannot %s: %s; trying again", what, reason)
        self._failing[who] = words(error)
        if is_unanswered(error):
            self._unanswered.add(who)
        else:
            self._unanswered.discard(who)

    @contextmanager
    def waiting(self, who: object, what: str) -> Iterator[None]:
        """Report an outage within three seconds if the block gets no reply."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def look_again() -> None:
            """Wait briefly again: if this process was suspended, the reply may already have arrived."""
            nonlocal timer
            timer = loop.call_later(SILENT_S / 10, self.begin, who, what, TimeoutError(), SILENT_S)

        timer = loop.call_later(SILENT_S, look_again)
        try:
            yield
        finally:
            timer.cancel()

    def end(self, who: object, what: str) -> None:
        if who in self._failing:
            self._failing.pop(who)
            self._unanswered.discard(who)
            if not self._failing:
                self._log.info("can %s again", what)

    def forget(self, who: object) -> None:
        """Silently drop the outage of a finished task, or a named problem."""
        self._failing.pop(who, None)
        self._unanswered.discard(who)
        if isinstance(who, str):
            self._noted.pop(who, None)


async def persist[T](
    action: Callable[[], Awaitable[T]],
    what: str,
    log: logging.Logger,
    *,
    timeout_s: float | None = REPLY_S,
    on_state: Callable[[bool], None] | None = None,
    outages: Outages | None = None,
    longest_s: float = math.inf,
) -> T:
    """Retry `action()` until it succeeds, and report each attempt's success to `on_state`.

    `outages` deduplicates logging across tasks. `longest_s` lowers the backoff cap, before ±50 % jitter.

    `timeout_s` bounds each try (None: the action bounds itself).
    """
    known = outages if outages is not None else Outages(log)
    who = object()
    delay = FIRST_S
    try:
        while True:
            try:
                with known.waiting(who, what) if timeout_s is not None else nullcontext():
                    async with asyncio.timeout(timeout_s):
                        result = await action()
            except STALL as error:
                if isinstance(error, ResponseError) and not is_passing(error):
                    raise
                known.begin(who, what, error, timeout_s)
                if on_state is not None:
                    on_state(False)
                await asyncio.sleep(delay * random.uniform(0.5, 1.5))
                delay = min(delay * 2, LONGEST_S, longest_s)
            else:
                known.end(who, what)
                if on_state is not None:
                    on_state(True)
                return result
    finally:
        known.forget(who)
