"""Short random delays that make rare orders of events common: `make flaky KINDS=stalls`.

A busy process slows everything down evenly, and so reveals few races. This module delays single event loops, jobs of
thread pools and commands to the server, and varies transfer times and polling. A loaded machine can do all of that.
"""

from __future__ import annotations

import asyncio
import functools
import os
import random
from concurrent.futures import thread
from time import monotonic, sleep  # Some tests replace these attributes of the module.

from redis.asyncio.connection import AbstractConnection

from tests.support import wait

VARIABLE = "TESTS_STALL"
LOOP_STALL_S, BETWEEN_LOOP_STALLS_S = 0.15, 0.7
DELAY_S, DELAYED_SHARE = 0.06, 0.12
SLOW_TRANSFER_S, SLOW_SHARE = 0.1, 0.5  # Much slower transfers would change how a job ends.
POLLS_S, POLL_PHASE_S = (0.001, 0.12), 2.0

_random = random.SystemRandom()  # Forks must not stall in step, and the tests' own generators must not advance.


def enable_if_asked() -> None:
    """Add the delays to this process and its forks, if the environment asks for them."""
    if os.environ.get(VARIABLE):
        _stall_loops()
        _delay_jobs()
        _delay_commands()
        _slow_down_some_links()
        _vary_polling()


def _stall_loops() -> None:
    run_once = asyncio.BaseEventLoop._run_once

    def stalling(loop):
        due = vars(loop).get("_next_stall")
        if due is None or monotonic() >= due:
            if due is not None:
                sleep(_random.uniform(0, LOOP_STALL_S))
            loop._next_stall = monotonic() + _random.expovariate(1 / BETWEEN_LOOP_STALLS_S)
        run_once(loop)

    asyncio.BaseEventLoop._run_once = stalling


def _delay_jobs() -> None:
    run = thread._WorkItem.run

    def delayed(*arguments):
        if _random.random() < DELAYED_SHARE:
            sleep(_random.uniform(0, DELAY_S))
        run(*arguments)

    thread._WorkItem.run = delayed


def _delay_commands() -> None:
    send = AbstractConnection.send_packed_command

    @functools.wraps(send)
    async def delayed(connection, *arguments, **options):
        if _random.random() < DELAYED_SHARE:
            try:
                await asyncio.sleep(_random.uniform(0, DELAY_S))
            except asyncio.CancelledError:
                await connection.disconnect(nowait=True)  # redis-py does so when a slow write is cancelled.
                raise
        await send(connection, *arguments, **options)

    AbstractConnection.send_packed_command = delayed


def _slow_down_some_links() -> None:
    """Put some workers into push mode, as a lack of CPU time does."""
    from anabranch.workers.member import incarnation

    class SlowTransfers(incarnation.Transfers):
        def __init__(self, sizes):
            super().__init__(sizes)
            self._extra_s = SLOW_TRANSFER_S if _random.random() < SLOW_SHARE else 0.0

        def _takes_s(self, way):
            seconds = super()._takes_s(way)
            return seconds and seconds + self._extra_s

    incarnation.Transfers = SlowTransfers


def _vary_polling() -> None:
    """Let a test notice what it waits for either at once, before it is stored, or long afterwards."""
    pause_s = wait._pause_s

    def varied(began, least_s):
        phase = int(monotonic() / POLL_PHASE_S) % len(POLLS_S)
        return pause_s(began, POLLS_S[phase] if least_s == wait.POLL_S else least_s)

    wait._pause_s = varied
