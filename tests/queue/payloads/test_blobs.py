"""Payloads: what comes out is what went in, or an error that says what is wrong."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from functools import partial
from typing import Any

import numpy as np
import pytest
from blake3 import blake3
from redis.asyncio import Redis

from anabranch.errors import BlobCorrupt, BlobMissing
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.payloads import blobs as module
from anabranch.queue.payloads.blobs import RedisBlobs, check_claim, make_claim
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import Claim, Stop, encode
from anabranch.spec import LONGEST_S, LimitsSpec, RunSpec
from tests.support.wait import wait_until

CHUNK = 256
TTL_S = 60.0


@pytest.fixture
def blobs(redis: Redis, keys: Keys, monkeypatch: pytest.MonkeyPatch) -> RedisBlobs:
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    return RedisBlobs(redis, keys)


def payload(size: int) -> memoryview:
    return memoryview(np.random.default_rng(size).bytes(size))


@pytest.mark.parametrize("size", [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 7 * CHUNK + 3])
async def test_a_payload_comes_back_as_it_was(redis: Redis, keys: Keys, blobs: RedisBlobs, size: int) -> None:
    data = payload(size)
    claim = await blobs.put("w", data, "fp32", TTL_S)
    assert claim.bytes == size
    assert await blobs.get(claim, size) == data
    chunks = chunk_keys(keys, claim)
    assert len(chunks) == max(1, -(-size // CHUNK))
    lengths = [await redis.strlen(key) for key in chunks]
    assert sum(lengths) == size
    assert max(lengths) <= CHUNK


async def test_other_items_than_bytes_are_taken_as_bytes(blobs: RedisBlobs) -> None:
    numbers = np.arange(200, dtype=np.float32)
    claim = await blobs.put("w", numbers.data, "fp32", TTL_S)
    fetched = await blobs.get(claim, numbers.nbytes)
    np.testing.assert_array_equal(np.frombuffer(fetched, np.float32), numbers)


async def test_every_upload_has_an_id_of_its_own(blobs: RedisBlobs) -> None:
    claims = [await blobs.put("w", payload(10), "fp32", TTL_S) for _ in range(3)]
    assert len({claim.id for claim in claims}) == 3
    assert len({claim.digest for claim in claims}) == 1


@pytest.mark.parametrize("gone", [0, 2])
async def test_a_missing_chunk_is_named(redis: Redis, keys: Keys, blobs: RedisBlobs, gone: int) -> None:
    claim = await blobs.put("w", payload(3 * CHUNK), "fp32", TTL_S)
    key = chunk_keys(keys, claim)[gone]
    await redis.delete(key)
    with pytest.raises(BlobMissing, match=f"{key.split('}')[1]} is gone"):
        await blobs.get(claim, 3 * CHUNK)


async def test_one_changed_byte_is_found(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    data = payload(3 * CHUNK)
    claim = await blobs.put("w", data, "fp32", TTL_S)
    await redis.setrange(chunk_keys(keys, claim)[1], 17, bytes([data[CHUNK + 17] ^ 1]))
    with pytest.raises(BlobCorrupt, match=r":1: BLAKE3 differs from the blob reference"):
        await blobs.get(claim, 3 * CHUNK)


@pytest.mark.parametrize("change", [-1, 1])
async def test_a_chunk_of_another_length_is_found(redis: Redis, keys: Keys, blobs: RedisBlobs, change: int) -> None:
    claim = await blobs.put("w", payload(2 * CHUNK), "fp32", TTL_S)
    await redis.set(chunk_keys(keys, claim)[0], bytes(CHUNK + change))
    with pytest.raises(BlobCorrupt, match=f"has {CHUNK + change} bytes, {CHUNK} expected"):
        await blobs.get(claim, 2 * CHUNK)


async def test_no_more_is_read_than_was_claimed(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    """A key may hold anything its owner put there, up to 512 MB."""
    claim = await blobs.put("w", payload(CHUNK), "fp32", TTL_S)
    await redis.set(chunk_keys(keys, claim)[0], bytes(100 * CHUNK))
    with pytest.raises(BlobCorrupt, match=f"has {CHUNK + 1} bytes, {CHUNK} expected"):
        await blobs.get(claim, CHUNK)


async def test_a_key_of_another_kind_is_no_chunk(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    claim = await blobs.put("w", payload(CHUNK), "fp32", TTL_S)
    key = chunk_keys(keys, claim)[0]
    await redis.delete(key)
    await redis.lpush(key, b"x")
    with pytest.raises(BlobCorrupt, match="is not a chunk"):
        await blobs.get(claim, CHUNK)


class NoServer:
    """Whatever asks it for anything fails the test."""

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"fetched with {name}")


def _changed(claim: Claim, **fields: Any) -> Claim:
    return claim.model_copy(update=fields)


@pytest.mark.parametrize(
    ("fields", "limit", "words"),
    [
        ({}, 599, "blob of 600 bytes, at most 599 expected"),
        ({"bytes": 10**15}, 600, "at most 600 expected"),
        ({"bytes": 100}, 600, "claims 3 chunks"),
        ({"chunk_bytes": 1}, 600, "claims 3 chunks of 1"),
        ({"hashes": []}, 600, "claims 0 chunks"),
        ({"digest": bytes(32)}, 600, "digest does not match"),
        ({"hashes": [bytes(32)] * 3}, 600, "digest does not match"),
    ],
)
async def test_a_wrong_claim_is_refused_before_a_byte_is_fetched(
    keys: Keys, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], limit: int, words: str
) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    claim = _changed(make_claim("w", payload(600), "fp32"), **fields)
    server: Any = NoServer()
    with pytest.raises(BlobCorrupt, match=words):
        await RedisBlobs(server, keys).get(claim, limit)


def test_swapped_chunks_do_not_match_the_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    claim = make_claim("w", payload(2 * CHUNK), "fp32")
    check_claim(claim, 2 * CHUNK)
    with pytest.raises(BlobCorrupt, match="digest"):
        check_claim(_changed(claim, hashes=claim.hashes[::-1]), 2 * CHUNK)


def test_the_hashes_are_plain_blake3(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", 2)
    claim = make_claim("w", memoryview(b"abc"), "fp32")
    parts = [blake3(b"ab").digest(), blake3(b"c").digest()]
    assert claim.hashes == parts
    assert claim.digest == blake3(b"".join(parts)).digest()


def test_the_claim_of_any_payload_fits_into_an_envelope(monkeypatch: pytest.MonkeyPatch) -> None:
    """Larger payloads get larger chunks, not more than an envelope can list."""
    monkeypatch.setattr(module, "CHUNK_BYTES", 1)
    claim = make_claim("w", memoryview(bytes(100_000)), "fp32")
    assert len(claim.hashes) <= 1024
    check_claim(claim, 100_000)
    assert 34 * len(claim.hashes) + len(encode(Stop(reason=""), "r")) < 64 * 1024


async def test_an_upload_runs_out_unless_refreshed(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    claim = await blobs.put("w", payload(3 * CHUNK), "fp32", 5.0)
    left = [await redis.pttl(key) for key in chunk_keys(keys, claim)]
    assert all(0 < ms <= 5000 for ms in left)
    assert await blobs.refresh(claim, TTL_S)
    left = [await redis.pttl(key) for key in chunk_keys(keys, claim)]
    assert all(5000 < ms <= TTL_S * 1000 for ms in left)


async def test_a_server_takes_the_longest_life_that_settings_allow(blobs: RedisBlobs) -> None:
    """Stored runs have what the first release took: whatever a server does."""
    assert RunSpec(limits=LimitsSpec(blob_ttl_s=LONGEST_S, superseded_ttl_s=LONGEST_S)).limits.blob_ttl_s > 1e15
    claim = await blobs.put("w", payload(10), "fp32", LONGEST_S)
    assert await blobs.refresh(claim, LONGEST_S)
    await blobs.delete(claim)


async def test_refreshing_says_whether_a_chunk_is_gone(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    claim = await blobs.put("w", payload(3 * CHUNK), "fp32", TTL_S)
    await redis.delete(chunk_keys(keys, claim)[1])
    assert not await blobs.refresh(claim, TTL_S)


async def test_put_again_heals_a_blob(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    data = payload(3 * CHUNK)
    claim = await blobs.put("w", data, "fp32", TTL_S)
    await redis.delete(*chunk_keys(keys, claim)[1:])
    await blobs.put_again(claim, data, TTL_S)
    assert await blobs.get(claim, 3 * CHUNK) == data


async def test_a_deleted_blob_leaves_nothing(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    claim = await blobs.put("w", payload(3 * CHUNK), "fp32", TTL_S)
    await blobs.delete(claim)
    assert await redis.exists(*chunk_keys(keys, claim)) == 0


async def test_several_blobs_are_deleted_together(blobs: RedisBlobs) -> None:
    claims = [await blobs.put(owner, payload(2 * CHUNK), "fp32", TTL_S) for owner in "vwx"]
    await blobs.delete(*claims[:2])
    assert [await blobs.has(claim) for claim in claims] == [False, False, True]


async def test_large_payloads_are_hashed_off_the_loop(
    redis: Redis, keys: Keys, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: set[str] = set()
    plain = blake3

    def watched(data: Any) -> Any:
        if len(data) > 1000:  # not the digest of a few digests
            threads.add("loop" if threading.current_thread() is threading.main_thread() else "thread")
        return plain(data)

    blobs = RedisBlobs(redis, keys)
    data = payload(200_000)
    with monkeypatch.context() as patch:
        patch.setattr(module, "blake3", watched)
        claim = await blobs.put("w", data, "fp32", TTL_S)
        assert threads == {"thread"}
    with monkeypatch.context() as patch:
        patch.setattr(module, "check_claim", lambda *_: None)
        patch.setattr(module, "blake3", watched)
        threads.clear()
        assert await blobs.get(claim, 200_000) == data
        assert threads == {"thread"}


@pytest.fixture
def slow_network(redis: Redis, keys: Keys, blobs: RedisBlobs, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Transfers end only when every chunk of the owner "home" was refreshed meanwhile; lists these."""
    monkeypatch.setattr(module, "_REFRESHES", 1000)
    carry, refreshed = blobs._carry, list[str]()

    async def slowly(*arguments: Any, **named: Any) -> None:
        await carry(*arguments, **named)
        async for key in redis.scan_iter(match=keys.prefix + "blob:home:*", count=1000):
            await redis.pexpire(key, 5_000)
            await wait_until(partial(_lives_longer, redis, key), f"{key} is refreshed")
            refreshed.append(key.decode())

    monkeypatch.setattr(blobs, "_carry", slowly)
    return refreshed


