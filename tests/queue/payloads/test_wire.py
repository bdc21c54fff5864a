"""Payloads on blocking connections: as they were, or left to the ordinary way; nobody waits for what is cancelled."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
import subprocess
import threading
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

import numpy as np
import pytest
from redis.asyncio import Redis

from anabranch.errors import BlobCorrupt, BlobMissing, CommandRefused, ServerUnreachable
from anabranch.queue.client import connection
from anabranch.queue.client.connection import ServerInstance, at_slot, connect, wires_of
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads import blobs as module
from anabranch.queue.payloads import wire
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from benchmarks.common.ports import reserved_port
from tests.conftest import ServerFactory
from tests.support.network.ports import listens_or_ended
from tests.support.tools import redis_server_path, require
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

CHUNK = 100_000
SIZE = 3 * CHUNK + 7
TTL_S = 60.0


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)


@pytest.fixture
def payload() -> memoryview:
    return memoryview(np.random.default_rng(0).bytes(SIZE))


@asynccontextmanager
async def client(url: str, instance: ServerInstance | None = None) -> AsyncIterator[Redis]:
    redis = connect(RunUrl.parse(url), name="test", retries=0, instance=instance)
    yield redis
    await redis.aclose()


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "anabranch work"]


async def by_wire(redis: Redis, job: wire.Job) -> bool:
    wires = wires_of(redis)
    assert wires is not None
    return not await wires.carry([job], 10.0)


async def test_a_payload_goes_by_wire(redis: Redis, keys: Keys, payload: memoryview) -> None:
    """Nothing of it passes redis-py."""
    blobs = RedisBlobs(redis, keys)
    before = {entry["id"] for entry in await redis.client_list()}
    claim = await blobs.put("w", payload, "fp32", TTL_S)
    assert await blobs.get(claim, SIZE) == payload
    assert all([0 < await redis.pttl(key) <= TTL_S * 1000 for key in chunk_keys(keys, claim)])
    new = [entry for entry in await redis.client_list() if entry["id"] not in before]
    assert 1 <= len(new) <= wire.WIRES
    assert {entry["name"] for entry in new} == {"test"}
    assert {entry["cmd"] for entry in new} <= {"get", "set"}


async def test_any_number_of_connections_may_break(redis: Redis, keys: Keys, payload: memoryview) -> None:
    """redis-py's pools end at a hundred."""

    def breaks(line: wire.Wire) -> bool:
        raise ConnectionResetError

    for _ in range(101):
        assert not await by_wire(redis, breaks)
    assert await by_wire(redis, wire.store(keys.blob("w", "ab", 0), payload, 60_000))


async def test_what_is_not_there_or_of_another_length_is_left(redis: Redis, keys: Keys) -> None:
    name, into = keys.blob("w", "ab", 0), memoryview(bytearray(1000))
    assert not await by_wire(redis, wire.load(name, into))
    for size in (0, 1, 99, 100, 999, 1001, 10_000, 1_000_000):
        await redis.set(name, b"x" * size)
        assert not await by_wire(redis, wire.load(name, into)), size
    await redis.set(name, b"y" * 1000)
    assert await by_wire(redis, wire.load(name, into))
    assert into == b"y" * 1000
    await redis.delete(name)
    await redis.lpush(name, b"x")
    assert not await by_wire(redis, wire.load(name, into))


async def test_the_ordinary_way_says_what_is_wrong(redis: Redis, keys: Keys, payload: memoryview) -> None:
    blobs = RedisBlobs(redis, keys)
    claim = await blobs.put("w", payload, "fp32", TTL_S)
    second = chunk_keys(keys, claim)[1]
    await redis.setrange(second, 5, bytes([payload[CHUNK + 5] ^ 1]))
    with pytest.raises(BlobCorrupt, match=":1: BLAKE3 differs"):
        await blobs.get(claim, SIZE)
    await redis.delete(second)
    with pytest.raises(BlobMissing, match=":1 is gone"):
        await blobs.get(claim, SIZE)


async def test_a_refusal_is_said_as_always(server_factory: ServerFactory, payload: memoryview) -> None:
    server = server_factory()
    async with client(f"{server.url}?run=x") as admin:
        await admin.execute_command("ACL", "SETUSER", "few", "on", ">pw", "~*", "+@all", "-set")
        async with client(f"{server.url.replace('redis://', 'redis://few:pw@')}?run=x") as redis:
            with pytest.raises(CommandRefused, match="SET"):
                await RedisBlobs(redis, Keys("x")).put("w", payload, "fp32", TTL_S)


async def test_a_closed_connection_is_made_anew(redis: Redis, keys: Keys, payload: memoryview) -> None:
    blobs = RedisBlobs(redis, keys)
    claim = await blobs.put("w", payload, "fp32", TTL_S)
    await redis.client_kill_filter(skipme=True, _type="normal")
    assert await blobs.get(claim, SIZE) == payload


