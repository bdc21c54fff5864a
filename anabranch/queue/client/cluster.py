"""Which node of a cluster has a run.

All keys of a run lie in one slot, so one node at a time has them, and plain connections do: they go to that node, and
look for it again when it says that the slot is elsewhere, when it is lost, and when it is silent for two seconds.
Whether a server is a cluster's is asked once per process; connections to one that is none pay nothing.

redis-py's own cluster client does not fit: its connections cannot be checked for the server's certificate and life,
it asks any node for INFO, and it fails where we wait.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import lru_cache
from threading import Lock
from typing import Any, Protocol, TypeVar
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
from anabranch.queue.client.url import Address, RunUrl
from anabranch.queue.protocol.keys import Keys

ASK_S = 1.0  # a node that has not answered by then is not waited for alone: the next one is asked, too
SILENT_S = 2.0  # no read blocks for longer: then others are asked whether they have the run by now
_MOST_NODES = 100
_SLOTS, _MOST_HOMES = 16384, 1 << 16

T = TypeVar("T")

Ask = Callable[[Address], Awaitable[str | None]]
"""What that node says to CLUSTER NODES; None: it is no cluster's, or we may not ask."""


class Follower(Protocol):
    """Connections that do not look for themselves."""

    def leave(self, node: Address) -> None:
        """The run is at that node: drop what waits for another one. From any thread."""


class Slot:
    """The slot of one run, shared by all connections of a process."""

    def __init__(self, run: str, hosts: Sequence[Address], home: int = 0) -> None:
        self.homes: tuple[int, ...] | None = None  # of payloads, besides the run's own slot; None: not known yet
        self.node: Address | None = None  # that has it; None: to be looked for
        self.nodes: tuple[Address, ...] = ()  # of the cluster; empty: the server is none, or was not asked yet
        self.primaries: tuple[Address, ...] = ()
        self.asked_at = 0.0
        self._number = key_slot(Keys(run).at(home).encode())
        self._hosts = tuple(hosts)  # of the URL
        self._epoch = 0  # of the cluster's configuration, in which `node` came to have the slot
        self._suspect: Address | None = None  # did not answer last: asked after the others
        self._followers: WeakSet[Follower] = WeakSet()
        self._lock = Lock()  # threads with a loop of their own share this

    def follow(self, follower: Follower) -> None:
        with self._lock:
            self._followers.add(follower)

    def doubt(self, node: Address) -> None:
        """It did not do what it was asked: look again, unless another is known by now."""
        if self.nodes:
            self._suspect = node
            if self.node == node:
                self.node = None

    async def find(self, ask: Ask) -> Address:
        """Ask the nodes that we know until one says who has the run."""
        self.asked_at = time.monotonic()
        known = list(dict.fromkeys([*self.nodes, *self._hosts]))
        left = sorted(known, key=lambda node: node == self._suspect)
        troubles: list[BaseException] = []
        answered = 0  # by nodes that know of nobody who has it
        asked: set[asyncio.Task[Address | None]] = set()
        try:
            while left or asked:
                if left:
                    asked.add(asyncio.create_task(self._hear(left.pop(0), ask), name="cluster: who has the run"))
                # One that is frozen never answers: once others have, it is not waited for any longer.
                done, asked = await asyncio.wait(
                    asked, timeout=ASK_S if left or answered else None, return_when=asyncio.FIRST_COMPLETED
                )
                if not done and not left:
                    break
                for task in done:
                    if (error := task.exception()) is not None:
                        troubles.append(error)
                    elif (node := task.result()) is not None:
                        return node
                    else:
                        answered += 1
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        if answered == len(known):
            self._epoch = 0  # what we knew is of a cluster that was made anew: its epochs begin again
        for trouble in troubles:  # no other time will be better, unless it is one node alone that refuses us
            if len(known) == 1 or (not answered and isinstance(trouble, AnabranchError | AuthenticationError)):
                raise trouble
        why = f": {troubles[-1]}" if troubles else ""
        raise RedisConnectionError(f"no node of the cluster has the run at the moment{why}")

    async def _hear(self, node: Address, ask: Ask) -> Address | None:
        """Who has the run as far as that node knows; None if nobody has, or we know better."""
        try:
            said = await ask(node)
        except BusyLoadingError:  # it does not say before it has its data
            if len(self._hosts) == 1 and not self.nodes:
                return node
            raise
        if said is None:
            if len(self._hosts) > 1:
                raise UnsuitableServer(
                    f"{node[0]}:{node[1]} is no node of a cluster: name one host, and not several. If it is one, the "
                    "URL's user may not ask it who has the run, and needs +cluster|nodes"
                )
            self.node = node
            return node
        if (found := self._learn(said, node)) is not None:
            with self._lock:
                followers = list(self._followers)
            for follower in followers:
                follower.leave(found)
        return found

    def _learn(self, said: str, asked: Address) -> Address | None:
        """Nodes differ for a moment about who has a slot: what was decided in a later epoch stands."""
        nodes, primaries, found = [], [], None
        for line in said.splitlines():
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
                self.node, self._epoch, found = node, int(epoch), node
        if primaries or not self.nodes:  # one that came back without its data knows nobody but itself
            self.nodes, self.primaries = tuple(nodes[:_MOST_NODES]), tuple(primaries)
        return found

    def _is_in(self, part: str) -> bool:
        """Whether a part like `0-5460` has the slot; one like `[93->-ID]` says that it is on its way."""
        low, _, high = part.partition("-")
        return low.isdecimal() and int(low) <= self._number <= int(high or low)


