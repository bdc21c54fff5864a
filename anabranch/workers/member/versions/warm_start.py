"""Requests and serves inner optimizer state for a warm start, in the I/O thread.

The training thread checks `wanted` and `arrived` at step boundaries, and replies with `give` and `tried`. State is
sent as one payload per fragment to bound memory use, and offered as a list of blob references.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from anabranch.errors import MalformedMessage, PayloadError
from anabranch.merge.fragments import Fragment
from anabranch.queue.protocol import messages
from anabranch.workers.member.connection import RunConnection

log = logging.getLogger("anabranch.worker")

PART_CODEC = "optimizer part"  # codec of a payload: safetensors, see `optimizer_state`
PART_LIST_CODEC = "optimizer parts"  # codec of the msgpack list of their references
TRIES = 3
PATIENCE_S = 20.0  # for one try: a peer answers at a step boundary, and uploads
SHARED_S = 30.0  # an upload is reused for other joiners for this long
UPLOAD_S = 60.0  # upload timeout
TTL_S = 180.0
WAIT_S = 60.0  # maximum delay of a joiner's first step
ASK_AGAIN_S = 1.0  # The host then says if the peer has stopped making steps.
_LATE = 2  # a peer is skipped after this many timeouts

Post = Callable[[messages.Message], Awaitable[None]]
Parts = Iterator[memoryview]


@dataclass(frozen=True)
class StateFragment:
    """One fragment of a peer's optimizer state, downloaded for a warm start."""

    data: memoryview
    first: bool
    last: bool


class StateStore(Protocol):
    """Access to a session's possibly sharded optimizer state, at step boundaries."""

    def parts(self) -> Parts:
        """Copy the state. Another thread serializes the parts lazily. Raises `StateUnusable`."""

    def take(self, part: StateFragment) -> int | None:
        """Accept a part. The last one loads the state and returns the number of parameters covered. Raises
        `StateUnusable`, leaving the optimizer unchanged."""

    def drop(self) -> None:
        """Discard the parts of an incomplete state."""


def limit_bytes(fragments: Sequence[Fragment]) -> int:
    """Return the size limit of a part: four 8-byte values per parameter, plus a header."""
    return max(32 * fragment.size + 4096 * len(fragment.tensors) for fragment in fragments) + 65_536


