"""Sends the training thread's reports and proposals in their order. It runs in the I/O thread.

The run ignores an evaluation's result that arrives before the start of that evaluation, or after the request for the
best model. Concurrent commands use separate connections and can overtake each other, so one task sends them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from anabranch.queue.protocol.messages import Message

MAX_AT_ONCE = 32  # Messages share a round trip, so that a distant worker keeps up with a script's short steps.


class Results:
    """A queue that sends a worker's reports and proposals to the run in order. `flush` waits until all are sent."""

    def __init__(self, post_all: Callable[[Sequence[Message]], Awaitable[None]], tasks: asyncio.TaskGroup) -> None:
        self._post_all = post_all
        self._tasks = tasks
        self._waiting: list[Message] = []
        self._sending: asyncio.Task[None] | None = None

    def submit(self, message: Message) -> None:
        if message not in self._waiting[-1:]:  # A request is repeated throughout an outage.
            self._waiting.append(message)
        if self._sending is None or self._sending.done():
            self._sending = self._tasks.create_task(self._send(), name="client: send results")

    async def flush(self) -> None:
        """Wait until everything is sent. Cancelling this gives up on the rest."""
        if self._sending is not None:
            await self._sending

    async def _send(self) -> None:
        while batch := self._waiting[:MAX_AT_ONCE]:
            del self._waiting[:MAX_AT_ONCE]
            await self._post_all(batch)