@lru_cache(maxsize=256)
def slot_of(url: RunUrl, home: int = 0) -> Slot:
    """The process's one."""
    return Slot(url.run, url.hosts, home)


def homes_over(run: str, nodes: int) -> tuple[int, ...]:
    """Homes for payloads, so that each of so many nodes has one, or the run itself. Slots of plain numbers scatter,
    and most would land on few nodes: so each home is the first number whose slot is in its share of all."""
    keys = Keys(run)
    share = key_slot(keys.at(0).encode()) * nodes // _SLOTS
    free = set(range(nodes)) - {share}
    homes = []
    for home in range(1, _MOST_HOMES):
        if not free:
            break
        if (share := key_slot(keys.at(home).encode()) * nodes // _SLOTS) in free:
            free.remove(share)
            homes.append(home)
    return tuple(homes)


class Following(AbstractConnection):
    """redis-py's asyncio connection that goes to the node that has the run: see `following`."""

    slot: Slot
    kind: type[Any]  # without this
    greet: staticmethod[..., Awaitable[None]]  # whoever is asked who has the run

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._options = options

    async def connect_check_health(self, check_health: bool = True, retry_socket_connect: bool = True) -> None:
        """Every way to connect ends here; a command that is repeated does not pass `connect`."""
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
                raise  # we may not ask it who has the run; else it could not say, because it was loading its data
            self.slot.doubt(self._node)
            await self.disconnect(nowait=True)
            raise RedisConnectionError(f"the run is at {error.host}:{error.port} by now") from None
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
        """`Ask`, by a connection like this one."""
        there = {"host": node[0], "port": node[1], "redis_connect_func": self.greet, "retry": None}
        connection = self.kind(**{**self._options, **there})
        try:
            await connection.connect()
            await connection.send_command("CLUSTER", "NODES")
            said: bytes = await connection.read_response()
        except ResponseError:
            return None
        finally:
            await connection.disconnect(nowait=True)
        return said.decode()

    async def _unless_moved(self, doing: Coroutine[Any, Any, T]) -> T:
        """Wait for this node as long as the run is there."""
        loop, looking = asyncio.get_running_loop(), list[asyncio.Task[None]]()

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
            raise RedisConnectionError("the run is at another node by now") from None


def following(kind: type[Any], slot: Slot, greet: Callable[[Any], Awaitable[None]]) -> type[Any]:
    """A `kind` of connection that is `Following`, too."""
    return type("Following", (Following, kind), {"slot": slot, "kind": kind, "greet": staticmethod(greet)})


def following_plainly(kind: type[Any], slot: Slot) -> type[Any]:
    """The same for blocking connections, which leave the search to the others."""

    class Following(kind):  # type: ignore[misc]
        def connect(self) -> None:
            if slot.nodes and self._sock is None:
                if (node := slot.node) is None:  # looked at once: others may doubt it at any moment
                    raise RedisConnectionError("where the run is has to be found first")
                self.host, self.port = node
            super().connect()

    return Following
