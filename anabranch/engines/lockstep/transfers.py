"""Lets the training thread begin uploads and downloads in the I/O thread, and look at their results."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Any

from anabranch.errors import PayloadError, ServerError
from anabranch.queue.client.retries import STALL
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.messages import Claim, Message
from anabranch.workers.session.controls import Controls

POLL_S = 0.05  # for signals and for the job's end. Deals and transfers wake the thread at once.
RATE_SAMPLES = 5
MIN_TIMED_BYTES = 1 << 20  # The time of a smaller gradient is mostly a round trip, which no codec shortens.
TRIAL_BYTES = tuple(1 << bits for bits in range(18, 25))  # A link is tried with these payloads,
TRIAL_S = 0.2  # until one takes so long,
TRIAL_ROUND_TRIPS = 10  # and so many round trips. A shorter one may only show how slowly TCP's window widens.
STATE_TTL_S = 3600.0  # The host takes it off once it has accepted the snapshot.
OUTPUTS_TTL_S = 60.0
OUTPUTS_POLL_S = 0.001


class StepTransfers:
    """The transfers of one worker in lockstep, and its waits. Each transfer wakes the training thread when it ends.

    Attributes:
        stays_until: A worker that has been asked to leave goes on waiting until this time.
    """

    def __init__(self, controls: Controls, duties: Sequence[Callable[[], None]] | None) -> None:
        """The `duties` are called during each wait, and may move the worker. With None, a lost host ends the wait."""
        self.stays_until = -math.inf
        self._controls = controls
        self._duties = duties
        self._payloads: Payloads | None = None  # The I/O thread creates it.
        self._uplink = asyncio.Lock()  # Fragments go in their order, so that the host can sum the first one early.
        self._uploads: list[Future[Any]] = []
        self._downloads: dict[str, Future[memoryview | None]] = {}  # by the payload's id
        self._outputs: dict[str, int] = {}  # the keys of those that it has left, with the lineage of their step
        self._rates: deque[float] = deque(maxlen=RATE_SAMPLES)

    @property
    def upload_rate(self) -> float:
        """The bytes per second of the last uploads, or 0 before the first."""
        return median(self._rates.copy() or [0.0])

    @property
    def must_stop(self) -> bool:
        """Whether the run has stopped, or this worker must leave it."""
        client = self._controls.client
        if client.stopped is not None or (self._duties is None and client.is_host_lost):
            return True
        return self._controls.stopped() is not None and time.monotonic() >= self.stays_until

    def await_news(self) -> None:
        """Wait briefly for a message or a transfer's end, and raise any error of the I/O thread."""
        wake = self._controls.membership.wake
        wake.wait(POLL_S)
        wake.clear()
        self._controls.background.check()
        for upload in self._uploads:
            if upload.done() and not upload.cancelled():
                upload.result()
        for duty in self._duties or ():
            duty()

    def await_all(self, futures: Sequence[Future[Any]]) -> bool:
        """Return whether the transfers have ended before this worker had to leave or to move."""
        while not all(future.done() for future in futures):
            if self.must_stop:
                return False
            self.await_news()
        return not any(future.cancelled() for future in futures)

    def try_link(self, limit_bytes: int) -> None:
        """Measure the link before the first gradient, so that the host can choose a codec or do without lockstep."""
        connection = self._controls.client.connection

        async def upload_s(size: int) -> float:
            put = partial(self._route().put, connection.name, memoryview(os.urandom(size)), "fp32", STATE_TTL_S)
            began = time.monotonic()
            claim = await connection.persist(put, "try the link", bounded=False)
            seconds = max(time.monotonic() - began, 1e-6)
            await connection.persist(partial(self._route().delete, claim), "try the link")
            return seconds

        async def measure() -> None:
            round_trip_s = min([await upload_s(4), await upload_s(4)])  # The first one opens the connection.
            await upload_s(TRIAL_BYTES[0])  # Larger payloads have a connection of their own.
            rate = 0.0
            for size in (size for size in TRIAL_BYTES if size <= limit_bytes):
                seconds = await upload_s(size)
                rate = max(rate, size / max(seconds - round_trip_s, seconds / 4))
                if seconds > max(TRIAL_S, TRIAL_ROUND_TRIPS * round_trip_s):
                    break
            self._rates.append(rate)

        if limit_bytes >= TRIAL_BYTES[0]:
            self._uploads.append(self._begin(measure()))
            self.await_all(self._uploads)

    def _begin[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        future = self._controls.background.begin(work) or Future()  # The caller notices that the thread has ended.
        future.add_done_callback(lambda _: self._controls.membership.wake.set())
        return future

    def _route(self) -> Payloads:
        if self._payloads is None:
            self._payloads = self._controls.client.connection.payloads(self._controls.membership.incarnation().record)
        return self._payloads

    def post(self, message: Message) -> None:
        incarnation = self._controls.membership.incarnation()
        self._controls.background.call_soon(partial(incarnation.send_result, message))

    def upload_gradient(
        self, payload: memoryview, codec: str, announce: Callable[[Claim], Sequence[Message]]
    ) -> None:
        """Upload a fragment, and then post the messages that `announce` returns for it."""
        client = self._controls.client
        connection = client.connection
        incarnation = self._controls.membership.incarnation()

        async def upload() -> None:
            put = partial(
                self._route().put, connection.name, payload, codec, incarnation.record.spec.limits.blob_ttl_s
            )
            async with self._uplink:
                began = time.monotonic()
                claim = await connection.persist(put, "upload a gradient", bounded=False)
                if payload.nbytes >= MIN_TIMED_BYTES:
                    self._rates.append(payload.nbytes / max(time.monotonic() - began, 1e-6))
            client.count_sent(payload.nbytes)
            for message in announce(claim):
                incarnation.send_result(message)

        self._uploads.append(self._begin(upload()))

    def store(self, payload: memoryview, codec: str) -> Claim | None:
        """Upload a part of a snapshot to the run's main server, and wait. None means that this worker must not."""
        connection = self._controls.client.connection
        put = partial(connection.blobs.put, connection.name, payload, codec, STATE_TTL_S)
        upload = self._begin(connection.persist(put, "upload a snapshot", bounded=False))
        self._uploads.append(upload)
        return upload.result() if self.await_all([upload]) else None

    def download(self, claim: Claim, limit_bytes: int) -> Future[memoryview | None]:
        """Begin a download, unless it has begun. Its result is None if the server no longer has the payload."""

        async def download() -> memoryview | None:
            get = partial(self._route().get_anywhere, claim, limit_bytes)
            try:
                return await self._controls.client.connection.persist(get, "download from the host", bounded=False)
            except PayloadError:
                return None

        if claim.id not in self._downloads:
            self._downloads[claim.id] = self._begin(download())
        return self._downloads[claim.id]

    def leave_outputs(self, lineage: int, place: str, payload: bytes) -> None:
        """Begin to store a call's outputs, and delete those of earlier steps. Others can do without them."""
        connection = self._controls.client.connection
        key = connection.keys.outputs(connection.name, place)
        outdated = [earlier for earlier, of_step in self._outputs.items() if of_step != lineage]
        self._outputs = {earlier: lineage for earlier in (*self._outputs, key) if earlier not in outdated}

        async def leave() -> None:
            with suppress(*STALL, ServerError):
                await self._route().leave(key, payload, OUTPUTS_TTL_S, outdated)

        if payload or outdated:
            self._uploads.append(self._begin(leave()))

    def collect_outputs(self, worker: str, place: str) -> Future[bytes]:
        """Wait for what another worker leaves. The result is empty if the server fails."""
        key = self._controls.client.connection.keys.outputs(worker, place)

        async def collect() -> bytes:
            with suppress(*STALL, ServerError):
                while not (payload := await self._route().peek(key)):  # noqa: ASYNC110 (The server has no such wait.)
                    await asyncio.sleep(OUTPUTS_POLL_S)
                return payload
            return b""

        return self._begin(collect())

    def forget(self) -> None:
        """Cancel the transfers of a deal that is over, and free their memory."""
        for future in (*self._uploads, *self._downloads.values()):
            future.cancel()
        self._uploads = []
        self._downloads = {}

    def forget_host(self) -> None:
        """Prepare for another host, whose connections belong to another event loop."""
        self.forget()
        self._payloads = None
        self._uplink = asyncio.Lock()