async def test_another_life_of_the_server_gets_nothing(server_factory: ServerFactory) -> None:
    server, part = server_factory(), memoryview(bytes(CHUNK))
    async with client(f"{server.url}?run=x", ServerInstance()) as redis:
        assert await by_wire(redis, wire.store("a", part, 60_000))
        server.kill()
        server.start()
        assert not await by_wire(redis, wire.store("b", part, 60_000))
        assert not await by_wire(redis, wire.store("b", part, 60_000))
    async with client(f"{server.url}?run=x") as redis:
        assert await redis.exists("b") == 0


async def test_cancelled_while_the_server_is_silent(server_factory: ServerFactory, payload: memoryview) -> None:
    """The thread ends, too."""
    server = server_factory()
    async with client(f"{server.url}?run=x") as redis:
        blobs = RedisBlobs(redis, Keys("x"))
        claim = await blobs.put("w", payload, "fp32", TTL_S)
        os.kill(server.pid, signal.SIGSTOP)
        try:
            fetching = asyncio.create_task(blobs.get(claim, SIZE))
            await wait_until(lambda: len(threads()) == wire.WIRES, "both threads wait")
            fetching.cancel()
            with pytest.raises(asyncio.CancelledError):
                await fetching
            await wait_until(lambda: not threads(), "the threads end")
        finally:
            os.kill(server.pid, signal.SIGCONT)
        assert await blobs.get(claim, SIZE) == payload


async def test_given_up_while_it_connects_to_a_silent_server(server_factory: ServerFactory) -> None:
    """There is no socket yet that could be closed from outside."""
    server = server_factory()
    async with client(f"{server.url}?run=x") as redis:
        wires = wires_of(redis)
        assert wires is not None
        line = wires._take()
        open_socket = line._connection._connect

        def opened() -> socket.socket:
            made: socket.socket = open_socket()
            line.give_up()
            return made

        line._connection._connect = opened
        os.kill(server.pid, signal.SIGSTOP)
        try:
            job = (0, wire.load("a", memoryview(bytearray(1))))
            ended = asyncio.create_task(asyncio.to_thread(line.work, deque([job]), failed := [], lambda: None))
            await asyncio.wait([ended], timeout=PATIENCE_S)
            assert ended.done()
        finally:
            os.kill(server.pid, signal.SIGCONT)
        assert (await ended, failed) == (False, [0])


