"""Routes connections to the cluster node that owns a run's hash slot.

A run's keys share one slot, so plain connections suffice. They look up the owner again after a redirect, a disconnect
or two seconds of silence. Cluster detection happens once per process, so standalone servers pay nothing.

redis-py's cluster client is unsuitable: it cannot verify certificates and server instances per connection, sends INFO
to any node, and fails where this client must wait.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import lru_cache
from threading import Lock
from typing import Any, Protocol
from weakref import WeakSet

from redis.asyncio.connection import AbstractConnection
from redis.crc import key_slot
from redis.exceptions import (
    AskError,
    AuthenticationError,
    BusyLoadingError,
    ClusterDownError,
    MovedError,
    RedisError,
    ResponseError,
)
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch.errors import AnabranchError, UnsuitableServer
from anabranch.queue.client.internals import socket_of
from anabranch.queue.client.url import Address, RunUrl
from anabranch.queue.protocol.keys import Keys

ASK_S = 1.0  # delay before the next node is queried in parallel
SILENT_S = 2.0  # longer than any blocking read; after this, other nodes are asked for the owner
_MAX_NODES = 100
_SLOTS = 16384
_MAX_PAYLOAD_SLOTS = 1 << 16


Ask = Callable[[Address], Awaitable[str | None]]
"""Returns a node's CLUSTER NODES reply, or None if it is standalone or denies the command."""


class Follower(Protocol):
    """Connections that do not look up their Redis Cluster node, and are told when the slot's owner changes."""

    def leave(self, node: Address) -> None:
        """Abort transfers to any node other than the new owner. Thread-safe."""


class Slot:
    """Tracks which Redis Cluster node owns a run's hash slot. All connections of a process share it."""

    def __init__(self, run: str, hosts: Sequence[Address], payload_slot: int = 0) -> None:
        self.extra_slots: tuple[int, ...] | None = None  # additional payload slots; None until known
        self.node: Address | None = None  # the owner; None if it must be looked up
        self.nodes: tuple[Address, ...] = ()  # empty for a standalone server, or before the first lookup
        self.primaries: tuple[Address, ...] = ()
        self.asked_at = 0.0
        self._number = key_slot(Keys(run).at(payload_slot).encode())
        self._hosts = tuple(hosts)  # from the URL
        self._epoch = 0  # the configuration epoch in which `node` became the owner
        self._suspect: Address | None = None  # did not answer last: asked after the others
        self._followers: WeakSet[Follower] = WeakSet()
        self._lock = Lock()  # threads with a loop of their own share this

    def follow(self, follower: Follower) -> None:
        with self._lock:
            self._followers.add(follower)

    def doubt(self, node: Address) -> None:
        """Force a new lookup after `node` failed, unless another owner is already known."""
        if self.nodes:
            self._suspect = node
            if self.node == node:
                self.node = None

    async def find(self, ask: Ask) -> Address:
        """Query the known nodes until one names the slot's owner."""
        self.asked_at = time.monotonic()
        known = list(dict.fromkeys([*self.nodes, *self._hosts]))
        left = sorted(known, key=lambda node: node == self._suspect)
        errors: list[BaseException] = []
        answered = 0  # replies that named no owner
        asked: set[asyncio.Task[Address | None]] = set()
        try:
            while left or asked:
                if left:
                    asked.add(asyncio.create_task(self._query(left.pop(0), ask), name="cluster: who has the run"))
                # A frozen node never answers, so stop waiting once others have.
                done, asked = await asyncio.wait(
                    asked, timeout=ASK_S if left or answered else None, return_when=asyncio.FIRST_COMPLETED
                )
                if not done and not left:
                    break
                for task in done:
                    error = task.exception()
                    if error is not None:
                        errors.append(error)
                    elif (node := task.result()) is not None:
                        return node
                    else:
                        answered += 1
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        if answered == len(known):
            self._epoch = 0  # the cluster was recreated, and its epochs restarted
        for failure in errors:  # retrying cannot help, unless only one of several nodes refuses
            if len(known) == 1 or (not answered and isinstance(failure, AnabranchError | AuthenticationError)):
                raise failure
        why = f": {errors[-1]}" if errors else ""
        raise RedisConnectionError(f"no node of the cluster has the run at the moment{why}")

    async def _query(self, node: Address, ask: Ask) -> Address | None:
        """Return the owner according to `node`, or None if it has none or is out of date."""
        try:
            reply = await ask(node)
        except BusyLoadingError:  # it cannot answer while loading
            if len(self._hosts) == 1 and not self.nodes:
                return node
            raise
        if reply is None:
            if len(self._hosts) > 1:
                raise UnsuitableServer(
                    f"{node[0]}:{node[1]} is not a cluster node: name only one host. If it is one, the URL's user "
                    "needs +cluster|nodes"
                )
            self.node = node
            return node
        found = self._learn(reply, node)
        if found is not None:
            with self._lock:
                followers = list(self._followers)
            for follower in followers:
                follower.leave(found)
        return found

    def _learn(self, reply: str, asked: Address) -> Address | None:
        """Parse CLUSTER NODES. Nodes may briefly disagree about the owner; the later epoch wins."""
        nodes = []
        primaries = []
        found = None
        for line in reply.splitlines():
            _, place, flags, _, _, _, epoch, _, *slots = line.split()
            if {"handshake", "noaddr"} & set(flags.split(",")):
                continue
            place, _, names = place.partition(",")  # ip:port@bus,hostname,more
            host, _, port = place.partition("@")[0].rpartition(":")
            node = (names.partition(",")[0] or host or asked[0], int(port))
            nodes.append(node)
            if "master" not in flags or not slots:
                continue
            primaries.append(node)
            if "fail" in flags.split(",") or not any(self._is_in(part) for part in slots):
                continue  # one that has failed keeps its slots until a replica takes them
            if int(epoch) >= self._epoch:
                self.node = node
                self._epoch = int(epoch)
                found = node
        if primaries or not self.nodes:  # a node that restarted without its data lists only itself
            self.nodes = tuple(nodes[:_MAX_NODES])
            self.primaries = tuple(primaries)
        return found

    def _is_in(self, part: str) -> bool:
        """Whether a range like `0-5460` contains the slot. Migration markers like `[93->-ID]` do not."""
        low, _, high = part.partition("-")
        return low.isdecimal() and int(low) <= self._number <= int(high or low)


