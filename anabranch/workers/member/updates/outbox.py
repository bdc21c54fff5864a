"""Sends an incarnation's contributions and declines, and keeps each contribution until it has an outcome.

Payload TTLs are refreshed until then. After a broadcast gap, pending contributions are resent, which is idempotent.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from anabranch._util.faults import fail_at
from anabranch._util.loops import off_loop
from anabranch.errors import ServerError
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol import messages
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.updates.ledger import Ledger
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.updates.transfers import Transfers

log = logging.getLogger("anabranch.worker")

Post = Callable[[messages.Message], Awaitable[None]]


class _SentUpdate(NamedTuple):
    message: messages.Contribution
    payload: memoryview | None  # if it is kept for another upload


@dataclass(eq=False, repr=False)
class Outbox:
    """Uploads a worker's contributions one at a time, in order. On a slow link, only each fragment's newest waits.

    Only the I/O thread uses it, while `run` is running. `submit` queues a contribution. `_upload` stores its
    payload, and `_announce` posts the message that refers to it, during the next upload. `settle` records the run's
    verdict, and `discard` then deletes the payload. Until that verdict, `send_again` can repeat the message and, if
    necessary, the upload.
    """

    connection: RunConnection
    payloads: Payloads
    incarnation: int
    ledger: Ledger
    post: Post
    ttl_s: float
    on_sent: Callable[[int], None]  # receives the size of each upload
    on_free: Callable[[], None]  # called when the queue becomes empty
    transfers: Transfers
    is_closed: bool = field(default=False, init=False)
    # A number stands for the contribution that is waiting for that fragment.
    _queue: asyncio.Queue[int | DeclinedCall] = field(default_factory=asyncio.Queue, init=False)
    _waiting: dict[int, Outgoing] = field(default_factory=dict, init=False)  # by fragment
    _under_way: tuple[int, int] | None = field(default=None, init=False)  # fragment and base of the current upload
    _posts: asyncio.Queue[Callable[[], Awaitable[None]]] = field(default_factory=asyncio.Queue, init=False)
    _unannounced: int = field(default=0, init=False)  # uploads whose message is not posted yet
    _unsettled: dict[tuple[int, int, int], _SentUpdate] = field(
        default_factory=dict, init=False
    )  # by contribution key

    def submit(self, item: Outgoing | DeclinedCall) -> None:
        """Queue an item from the learner. Must be called in the I/O thread."""
        if self.is_closed:
            return
        if isinstance(item, DeclinedCall):
            self._queue.put_nowait(item)
            return
        earlier = self._waiting.get(item.fragment)
        if earlier is None:
            self._queue.put_nowait(item.fragment)
        else:  # The new contribution takes the earlier one's place in the queue.
            base = earlier.work.base
            if base != item.work.base and not self._was_sent(item.fragment, base):
                self.ledger.withdraw(item.fragment, base)
        self._waiting[item.fragment] = item

    async def run(self) -> None:
        """Upload and announce the queued contributions in order, and keep their payloads alive, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._refresh(), name="outbox: refresh payloads")
            tasks.create_task(self._post_in_order(), name="outbox: post messages")
            while True:
                item = await self._queue.get()
                if isinstance(item, DeclinedCall):
                    self._posts.put_nowait(partial(self.post, item.message(self.incarnation)))
                else:
                    outgoing = self._waiting.pop(item)
                    self._under_way = (item, outgoing.work.base)
                    await self._upload(outgoing)
                    del outgoing  # it may be large
                    self._under_way = None
                self._queue.task_done()
                if self._queue.empty():
                    self.on_free()

    async def _post_in_order(self) -> None:
        """A post takes a round trip, in which the link would otherwise be idle."""
        while True:
            post = await self._posts.get()
            await post()
            del post  # It may hold a large update.
            self._posts.task_done()

    @property
    def is_uploading(self) -> bool:
        return self._under_way is not None or bool(self._waiting) or self._unannounced > 0

    def _was_sent(self, fragment: int, base: int) -> bool:
        """Whether a contribution on this base is in flight. Its outcome then covers all of that base's tokens."""
        return self.sent(fragment, base) or self._under_way == (fragment, base)

    def close(self) -> None:
        """Ignore further items. Those that were submitted are still sent."""
        self.is_closed = True

    async def flush(self) -> None:
        """Return once everything that was submitted is sent."""
        await self._queue.join()
        await self._posts.join()

    async def _upload(self, item: Outgoing) -> None:
        work = item.work
        fail_at("worker before upload")
        encoded = item.encoded
        if encoded.packed:  # Even a small one may have to wait for its device, which must not block the event loop.
            data = await asyncio.to_thread(item.payload)
        else:
            data = await off_loop(4 * encoded.size, item.payload)
        put = partial(self.payloads.put, self.connection.name, data, encoded.codec, self.ttl_s)
        with self.transfers.measured("up", encoded.size):
            claim = await self.connection.persist(put, "upload a contribution", bounded=False)
        fail_at("worker after upload")
        await self._posts.join()  # Otherwise the updates would pile up behind a post that stalls.
        # An earlier answer on the same base may have been merged during the upload.
        if self.ledger.has_outcome(item.fragment, work.base, work.push):
            await self._discard(claim)
            return
        message = item.message(self.incarnation, claim)
        earlier = self._unsettled.get(message.key)
        self._unsettled[message.key] = _SentUpdate(message, data if item.kept else None)
        self._unannounced += 1
        self._posts.put_nowait(partial(self._announce, item, message, earlier))

    async def _announce(self, item: Outgoing, message: messages.Contribution, earlier: _SentUpdate | None) -> None:
        encoded = item.encoded
        await self.post(message)
        self._unannounced -= 1
        self.on_sent(message.claim.bytes)
        if earlier is not None:
            await self._discard(earlier.message.claim)
        if item.needed_again and not encoded.packed:
            await off_loop(4 * encoded.size, encoded.as_sent)  # decode now, to spare the training thread

    def sent(self, fragment: int, base: int) -> bool:
        """Whether an answer on this base waits for its outcome."""
        return (fragment, base, 0) in self._unsettled

    def settle(self, verdicts: Sequence[messages.Verdict]) -> list[messages.Claim]:
        """Record outcomes in the ledger, and return the payloads that can be deleted."""
        done = []
        for verdict in verdicts:
            if verdict.incarnation != self.incarnation:
                continue
            key = verdict.fragment, verdict.base, verdict.push_number
            if not verdict.applied and not self.ledger.has_outcome(*key):
                if messages.Rejection.of(verdict.reason).is_routine:
                    level = logging.DEBUG
                else:
                    level = logging.WARNING
                log.log(level, "fragment %d rejected: %s", verdict.fragment, verdict.reason)
            self.ledger.record_outcome(verdict)
            sent = self._unsettled.pop(key, None)
            if sent is not None:
                done.append(sent.message.claim)
        return done

    async def discard(self, claims: Sequence[messages.Claim]) -> None:
        """Delete payloads. If that fails, their TTL removes them."""
        for claim in claims:
            await self._discard(claim)

    async def send_all_again(self) -> None:
        """After a gap: send again whatever has no outcome."""
        for key in list(self._unsettled):
            await self.send_again(*key)

    async def send_again(self, fragment: int, base: int, push: int = 0) -> None:
        """Resend a contribution that the synchronizer could not read, this time through the main server."""
        sent = self._unsettled.get((fragment, base, push))
        if sent is None:
            return
        message, data = sent
        own = self.payloads.own
        if not await self.connection.persist(partial(own.refresh, message.claim, self.ttl_s), "refresh a payload"):
            if data is None:
                return
            put = partial(own.put_again, message.claim, data, self.ttl_s)
            await self.connection.persist(put, "upload again", bounded=False)
        await self.post(message)

    async def _refresh(self) -> None:
        while True:
            await asyncio.sleep(self.ttl_s / 3)
            for message, _ in list(self._unsettled.values()):
                refresh = partial(self.payloads.refresh, message.claim, self.ttl_s)
                await self.connection.persist(refresh, "refresh a payload")  # bounded: its connection may be dead

    async def _discard(self, claim: messages.Claim) -> None:
        with suppress(ServerError, *STALL):  # the TTL will remove it
            async with asyncio.timeout(REPLY_S):
                await self.payloads.delete(claim)