async def test_a_handshake_that_is_never_answered_ends(monkeypatch):
    monkeypatch.setattr(connection, "CONNECT_S", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with client(f"rediss://127.0.0.1:{silent.getsockname()[1]}/0?run=run") as redis:
            assert await wires_of(redis).carry([wire.load("key", memoryview(bytearray(3)))], PATIENCE_S) == [0]
    await wait_until(lambda: not threads(), "its thread has ended")


async def test_closing_the_client_closes_its_wires(
    redis: Redis, run_url: str, keys: Keys, payload: memoryview
) -> None:
    before = len(await redis.client_list())
    async with client(run_url) as other:
        await RedisBlobs(other, keys).put("w", payload, "fp32", TTL_S)

    async def closed() -> bool:
        return len(await redis.client_list()) <= before

    await wait_until(closed, "the server has no more clients than before")


class Clock:
    """Time that passes while somebody sleeps."""

    def __init__(self) -> None:
        self.now = 100.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


async def test_a_limited_line_takes_its_time(
    run_url: str, keys: Keys, payload: memoryview, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "time", clock := Clock())
    async with client(f"{run_url}&max_upload=800kbit&max_download=1.6Mbit") as redis:
        assert await by_wire(redis, wire.store(keys.blob("w", "ab", 0), payload, 60_000))
        assert clock.now - 100 == pytest.approx(SIZE / 100_000, rel=0.01)
        before, into = clock.now, memoryview(bytearray(SIZE))
        assert await by_wire(redis, wire.load(keys.blob("w", "ab", 0), into))
        assert into == payload
        assert clock.now - before == pytest.approx(SIZE / 200_000, rel=0.01)


async def test_payloads_for_other_nodes_share_the_line(
    run_url: str, keys: Keys, payload: memoryview, monkeypatch: pytest.MonkeyPatch
) -> None:
    waited = list[float]()
    monkeypatch.setattr(wire, "time", SimpleNamespace(monotonic=lambda: 100.0, sleep=waited.append))
    async with client(f"{run_url}&max_upload=800kbit") as redis:
        for home in (0, 3):
            assert await by_wire(at_slot(redis, home), wire.store(keys.blob("w", "ab", 0), payload, 60_000))
    assert max(waited) == pytest.approx(2 * SIZE / 100_000, rel=0.01), "the second begins after the first"


@pytest.fixture
def tls_url(tmp_path: Path) -> Iterator[str]:
    """A server that speaks TLS, and nothing else."""
    program = require(redis_server_path(), "redis-server")
    key, certificate = tmp_path / "key.pem", tmp_path / "certificate.pem"
    making = f"openssl req -x509 -newkey rsa:2048 -nodes -days 2 -keyout {key} -out {certificate} -subj /CN=localhost"
    subprocess.run([*making.split(), "-addext", "subjectAltName=IP:127.0.0.1"], check=True, capture_output=True)
    options = f"--port 0 --tls-auth-clients no --tls-cert-file {certificate} --tls-key-file {key} --dir {tmp_path}"
    port = reserved_port()
    command = [program, *options.split(), "--save", "", "--tls-port", str(port)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    wait_until_sync(partial(listens_or_ended, server, port), "it listens or ends")
    assert server.poll() is None, "the server has ended"
    yield f"rediss://127.0.0.1:{port}/0?ssl_ca_certs={quote(str(certificate), safe='')}&run=x"
    server.terminate()
    server.wait(PATIENCE_S)


@pytest.mark.processes
async def test_under_tls(tls_url: str, payload: memoryview) -> None:
    async with client(tls_url) as redis:
        assert await by_wire(redis, wire.store("a", payload, 60_000))
        into = memoryview(bytearray(SIZE))
        assert await by_wire(redis, wire.load("a", into))
        assert into == payload


@pytest.mark.processes
async def test_a_certificate_that_is_not_trusted_is_named_with_the_options_for_it(tls_url: str) -> None:
    url = RunUrl.parse(re.sub(r"ssl_ca_certs=[^&]+&", "", tls_url))
    async with client(str(url)) as redis:
        with pytest.raises(ServerUnreachable, match=r"certificate .*\(self-signed certificate\).*&ssl_ca_certs=FILE"):
            await check_server(redis, url)
    async with client(f"{url}&ssl_cert_reqs=none") as redis:
        assert await redis.ping()


# --- without a server -------------------------------------------------------------------------------------


class Told:
    """A connection that has these bytes to read; `sent` is what it was told."""

    def __init__(self, reply: bytes) -> None:
        self.sent, self.left = b"", reply

    def send(self, *parts: memoryview) -> None:
        self.sent += b"".join(parts)

    def replied_ok(self) -> bool:
        return self.read(5) == b"+OK\r\n"

    def read(self, size: int) -> bytes:
        assert size <= len(self.left), "nobody waits for what does not come"
        data, self.left = self.left[:size], self.left[size:]
        return data

    def fill(self, into: memoryview) -> None:
        into[:] = self.read(into.nbytes)


@pytest.mark.parametrize("reply", [b"+OK\r\n", b"-OOM\r\n"])
def test_a_chunk_is_stored_by_one_command_with_its_end(reply: bytes) -> None:
    line: Any = Told(reply)
    assert wire.store("key", memoryview(b"chunk"), 7000)(line) is reply.startswith(b"+")
    assert line.sent == b"*5\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nchunk\r\n$2\r\nPX\r\n$4\r\n7000\r\n"


@pytest.mark.parametrize(
    ("reply", "whole", "left"),
    [
        (b"$1000\r\n" + bytes(1000) + b"\r\n", True, 0),
        (b"$1000\r\n" + bytes(1000) + b"XX", False, 0),
        (b"$-1\r\n", False, 0),
        (b"$1001\r\n" + bytes(1001) + b"\r\n", False, 1005),
    ],
    ids=["it is there", "it is longer than it says", "it is gone", "it is of another length"],
)
def test_no_more_is_read_than_a_chunk_of_that_length(reply: bytes, whole: bool, left: int) -> None:
    into, line = memoryview(bytearray(b"x" * 1000)), Told(reply)
    job: Any = wire.load("key", into)
    assert job(line) is whole
    assert line.sent == b"*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n"
    assert len(line.left) == left
    assert bytes(into) == (bytes(1000) if reply.startswith(b"$1000") else b"x" * 1000)


def test_a_limited_line_passes_a_little_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever sends: the second waits for the first, and a line that was idle has saved nothing up."""
    now, slept = 100.0, list[float]()

    def sleep(seconds: float) -> None:
        nonlocal now
        slept.append(round(seconds, 6))
        now += seconds

    monkeypatch.setattr(wire, "time", SimpleNamespace(monotonic=lambda: now, sleep=sleep))
    throttle = wire.Throttle(100_000)
    pieces = [piece.nbytes for piece in wire._pieces(memoryview(bytes(12_000)), throttle)]
    assert (pieces, slept) == ([5000, 5000, 2000], [0.05, 0.05, 0.02])
    now += 60
    throttle.wait(1000)
    assert slept[-1] == 0.01
    assert wire.Throttle(1000).part == 1500, "a packet"
    assert [piece.nbytes for piece in wire._pieces(memoryview(bytes(12_000)), None)] == [12_000]


async def test_a_download_does_not_wait_for_a_long_upload(redis, keys, payload):
    blobs = RedisBlobs(redis, keys)
    claim = await blobs.put("w", payload, "fp32", TTL_S)
    has_downloaded = threading.Event()
    uploading = []

    def slow_chunk(line):
        uploading.append(line)
        return has_downloaded.wait(PATIENCE_S)

    upload = asyncio.create_task(wires_of(redis).carry([slow_chunk] * wire.WIRES, 2 * PATIENCE_S, is_upload=True))
    await wait_until(lambda: len(uploading) == wire.WIRES, "the upload has all its connections")
    assert await blobs.get(claim, SIZE) == payload
    has_downloaded.set()
    assert await upload == []
