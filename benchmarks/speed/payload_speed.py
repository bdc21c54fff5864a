"""Compares a verified payload round trip through a persistent server with a plain socket relay."""

from __future__ import annotations

import asyncio
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import numpy as np

from anabranch._util.loops import run_async
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.messages import Claim, pack, unpack
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from benchmarks.common import live
from benchmarks.common.rows import Row, in_turns, ratio

PART = 1 << 20  # bytes that the relay passes on at a time
TTL_S = 600.0


def rows(quick: bool) -> Iterator[Row]:
    size, repeats = (1 << 20, 1) if quick else (64 << 20, 9)
    data = memoryview(np.random.default_rng(0).bytes(size))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = EmbeddedServer(ServerOptions(folder / "server"))
        server.start()
        stack.callback(server.stop)
        url = f"{server.url}?run=bench"
        relay = live.start(["benchmarks.speed.payload_speed", "relay", str(folder)])
        stack.callback(live.end, [relay])
        port = int(live.until(lambda: _read(folder / "port"), "the relay listens"))
        there = live.start(["benchmarks.speed.payload_speed", "there", url, str(port), str(size)])
        stack.callback(live.end, [there])
        plain = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
        with asyncio.Runner(loop_factory=_loop) as runner:
            redis = connect(RunUrl.parse(url), name="here")
            blobs, back = RedisBlobs(redis, Keys("bench")), np.empty(size, np.uint8).data

            async def by_redis() -> None:
                await _post(redis, "there", await blobs.put("w", data, "fp32", TTL_S))
                claim = await _next(redis, "back")
                await blobs.get(claim, size)
                await blobs.delete(claim)

            def by_relay() -> None:
                plain.sendall(data)
                fill(plain, back)

            seconds = in_turns({"redis": lambda: runner.run(by_redis()), "relay": by_relay}, repeats)
            runner.run(redis.aclose())
    speeds = {way: 2 * size / 1e9 / taken for way, taken in seconds.items()}
    yield ratio(
        f"payload of {size >> 20} MB round trip",
        speeds["redis"] / speeds["relay"],
        "relay of plain sockets",
        f"{speeds['redis']:.2f} of {speeds['relay']:.2f} GB/s",
        least=0.5,
    )


def _loop() -> asyncio.AbstractEventLoop:
    import uvloop

    return uvloop.new_event_loop()


def _read(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def fill(stream: socket.socket, into: memoryview) -> None:
    while into.nbytes:
        into = into[stream.recv_into(into, into.nbytes, socket.MSG_WAITALL) :]


async def _post(redis: Any, name: str, claim: Claim) -> None:
    await redis.rpush(name, pack(claim.model_dump()))


async def _next(redis: Any, name: str) -> Claim:
    return Claim.model_validate(unpack((await redis.blpop([name]))[1]))


def there(url: str, port: str, size: str) -> None:
    """The other end: takes payloads, and sends each back by the way it came."""
    plain, buffer = socket.create_connection(("127.0.0.1", int(port))), np.empty(int(size), np.uint8).data

    def by_relay() -> None:
        with suppress(OSError):
            while True:
                fill(plain, buffer)
                plain.sendall(buffer)

    async def by_redis() -> None:
        redis = connect(RunUrl.parse(url), name="there")
        blobs = RedisBlobs(redis, Keys("bench"))
        while True:
            claim = await _next(redis, "there")
            data = await blobs.get(claim, int(size))
            await blobs.delete(claim)
            await _post(redis, "back", await blobs.put("v", data, "fp32", TTL_S))

    threading.Thread(target=by_relay, daemon=True).start()
    run_async(by_redis())


def relay(folder: str) -> None:
    """Passes on what the first connection sends to the second, and back."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = Path(folder) / "port"
        port.with_suffix(".new").write_text(str(listener.getsockname()[1]))
        port.with_suffix(".new").rename(port)
        ends = [listener.accept()[0] for _ in range(2)]

    def pass_on(source: socket.socket, target: socket.socket) -> None:
        buffer = memoryview(bytearray(PART))
        while count := source.recv_into(buffer):
            target.sendall(buffer[:count])

    threading.Thread(target=pass_on, args=ends, daemon=True).start()
    pass_on(ends[1], ends[0])


if __name__ == "__main__":
    (relay if sys.argv[1] == "relay" else there)(*sys.argv[2:])