@lru_cache(maxsize=256)
def slot_of(url: RunUrl, payload_slot: int = 0) -> Slot:
    """Return the process-wide `Slot`."""
    return Slot(url.run, url.hosts, payload_slot)


def spread_slots(run: str, nodes: int) -> tuple[int, ...]:
    """Pick one payload slot for each node but the run's own. Consecutive numbers would hash unevenly, so take the
    first number that falls into each node's share of the slots."""
    keys = Keys(run)
    share = key_slot(keys.at(0).encode()) * nodes // _SLOTS
    free = set(range(nodes)) - {share}
    extra_slots = []
    for payload_slot in range(1, _MAX_PAYLOAD_SLOTS):
        if not free:
            break
        share = key_slot(keys.at(payload_slot).encode()) * nodes // _SLOTS
        if share in free:
            free.remove(share)
            extra_slots.append(payload_slot)
    return tuple(extra_slots)


class Following(AbstractConnection):
    """An asyncio connection of redis-py that goes to the cluster node that has the run: see `following`."""

    slot: Slot
    kind: type[Any]  # the underlying connection class
    greet: staticmethod[..., Awaitable[None]]  # handshake for lookups

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._options = options

    async def connect_check_health(self, check_health: bool = True, retry_socket_connect: bool = True) -> None:
        """Route the connection here, because retried commands bypass `connect`."""
        if self.is_connected:
            if not self.slot.nodes or self.slot.node in (None, self._node):
                return
            await self.disconnect()
        node = self.slot.node or await self.slot.find(self.ask)
        if not self.slot.nodes:
            await super().connect_check_health(check_health, retry_socket_connect)
            return
        self.host, self.port = node
        try:
            await self._unless_moved(super().connect_check_health(check_health, retry_socket_connect=False))
        except RedisError:
            self.slot.doubt(node)
            raise

    async def read_response(self, *arguments: Any, **options: Any) -> Any:
        reading = super().read_response(*arguments, **options)
        try:
            return await (self._unless_moved(reading) if self.slot.nodes else reading)
        except (MovedError, AskError) as error:
            if not self.slot.nodes and self.slot.node is not None:
                raise  # lookups are not permitted; otherwise the node was merely loading
            self.slot.doubt(self._node)
            await self.disconnect(nowait=True)
            raise RedisConnectionError(f"the run has moved to {error.host}:{error.port}") from None
        except ClusterDownError:  # if only this node is cut off, the others go on without it
            self.slot.doubt(self._node)
            await self.disconnect(nowait=True)
            raise
        except RedisConnectionError:
            self.slot.doubt(self._node)
            raise

    @property
    def _node(self) -> Address:
        return self.host, self.port

    async def ask(self, node: Address) -> str | None:
        """Implement `Ask` with a temporary connection."""
        there = {"host": node[0], "port": node[1], "redis_connect_func": self.greet, "retry": None}
        connection = self.kind(**{**self._options, **there})
        try:
            await connection.connect()
            await connection.send_command("CLUSTER", "NODES")
            reply: bytes = await connection.read_response()
        except ResponseError:
            return None
        finally:
            await connection.disconnect(nowait=True)
        return reply.decode()

    async def _unless_moved[T](self, doing: Coroutine[Any, Any, T]) -> T:
        """Wait for this node as long as the run is there."""
        loop = asyncio.get_running_loop()
        looking = list[asyncio.Task[None]]()

        async def look(patience: asyncio.Timeout) -> None:
            while self.slot.node in (None, self._node):
                if time.monotonic() - self.slot.asked_at >= ASK_S:
                    with suppress(RedisError, OSError, AnabranchError):
                        await self.slot.find(self.ask)
                        continue
                await asyncio.sleep(ASK_S / 4)
            patience.reschedule(loop.time())

        try:
            async with asyncio.timeout(None) as patience:
                timer = loop.call_later(SILENT_S, lambda: looking.append(loop.create_task(look(patience))))
                try:
                    return await doing
                finally:
                    timer.cancel()
                    for task in looking:
                        task.cancel()
                    await asyncio.gather(*looking, return_exceptions=True)
        except TimeoutError:
            if not patience.expired():
                raise
            await self.disconnect(nowait=True)
            raise RedisConnectionError("the run has moved to another node") from None


def following(kind: type[Any], slot: Slot, greet: Callable[[Any], Awaitable[None]]) -> type[Any]:
    """Mix `Following` into a connection class."""
    return type("Following", (Following, kind), {"slot": slot, "kind": kind, "greet": staticmethod(greet)})


def following_plainly(kind: type[Any], slot: Slot) -> type[Any]:
    """The same for blocking connections, which leave the search to the others."""

    class BlockingClusterConnection(kind):  # type: ignore[misc]
        def connect(self) -> None:
            if slot.nodes and socket_of(self) is None:
                node = slot.node
                if node is None:  # read once: another thread may reset it
                    raise RedisConnectionError("the run's node is not known yet")
                self.host, self.port = node
            super().connect()

    return BlockingClusterConnection
