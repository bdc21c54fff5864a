"""Zero-copy transfer of payload chunks over blocking connections.

redis-py copies a reply several times and needs the GIL every few kilobytes, waiting milliseconds for the training
thread each time. Here a chunk is one system call without the GIL, and the same threads hash it. Failed chunks are
returned to the caller, which repeats them through redis-py for error reporting and retries.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any

import redis
from redis.exceptions import RedisError

from anabranch._util.loops import in_daemon_thread
from anabranch.queue.client.internals import socket_of, without_library_name
from anabranch.queue.client.url import Address, RunUrl, bytes_per_s

WIRES = 2  # connections per client and direction: one chunk is hashed while another is transferred
_PART_S = 0.05  # burst length under a rate limit
_NOTHING_BYTES = 5  # length of the shortest GET reply, "$-1\r\n"

Job = Callable[["Wire"], bool]
"""Carries one chunk over a wire; False if that did not work."""


def store(key: str, part: memoryview, ttl_ms: int) -> Job:
    """Build a job that SETs `key` to `part` with a TTL."""
    name = key.encode()
    ttl = b"%d" % ttl_ms
    head = b"*5\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n" % (len(name), name, part.nbytes)
    tail = b"\r\n$2\r\nPX\r\n$%d\r\n%s\r\n" % (len(ttl), ttl)

    def job(wire: Wire) -> bool:
        wire.send(memoryview(head), part, memoryview(tail))
        return wire.replied_ok()

    return job


def load(key: str, into: memoryview) -> Job:
    """Fill `into` with the value of `key`; nothing more is read if that is of another length."""
    name = key.encode()
    wanted = b"$%d\r\n" % into.nbytes

    def job(wire: Wire) -> bool:
        wire.send(memoryview(b"*2\r\n$3\r\nGET\r\n$%d\r\n%s\r\n" % (len(name), name)))
        first = wire.read(min(len(wanted), _NOTHING_BYTES))
        if not wanted.startswith(first) or first + wire.read(len(wanted) - len(first)) != wanted:
            return False
        wire.fill(into)
        return wire.read(2) == b"\r\n"

    return job


class Throttle:
    """A byte rate limit shared by threads."""

    def __init__(self, bytes_per_s: float) -> None:
        self.part = max(1500, int(bytes_per_s * _PART_S))
        self._bytes_per_s = bytes_per_s
        self._free_at = 0.0
        self._lock = Lock()

    def wait(self, size: int) -> None:
        """Block until `size` more bytes are allowed."""
        with self._lock:  # others may queue behind us: we wait for our own turn only
            until = max(time.monotonic(), self._free_at) + size / self._bytes_per_s
            self._free_at = until
        time.sleep(max(0.0, until - time.monotonic()))


class Wires:
    """A pool of Redis connections for payloads: up to `WIRES` per direction, so no download waits for an upload."""

    def __init__(
        self, url: RunUrl, name: str, greet: Callable[[Any], None], connect_s: float, tls: dict[str, Any]
    ) -> None:
        """`greet` is redis-py's `redis_connect_func`, and `tls` holds its TLS options."""
        rates = (bytes_per_s(url.max_upload), bytes_per_s(url.max_download))
        self._throttles = [Throttle(rate) if rate else None for rate in rates]
        self.limited = any(rates)  # then even the smallest payload has to pass here
        self._pool = redis.ConnectionPool.from_url(
            url.server,
            client_name=name,
            max_connections=2**31,  # the pool also counts broken connections; the slots are the real limit
            protocol=2,
            socket_timeout=connect_s,  # for the TLS handshake only
            socket_connect_timeout=connect_s,
            redis_connect_func=greet,
            **tls,
            **without_library_name(),
        )
        self._free: list[Wire] = []
        self._wires: list[Wire] = []  # all wires that may be connected
        self._upload_slots = asyncio.Semaphore(WIRES)
        self._download_slots = asyncio.Semaphore(WIRES)
        self._closed = False

    def derive(self, subclass: Callable[[type[Any]], type[Any]]) -> None:
        """Replace the connection class, to route connections to a cluster node or through a tunnel."""
        self._pool.connection_class = subclass(self._pool.connection_class)

    def share_line(self, other: Wires) -> None:
        """Share the rate limits of `other`."""
        self._throttles = other._throttles

    def leave(self, node: Address) -> None:
        """Abort transfers to other nodes."""
        for wire in self._wires:
            if wire.node not in (None, node):
                wire.give_up()

    async def carry(self, jobs: Sequence[Job], job_s: float, *, is_upload: bool = False) -> list[int]:
        """Do all jobs. Returns those that did not work or were not tried. TimeoutError if none ends for `job_s`."""
        left = deque(enumerate(jobs))
        failed = list[int]()
        slots = self._upload_slots if is_upload else self._download_slots
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(None) as patience, asyncio.TaskGroup() as group:

                def progress() -> None:
                    """Restart the timeout, which excludes the initial wait for a free wire."""
                    with suppress(RuntimeError):  # it is over
                        patience.reschedule(loop.time() + job_s)

                for _ in range(min(WIRES, len(jobs))):
                    group.create_task(self._work(slots, left, failed, progress), name="payload")
        finally:
            rest = [number for number, _ in left]
            left.clear()
        return failed + rest

    async def _work(
        self, slots: asyncio.Semaphore, left: deque[tuple[int, Job]], failed: list[int], progress: Callable[[], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        async with slots:
            progress()
            wire = self._take()
            sound = False
            try:
                notify = partial(loop.call_soon_threadsafe, progress)
                sound = await in_daemon_thread(lambda: wire.work(left, failed, notify))
            finally:
                if sound and not self._closed:
                    self._free.append(wire)
                else:
                    wire.give_up()

    def _take(self) -> Wire:
        while self._free:
            wire = self._free.pop()
            if not wire.over:
                return wire
        wire = Wire(self._pool.make_connection(), *self._throttles)
        self._wires = [*(other for other in self._wires if not other.over), wire]
        return wire

    def close(self) -> None:
        """Close the idle connections. Busy ones close when their job ends."""
        self._closed = True
        while self._free:
            self._free.pop().give_up()


class Wire:
    """One blocking Redis connection for payload chunks, and the thread that uses it."""

    def __init__(self, connection: Any, up: Throttle | None = None, down: Throttle | None = None) -> None:
        self._connection = connection
        self._greet = connection.redis_connect_func
        connection.redis_connect_func = self._connected
        self._up = up
        self._down = down
        self._lock = Lock()
        self._busy = False
        self._over = False

    # --- for jobs -----------------------------------------------------------------------------------------

    def send(self, *parts: memoryview) -> None:
        for part in parts:
            for piece in _pieces(part, self._up):
                self._connection.send_packed_command([piece], check_health=False)

    def replied_ok(self) -> bool:
        return bool(self._connection.read_response() == b"OK")

    def read(self, size: int) -> bytes:
        """Read a reply without redis-py's parser, which holds nothing back between a reply and the next command."""
        buffer = bytearray(size)
        self.fill(memoryview(buffer))
        return bytes(buffer)

    def fill(self, into: memoryview) -> None:
        """Fill the buffer: in one call, unless the connection is encrypted or has a limit."""
        sock = socket_of(self._connection)
        flags = 0 if isinstance(sock, ssl.SSLSocket) else socket.MSG_WAITALL
        for piece in _pieces(into, self._down):
            while piece.nbytes:
                count = sock.recv_into(piece, piece.nbytes, flags)
                if count == 0:
                    raise ConnectionResetError("the server closed the connection")
                piece = piece[count:]

    # --- for `Wires` --------------------------------------------------------------------------------------

    def work(self, left: deque[tuple[int, Job]], failed: list[int], progress: Callable[[], object]) -> bool:
        """Take jobs until none is left or one fails; whether the connection can still be used. In its own thread."""
        with self._lock:
            self._busy = True
            sound = True
        while sound and left and not self._over:
            with suppress(IndexError):  # somebody else took the last one
                number, job = left.popleft()
                sound = self._attempt(job)
                if not sound:
                    failed.append(number)
                with suppress(RuntimeError):  # the loop is closed: nobody waits any more
                    progress()
        with self._lock:
            self._busy = False
            if not sound or self._over:
                self._connection.disconnect()
        return sound

    def _attempt(self, job: Job) -> bool:
        try:
            self._connection.connect()  # no-op if already connected
            return job(self)
        except RedisError, OSError:
            return False

    def _connected(self, connection: Any) -> None:
        """Check for an abort during the connect, because the handshake that follows has no timeout."""
        with self._lock:
            over = self._over
        if over:
            raise redis.ConnectionError("aborted while connecting")
        connection.socket_timeout = None
        socket_of(connection).settimeout(None)
        self._greet(connection)

    @property
    def over(self) -> bool:
        return self._over

    @property
    def node(self) -> Address | None:
        """The connected address, or None."""
        if socket_of(self._connection) is None:
            return None
        return (self._connection.host, self._connection.port)

    def give_up(self) -> None:
        """Close the connection from any thread, failing reads and writes in progress."""
        with self._lock:
            self._over = True
            if not self._busy:
                self._connection.disconnect()
            elif (sock := socket_of(self._connection)) is not None:
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)


def _pieces(part: memoryview, throttle: Throttle | None) -> Iterator[memoryview]:
    """Yield the data whole, or in paced pieces under a rate limit."""
    if throttle is None:
        yield part
        return
    for start in range(0, part.nbytes, throttle.part):
        piece = part[start : start + throttle.part]
        throttle.wait(piece.nbytes)
        yield piece