class WarmStart:
    """Fetches a peer's optimizer state when this worker joins, and serves its own to later joiners."""

    def __init__(
        self, connection: RunConnection, incarnation: int, post: Post, on_change: Callable[[], None], *, wished: bool
    ) -> None:
        """`wished` enables requesting a state. `on_change` wakes the training thread."""
        self._connection = connection
        self._incarnation = incarnation
        self._post = post
        self.wanted = False  # the next boundary must copy the local state
        self.arrived: StateFragment | None = None  # the next boundary must load this part
        self.over = not wished  # nothing will arrive any more
        self.discard_parts = False  # the next boundary must drop the parts received so far
        self._on_change = on_change
        self._offers: asyncio.Queue[messages.PeerState] = asyncio.Queue()
        self._tried: asyncio.Queue[str | None] = asyncio.Queue()
        self._asked: dict[int, int] = {}  # timeouts by peer incarnation
        self._not_from: dict[int, None] = {}
        self._for: set[int] = set()  # incarnations that wait for ours
        self._busy = False  # from wanting a copy to the end of its upload
        self._claim: messages.Claim | None = None  # the last upload
        self._uploaded_at = 0.0
        self._work: asyncio.Queue[Parts | str | None] = asyncio.Queue()

    # --- as a joiner --------------------------------------------------------------------------------------

    def receive(self, message: messages.SendState | messages.PeerState) -> None:
        """Take a message about optimizer states from the broadcast."""
        match message:
            case messages.SendState(to=to) if to == self._incarnation:
                self._asked.setdefault(message.incarnation, 0)
            case messages.SendState() if message.incarnation == self._incarnation:
                self._wish_of(message.to)
            case messages.PeerState(to=to, incarnation=peer) if to == self._incarnation and not self.over:
                if not peer or (peer in self._asked and peer not in self._not_from):
                    self._offers.put_nowait(message)

    async def seek(self, fragments: Sequence[Fragment]) -> None:
        """Ask peers until a state is loaded or no candidate is left."""
        taken = False
        for _ in range(TRIES):
            try:
                offer = await asyncio.wait_for(self._ask(), PATIENCE_S)
            except TimeoutError:
                self._note_silence()
                continue
            if not offer.incarnation:
                log.info("no warm start: %s", offer.reason)
                break
            reason = await self._try(offer, fragments)
            taken = reason is None
            if taken or self.over:
                break
            log.warning("no warm start from incarnation %d: %s", offer.incarnation, reason)
            self._not_from[offer.incarnation] = None
        self.over = True
        self.discard_parts = not taken
        self._on_change()

    async def _ask(self) -> messages.PeerState:
        while True:
            await self._post(messages.StateRequest(incarnation=self._incarnation, not_from=list(self._not_from)))
            with suppress(TimeoutError):
                return await asyncio.wait_for(self._offers.get(), ASK_AGAIN_S)

    def _note_silence(self) -> None:
        for peer in self._asked:
            self._asked[peer] += 1
            if self._asked[peer] >= _LATE:
                self._not_from[peer] = None

    async def _try(self, offer: messages.PeerState, fragments: Sequence[Fragment]) -> str | None:
        """Fetch and load a state part by part. Returns the reason on failure."""
        if offer.claim is None:
            return offer.reason
        if offer.claim.codec != PART_LIST_CODEC:
            return f"it has the format {offer.claim.codec!r} of another release"
        try:
            listed = await self._fetch(offer.claim, len(fragments) * messages.ENVELOPE_LIMIT)
            claims = messages.read_claims(bytes(listed), "parts of an optimizer state")
            if not 0 < len(claims) <= len(fragments) or any(claim.owner != offer.claim.owner for claim in claims):
                return f"it has {len(claims)} parts; expected 1 to {len(fragments)}, all owned by the peer"
            async with self._connection.blobs.keeping(claims, TTL_S):
                for number, claim in enumerate(claims, 1):
                    first = number == 1
                    last = number == len(claims)
                    self.arrived = StateFragment(
                        await self._fetch(claim, limit_bytes(fragments)), first=first, last=last
                    )
                    self._on_change()
                    reason = await self._tried.get()
                    if reason is not None:
                        return reason
        except (PayloadError, MalformedMessage) as error:
            return str(error)
        return None

    async def _fetch(self, claim: messages.Claim, limit: int) -> memoryview:
        get = partial(self._connection.blobs.get, claim, limit)
        return await self._connection.persist(get, "fetch a peer's optimizer state", bounded=False)

    def tried(self, reason: str | None) -> None:
        """Report the result of loading `arrived`: None, or the reason for failure."""
        self._tried.put_nowait(reason)

    def came_too_late(self) -> None:
        """Cancel the transfer, because the state is no longer needed."""
        self.over = True
        self._tried.put_nowait("it came too late")

    # --- as a peer ----------------------------------------------------------------------------------------

    def _wish_of(self, joiner: int) -> None:
        """Register a request. Concurrent requests share one copy."""
        self._for.add(joiner)
        if self._busy:
            return
        self._busy = True
        if self._claim is not None and time.monotonic() - self._uploaded_at < SHARED_S:
            self._work.put_nowait(None)
        else:
            self.wanted = True
            self._on_change()

    def give(self, state: Parts | str) -> None:
        """Queue a copy of the state for upload, or the reason why there is none."""
        self._work.put_nowait(state)

    async def serve(self) -> None:
        """Answer state requests until cancelled."""
        while True:
            reason = await self._prepare()
            self._busy = False
            joiners = sorted(self._for)
            self._for = set()
            claim = self._claim if not reason else None
            for joiner in joiners:
                await self._post(
                    messages.StateOffer(incarnation=self._incarnation, to=joiner, claim=claim, reason=reason)
                )

    async def _prepare(self) -> str:
        """Upload a queued state, and return an error or "". Old uploads may be in use, so they expire by TTL."""
        state = await self._work.get()
        if state is None:
            return ""
        if isinstance(state, str):
            return state[: messages.REASON_LIMIT]
        try:
            async with asyncio.timeout(UPLOAD_S):  # and no second try: training does not depend on it
                claims: list[messages.Claim] = []
                while (part := await asyncio.to_thread(next, state, None)) is not None:
                    claims.append(await self._upload(part, PART_CODEC))
                    del part  # before the next one is made
                listed = messages.pack([claim.model_dump() for claim in claims])
                self._claim = await self._upload(memoryview(listed), PART_LIST_CODEC)
        except Exception as error:
            log.warning("could not send the optimizer state to a joining worker: %r", error)
            return f"its state could not be uploaded ({type(error).__name__})"
        self._uploaded_at = time.monotonic()
        return ""

    async def _upload(self, data: memoryview, codec: str) -> messages.Claim:
        return await self._connection.blobs.put(self._connection.name, data, codec, TTL_S)
