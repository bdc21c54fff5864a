"""Stores payloads as chunks under blob keys, referenced by a `Claim` and verified with BLAKE3.

The owner refreshes an upload's TTL until it learns the outcome. Transfers refresh it too, since a slow one may
outlast it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from blake3 import blake3
from redis.exceptions import RedisError

from anabranch._util.loops import INLINE_BYTES, off_loop, run_all
from anabranch.errors import BlobCorrupt, BlobMissing, CommandRefused, ServerError
from anabranch.queue.client.connection import MIN_BULK_BYTES, at_once, at_slot, extra_slots_of, value_limit, wires_of
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.payloads import wire
from anabranch.queue.protocol.keys import blob_slot, payload_id
from anabranch.queue.protocol.messages import Claim

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.protocol.keys import Keys

CHUNK_BYTES = 4 * 1024 * 1024
_MAX_CHUNKS = 1024  # per blob, so that its reference fits in an envelope
_CHUNK_S = 180.0  # for one chunk: two at a time come through at 0.4 Mbit/s
_CONCURRENT = 4  # parallel chunks on the fallback path
_KEEP_S = 60.0  # minimum TTL during a download
_REFRESHES = 3.0  # refreshes per TTL


def make_claim(
    owner: str,
    data: memoryview,
    codec: str,
    blob_id: str | None = None,
    most_bytes: int | None = None,
    hashes: list[bytes] | None = None,
) -> Claim:
    """Build a blob reference. CPU-bound unless the chunk `hashes` are given.

    `most_bytes` is the server's value limit. It is exceeded if there would be too many chunks; the server's error
    then names the setting to raise.
    """
    chunk_bytes = _chunk_bytes(data.nbytes, most_bytes)
    data = data.cast("B")
    hashes = hashes or [_hash(part) for part in _chunks(data, chunk_bytes)]
    return Claim(
        owner=owner,
        id=blob_id or secrets.token_hex(12),
        bytes=data.nbytes,
        chunk_bytes=chunk_bytes,
        codec=codec,
        hashes=hashes,
        digest=_hash(b"".join(hashes)),
    )


def digest_of(data: memoryview, chunk_bytes: int) -> bytes:
    """Compute the digest that a blob reference would have with this chunk size."""
    return _hash(b"".join(_hash(part) for part in _chunks(data.cast("B"), chunk_bytes)))


def _chunk_bytes(size: int, most_bytes: int | None) -> int:
    return max(min(CHUNK_BYTES, most_bytes or CHUNK_BYTES), -(-size // _MAX_CHUNKS))


def _hash(part: memoryview | bytes) -> bytes:
    return blake3(part).digest()


def check_claim(claim: Claim, limit_bytes: int) -> None:
    """Validate a reference's size and consistency before fetching."""
    if claim.bytes > limit_bytes:
        raise BlobCorrupt(f"blob of {claim.bytes} bytes, at most {limit_bytes} expected")
    if len(claim.hashes) != max(1, -(-claim.bytes // claim.chunk_bytes)):
        raise BlobCorrupt(f"blob of {claim.bytes} bytes claims {len(claim.hashes)} chunks of {claim.chunk_bytes}")
    if _hash(b"".join(claim.hashes)) != claim.digest:
        raise BlobCorrupt("digest does not match the chunk hashes")


class RedisBlobs:
    """Stores large payloads as hashed chunks, in plain string keys of a Redis server."""

    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self._wires = wires_of(redis)
        self._slots: dict[int, RedisBlobs] = {0: self}
        self._uploaded = Counter[int]()  # bytes uploaded, by payload slot
        self._knows_limit = False
        self._known_limit: int | None = None  # in bytes per value; None if the server does not tell

    def _at(self, slot: int) -> RedisBlobs:
        """Return the store of a payload slot. Raises `BlobMissing` if the run has no such slot."""
        if slot not in self._slots:
            if slot not in extra_slots_of(self._redis):
                raise BlobMissing(f"the run keeps no payloads in {self._keys.at(slot)}")
            there = RedisBlobs(at_slot(self._redis, slot), self._keys)
            there._slots = {slot: there}
            self._slots[slot] = there
        return self._slots[slot]

    def _next_slot(self, size: int) -> int:
        """Pick the least used slot. Payloads are few and uneven, so random placement would be unbalanced."""
        if size <= INLINE_BYTES or not (slots := extra_slots_of(self._redis)):
            return 0
        slot = min((0, *slots), key=lambda slot: (self._uploaded[slot], secrets.randbits(32)))
        self._uploaded[slot] += size
        return slot

    async def put(self, owner: str, data: memoryview, codec: str, ttl_s: float) -> Claim:
        """Upload under a fresh id; every chunk expires after `ttl_s` unless refreshed or kept."""
        data = data.cast("B")
        if self._knows_limit and data.nbytes > MIN_BULK_BYTES:  # Asking would leave the link idle for a round trip.
            with suppress(CommandRefused):  # The server's limit may have been lowered.
                return await self._put(owner, data, codec, ttl_s, self._known_limit)
        return await self._put(owner, data, codec, ttl_s, await self._most_bytes(data.nbytes))

    async def _put(self, owner: str, data: memoryview, codec: str, ttl_s: float, most: int | None) -> Claim:
        slot = self._next_slot(data.nbytes)
        blob_id = payload_id(slot)
        parts = _chunks(data, _chunk_bytes(data.nbytes, most))
        keys = [self._keys.blob(owner, blob_id, number) for number in range(len(parts))]
        hashes = [b""] * len(parts)
        try:
            await self._at(slot)._store(keys, parts, ttl_s, hashes)
        except BaseException:  # A server answers too long a command by closing the connection.
            self._knows_limit = False
            raise
        return make_claim(owner, data, codec, blob_id, most, hashes)

    async def leave(self, key: str, data: bytes, ttl_s: float, outdated: Sequence[str]) -> bool:
        """Store a small payload under a key that its readers know, and delete the `outdated` keys. Returns True."""
        deletions = [("UNLINK", earlier) for earlier in outdated]
        await at_once(self._redis, [("SET", key, data, "PX", int(ttl_s * 1000)), *deletions])
        return True

    async def peek(self, key: str) -> bytes:
        """Return what `leave` has stored under this key so far, which may be nothing."""
        [data] = await at_once(self._redis, [("GET", key)])
        return bytes(data or b"")

    async def _most_bytes(self, size: int) -> int | None:
        if size <= MIN_BULK_BYTES:
            return None
        limit = await value_limit(self._redis)
        self._known_limit = None if limit is None else limit.bytes
        self._knows_limit = True
        return self._known_limit

    async def digests(self, payloads: Sequence[memoryview]) -> list[bytes]:
        """Return the digests that `put` would give these payloads, in one round trip."""
        most = await self._most_bytes(max(data.nbytes for data in payloads))
        return [await off_loop(data.nbytes, digest_of, data, _chunk_bytes(data.nbytes, most)) for data in payloads]

    async def claim_by_content(self, owner: str, data: memoryview, codec: str, number: int) -> Claim:
        """Return a reference for `put_again`. Its id depends only on the bytes and the `number`."""
        most = await self._most_bytes(data.nbytes)
        claim = await off_loop(data.nbytes, make_claim, owner, data, codec, None, most)
        slots = (0, *extra_slots_of(self._redis))
        content = _hash(b"%d:%s" % (number, claim.digest))
        return claim.model_copy(update={"id": payload_id(slots[number % len(slots)], content)})

    async def put_again(self, claim: Claim, data: memoryview, ttl_s: float) -> None:
        """Upload the bytes of a reference that exists already."""
        there = self._at(blob_slot(claim.id))
        await there._store(chunk_keys(self._keys, claim), _chunks(data.cast("B"), claim.chunk_bytes), ttl_s)

    async def _store(
        self, keys: list[str], parts: list[memoryview], ttl_s: float, hashes: list[bytes] | None = None
    ) -> None:
        """Upload the chunks and append their hashes to `hashes`."""
        ttl_ms = int(ttl_s * 1000)

        def job(number: int) -> wire.Job:
            store = wire.store(keys[number], parts[number], ttl_ms)

            def work(line: wire.Wire) -> bool:
                if hashes is not None:
                    hashes[number] = _hash(parts[number])
                return store(line)

            return work

        async def plainly(number: int) -> None:
            if hashes is not None:
                hashes[number] = hashes[number] or await off_loop(parts[number].nbytes, _hash, parts[number])
            await self._redis.set(keys[number], parts[number], px=ttl_ms)

        async with self._keeping(lambda: keys, ttl_s):
            await self._carry(parts, job, plainly, is_upload=True)

    async def get(self, claim: Claim, limit_bytes: int, keep_s: float = _KEEP_S) -> memoryview:
        """Fetch and verify a blob, raising `BlobCorrupt` or `BlobMissing`. `keep_s` is its shortest possible TTL."""
        check_claim(claim, limit_bytes)
        buffer = np.empty(claim.bytes, np.uint8).data
        await self._at(blob_slot(claim.id))._load(claim, buffer, range(len(claim.hashes)), keep_s)
        return buffer

    async def repair(self, claim: Claim, buffer: memoryview, keep_s: float = _KEEP_S) -> memoryview:
        """Like `get`, but into a `buffer` of the blob's size, and only the chunks that differ from its content."""
        check_claim(claim, buffer.nbytes)
        if claim.bytes != buffer.nbytes:
            raise BlobCorrupt(f"blob of {claim.bytes} bytes, {buffer.nbytes} expected")
        hashes = await off_loop(buffer.nbytes, lambda: [_hash(part) for part in _chunks(buffer, claim.chunk_bytes)])
        differing = [number for number, found in enumerate(hashes) if found != claim.hashes[number]]
        if differing:
            await self._at(blob_slot(claim.id))._load(claim, buffer, differing, keep_s)
        return buffer

    async def _load(self, claim: Claim, buffer: memoryview, numbers: Sequence[int], keep_s: float) -> None:
        """Download and verify these chunks of a blob."""
        chunks = list(
            zip(chunk_keys(self._keys, claim), _chunks(buffer, claim.chunk_bytes), claim.hashes, strict=True)
        )
        keys, parts, hashes = zip(*(chunks[number] for number in numbers), strict=True)

        def job(number: int) -> wire.Job:
            load = wire.load(keys[number], parts[number])
            return lambda line: load(line) and _hash(parts[number]) == hashes[number]

        async def plainly(number: int) -> None:
            key = keys[number]
            part = parts[number]
            part[:] = await self._read_chunk(key, part.nbytes)
            if await off_loop(part.nbytes, _hash, part) != hashes[number]:
                raise BlobCorrupt(f"{key}: BLAKE3 differs from the blob reference")

        async with self._keeping(lambda: list(keys), keep_s):
            await self._carry(list(parts), job, plainly, is_upload=False)

    async def _carry(
        self,
        parts: list[memoryview],
        job: Callable[[int], wire.Job],
        plainly: Callable[[int], Awaitable[None]],
        *,
        is_upload: bool,
    ) -> None:
        """Transfer chunks on the fast path, and repeat failures through redis-py (`plainly`) for proper errors."""
        left = list(range(len(parts)))
        wires = self._wires
        if wires is not None and (wires.limited or sum(part.nbytes for part in parts) > INLINE_BYTES):
            left = await wires.carry([job(number) for number in left], _CHUNK_S, is_upload=is_upload)
        slots = asyncio.Semaphore(_CONCURRENT)

        async def one(number: int) -> None:
            async with slots, asyncio.timeout(_CHUNK_S):
                await plainly(number)

        await run_all(map(one, left), "blob chunk")

    async def _read_chunk(self, key: str, size: int) -> bytes:
        """Read a chunk, but at most one byte more than expected: a key may hold anything its owner put there."""
        try:
            data: Any = await self._redis.getrange(key, 0, size)
            gone = not data and await self._redis.exists(key) == 0
        except CommandRefused as error:
            if error.code != "WRONGTYPE":
                raise
            raise BlobCorrupt(f"{key} is not a chunk: {error}") from None
        if gone:
            raise BlobMissing(f"{key} is gone")
        if len(data) != size:
            raise BlobCorrupt(f"{key} has {len(data)} bytes, {size} expected")
        return bytes(data)

    async def has(self, claim: Claim) -> bool:
        """Whether the server has every chunk of this blob."""
        there = self._at(blob_slot(claim.id))
        return all(await at_once(there._redis, [("EXISTS", key) for key in chunk_keys(self._keys, claim)]))

    async def refresh(self, claim: Claim, ttl_s: float) -> bool:
        """Restart the TTL; False if a chunk is gone."""
        try:
            return await self._at(blob_slot(claim.id))._expire(chunk_keys(self._keys, claim), ttl_s)
        except BlobMissing:
            return False

    @asynccontextmanager
    async def keeping(self, claims: Sequence[Claim], ttl_s: float) -> AsyncIterator[None]:
        """While the block runs none of these payloads expires, nor any that is added to the list meanwhile."""
        slots = {0, *extra_slots_of(self._redis)}

        def there(slot: int) -> list[str]:
            return [key for claim in claims if blob_slot(claim.id) == slot for key in chunk_keys(self._keys, claim)]

        async with AsyncExitStack() as stack:
            for slot in slots:
                await stack.enter_async_context(self._at(slot)._keeping(partial(there, slot), ttl_s))
            yield

    @asynccontextmanager
    async def _keeping(self, keys: Callable[[], list[str]], ttl_s: float) -> AsyncIterator[None]:
        async def refresh() -> None:
            while True:
                await asyncio.sleep(ttl_s / _REFRESHES)
                # The transfer itself reports server and permission errors.
                with suppress(RedisError, OSError, ServerError):
                    async with asyncio.timeout(ttl_s / _REFRESHES):
                        await self._expire(keys(), ttl_s, longer=True)

        refreshing = asyncio.create_task(refresh(), name="refresh payload TTLs")
        try:
            yield
        finally:
            refreshing.cancel()

    async def _expire(self, keys: list[str], ttl_s: float, *, longer: bool = False) -> bool:
        """Set the TTL of all chunks in one round trip. `longer` only extends TTLs, and never adds one."""
        rest = (int(ttl_s * 1000), *(("GT",) if longer else ()))
        return all(await at_once(self._redis, [("PEXPIRE", key, *rest) for key in keys]))

    async def delete(self, *claims: Claim) -> None:
        """Delete these blobs, with one command for each payload slot."""
        keys = defaultdict[int, list[str]](list)
        for claim in claims:
            keys[blob_slot(claim.id)] += chunk_keys(self._keys, claim)
        for slot, names in keys.items():
            await self._at(slot)._redis.unlink(*names)


def _chunks(data: memoryview, chunk_bytes: int) -> list[memoryview]:
    return [data[start : start + chunk_bytes] for start in range(0, max(1, data.nbytes), chunk_bytes)]