async def test_what_takes_longer_to_send_than_it_lives_does_not_run_out(
    keys: Keys, blobs: RedisBlobs, slow_network: list[str]
) -> None:
    claim = await blobs.put("home", payload(3 * CHUNK), "fp32", TTL_S)
    assert sorted(slow_network) == chunk_keys(keys, claim)


async def test_what_takes_longer_to_fetch_than_it_lives_does_not_run_out(
    redis: Redis, keys: Keys, blobs: RedisBlobs, slow_network: list[str]
) -> None:
    """It may be superseded while a slow network brings it."""
    claim = make_claim("home", payload(3 * CHUNK), "fp32")
    await RedisBlobs(redis, keys).put_again(claim, payload(3 * CHUNK), TTL_S)
    assert await blobs.get(claim, 3 * CHUNK) == payload(3 * CHUNK)
    assert sorted(slow_network) == chunk_keys(keys, claim)


async def test_keeping_payloads_gives_none_an_end(
    redis: Redis, keys: Keys, blobs: RedisBlobs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The version that a member fetches has no time to live, and must not get one."""
    monkeypatch.setattr(module, "_REFRESHES", 1000)
    kept, runs_out = [await blobs.put("w", payload(10), "fp32", TTL_S) for _ in range(2)]
    [for_good], [short] = chunk_keys(keys, kept), chunk_keys(keys, runs_out)
    await redis.persist(for_good)
    await redis.pexpire(short, 5_000)
    async with blobs.keeping([kept, runs_out], TTL_S):
        await wait_until(partial(_lives_longer, redis, short), "the other one is refreshed")
    assert await redis.pttl(for_good) == -1


async def _lives_longer(redis: Redis, key: str | bytes) -> bool:
    return bool(await redis.pttl(key) > 5_000)


def test_payloads_are_spread_by_their_size_and_small_ones_lie_with_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    nobody: Any = None
    blobs, size = RedisBlobs(nobody, Keys("run")), module.INLINE_BYTES + 1
    assert blobs._next_slot(size) == 0, "there is no cluster"
    monkeypatch.setattr(module, "extra_slots_of", lambda redis: (3, 5))
    assert {blobs._next_slot(module.INLINE_BYTES) for _ in range(5)} == {0}
    assert sorted(blobs._next_slot(size) for _ in range(3)) == [0, 3, 5]
    large = blobs._next_slot(3 * size)
    others = Counter(blobs._next_slot(size) for _ in range(6))
    assert others == dict.fromkeys({0, 3, 5} - {large}, 3), "until all have as much"


async def test_a_repair_reads_only_the_chunks_that_differ(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    data = payload(3 * CHUNK + 5)
    claim, own = await blobs.put("w", data, "fp32", TTL_S), bytearray(data)
    own[CHUNK] ^= 1
    own[-1] ^= 1
    chunks = chunk_keys(keys, claim)
    await redis.delete(chunks[0], chunks[2])
    assert await blobs.repair(claim, memoryview(own)) == data


async def test_a_repair_verifies_what_it_reads(redis: Redis, keys: Keys, blobs: RedisBlobs) -> None:
    data = payload(2 * CHUNK)
    claim = await blobs.put("w", data, "fp32", TTL_S)
    await redis.set(chunk_keys(keys, claim)[1], bytes(data[:CHUNK]), ex=60)
    with pytest.raises(BlobCorrupt, match="BLAKE3 differs"):
        await blobs.repair(claim, memoryview(bytearray(data[:CHUNK]) + bytes(CHUNK)))
    with pytest.raises(BlobCorrupt, match="513 expected"):
        await blobs.repair(claim, memoryview(bytearray(2 * CHUNK + 1)))


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_failed_chunk_ends_the_others_and_never_hides_a_cancellation(redis, blobs, monkeypatch, is_cancelled):
    """A caller that saw the chunk's error instead of its cancellation would retry, and never shut down."""
    begun, ended = [], []

    async def store(key, *_, **__):
        begun.append(key)
        try:
            await asyncio.sleep(0 if len(begun) == 2 else LONGEST_S)
            if is_cancelled:
                uploading.cancel()
            raise ConnectionError("the upload failed")
        finally:
            ended.append(key)

    monkeypatch.setattr(redis, "set", store)
    uploading = asyncio.create_task(blobs.put("w", payload(2 * CHUNK), "fp32", 60))
    with pytest.raises(asyncio.CancelledError if is_cancelled else ConnectionError):
        await uploading
    assert ended == begun[::-1]
