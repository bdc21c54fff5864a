"""Connections to a server, each bound to one life of it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple, cast

from redis.asyncio import BlockingConnectionPool, Redis
from redis.asyncio.retry import Retry
from redis.backoff import ExponentialWithJitterBackoff
from redis.exceptions import AuthenticationError, NoPermissionError, NoScriptError, RedisError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError

from anabranch.errors import CommandRefused, InvitationOver, ServerChanged, ServerUnreachable, WrongCertificate
from anabranch.queue.client.cluster import Slot, following, following_plainly, slot_of
from anabranch.queue.client.reply_limit import limited_parser
from anabranch.queue.client.server_errors import (
    is_passing,
    largest,
    out_of_reach,
    perhaps_too_large,
    refused,
    too_large,
)
from anabranch.queue.client.url import Address, RunUrl
from anabranch.queue.payloads.wire import Wires

log = logging.getLogger("anabranch.server")

#: What a lost or silent connection raises; everybody who talks to Redis retries on these.
OUTAGE = (RedisConnectionError, RedisTimeoutError, OSError)

CONNECT_S = 10.0

LEAST_BULK_BYTES = 512 * 1024  # every server takes values of this length: its limits are at least 1 MiB

_AROUND_BYTES = 64 * 1024  # of a command besides its value; a query buffer has to hold all of it


async def _greet(connection: Any) -> None:
    """redis-py's greeting, without the connection's name for a user that may not give one."""
    try:
        await connection.on_connect()
    except NoPermissionError:
        if connection.client_name is None:
            raise
        connection.client_name = None
        await connection.on_connect()


def _greet_plainly(connection: Any) -> None:
    """`_greet` on a blocking connection."""
    try:
        connection.on_connect()
    except NoPermissionError:
        if connection.client_name is None:
            raise
        connection.client_name = None
        connection.on_connect()


class _Door:
    """What happens before and with a greeting: the certificate is looked at before a password is sent, and an
    invitation that is over ends whoever holds it instead of being tried again for ever."""

    def __init__(self, url: RunUrl) -> None:
        self._url = url
        self._invitation = url.invitation
        self._known = False  # the right server has answered before

    @property
    def tls(self) -> dict[str, Any]:
        """What redis-py has to know of it: with a certificate's digest no authority, name or date counts."""
        return {"ssl_cert_reqs": "none", "ssl_check_hostname": False} if self._url.cert else {}

    def guard(self, greet: Callable[[Any], Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
        async def guarded(connection: Any) -> None:
            try:
                if self._url.cert:
                    self._check(connection._writer.get_extra_info("ssl_object"))
                    self._known = True
                await greet(connection)
            except (AuthenticationError, WrongCertificate) as error:
                await connection.disconnect(nowait=True)
                raise self._over(error) from None

        return guarded

    def guard_plainly(self, greet: Callable[[Any], None]) -> Callable[[Any], None]:
        """`guard` of a blocking connection. Its errors are nobody's business: who asked tries again by the other."""

        def guarded(connection: Any) -> None:
            if self._url.cert:
                try:
                    self._check(connection._sock)
                except WrongCertificate as error:
                    connection.disconnect()
                    raise RedisConnectionError(str(error)) from None
            greet(connection)

        return guarded

    def _check(self, tls: Any) -> None:
        """The handshake has proved that whoever answers has the key of the certificate that it showed."""
        shown = hashlib.sha256(tls.getpeercert(True)).hexdigest()
        if shown != self._url.cert:
            raise WrongCertificate(
                f"{self._url.redacted}: somebody else answers there, with certificate {shown}; no password was sent. "
                "Ask for a new line to join with"
            )

    def _over(self, error: Exception) -> Exception:
        if self._known and isinstance(error, WrongCertificate):
            return RedisConnectionError(str(error))  # this machine may be in another network for now: an outage
        invitation = self._invitation
        if invitation is None or not isinstance(error, AuthenticationError):
            return error
        why = "was revoked" if invitation.until is None else f"is over (it held {invitation.ends}, or was revoked)"
        return InvitationOver(
            f"the invitation of {invitation.name} to run {invitation.run} {why}: ask whoever runs it for another one"
        )


class ServerLife:
    """One life of a server process, told by its `run_id`.

    Connections bound to it refuse to talk to a later one: a server that was started again, or another that took
    over, may lack writes it acknowledged, and whoever leads has to look at that before it writes anything.
    """

    def __init__(self) -> None:
        self.run_id: str | None = None  # None: not connected yet, or the server does not say

    async def greet(self, connection: Any) -> None:
        """redis-py's `redis_connect_func`: the usual greeting, then the question who answers."""
        await _greet(connection)
        await connection.send_command("INFO", "server")
        try:
            reply = await connection.read_response()
        except NoPermissionError:
            reply = None
        if not self._is_this(reply):
            await connection.disconnect()
            raise ServerChanged("the server was started again, or another one took its place")

    def greet_plainly(self, connection: Any) -> None:
        """`greet` on a blocking connection."""
        _greet_plainly(connection)
        connection.send_command("INFO", "server")
        try:
            reply = connection.read_response()
        except NoPermissionError:
            reply = None
        if not self._is_this(reply):
            connection.disconnect()
            raise RedisConnectionError("another life of the server")

    def _is_this(self, reply: object) -> bool:
        """Whether INFO comes from the same life as the first time. Always true if INFO is not permitted."""
        found = re.search(rb"^run_id:(\w+)", reply, re.MULTILINE) if isinstance(reply, bytes) else None
        run_id = found[1].decode() if found is not None else None
        if self.run_id is None:
            self.run_id = run_id
        return run_id == self.run_id


class _Client(Redis):
    """A client that raises `CommandRefused` for error replies that do not pass by themselves."""

    wires: Wires  # for payloads
    reached: asyncio.Event  # a connection was taken, whether it was answered or not
    url: RunUrl
    slot: Slot | None  # where the run is; None: at the one address that was named
    at_home: Callable[..., _Client]  # makes a client for another home of payloads
    homes: dict[int, Redis]

    async def aclose(self, close_connection_pool: bool | None = None) -> None:
        self.wires.close()
        async with AsyncExitStack() as stack:
            for client in self.homes.values():
                stack.push_async_callback(client.aclose)
            await super().aclose(close_connection_pool)

    async def execute_command(self, *args: Any, **options: Any) -> Any:
        try:
            return await super().execute_command(*args, **options)  # type: ignore[no-untyped-call]
        except NoScriptError:  # redis-py loads the script, and tries again
            raise
        except ResponseError as error:
            if is_passing(error):
                raise
            await self._check_size(args)
            raise refused(error, args) from None
        except OUTAGE as error:
            if largest(args) <= LEAST_BULK_BYTES:
                raise
            # A server closes the connection on a value it does not take, often before its reply is read.
            await self._check_size(args)
            raise RedisConnectionError(f"{error}; {perhaps_too_large(args)}") from None

    async def _check_size(self, args: tuple[Any, ...]) -> None:
        if largest(args) > LEAST_BULK_BYTES:
            limit = await value_limit(self)
            if limit is not None and largest(args) > limit.bytes:
                raise too_large(args, limit.bytes, limit.setting)


async def at_once(redis: Redis, commands: Sequence[Sequence[Any]]) -> list[Any]:
    """Replies to these commands, in one round trip. The first error is raised as that of a single command is:
    redis-py would write around its words, and nobody could tell any more what passes by itself."""
    async with redis.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        replies: list[Any] = await pipeline.execute(raise_on_error=False)
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, ResponseError):
            raise reply if is_passing(reply) else refused(reply, command)
    return replies


class Limit(NamedTuple):
    """The longest value that a server takes, and which setting of it says so."""

    bytes: int
    setting: str


async def value_limit(redis: Redis) -> Limit | None:
    """None if the server does not say."""
    try:
        async with asyncio.timeout(CONNECT_S):
            found: Any = await redis.config_get("proto-max-bulk-len", "client-query-buffer-limit")
    except (CommandRefused, RedisError, OSError):
        return None
    said = {_plain(name): int(_plain(value)) for name, value in found.items()}
    limits = [
        Limit(size - (_AROUND_BYTES if name == "client-query-buffer-limit" else 0), name)
        for name, size in said.items()
        if size > 0
    ]
    return min(limits, default=None)


def _plain(word: bytes | str) -> str:
    return word.decode() if isinstance(word, bytes) else word


@contextmanager
def plainly(url: RunUrl) -> Iterator[None]:
    """In this block an outage is a `ServerError` of one line, for callers that do not wait for the server."""
    try:
        yield
    except (RedisError, TimeoutError, ConnectionResetError) as error:
        raise ServerUnreachable(f"{url.redacted}: {out_of_reach(error)}") from None


class _Pool(BlockingConnectionPool):
    async def disconnect(self, inuse_connections: bool = True) -> None:
        """Close them all even if we are cancelled meanwhile: redis-py closes each in a task of its own, and one that
        is cancelled before it has begun leaves its connection open."""
        try:
            await super().disconnect(inuse_connections)
        except asyncio.CancelledError:
            await super().disconnect(inuse_connections)
            raise


def connect(
    url: RunUrl,
    *,
    name: str,
    retries: int = 3,
    connections: int = 8,
    life: ServerLife | None = None,
    most_bytes: int | None = None,
    node: Address | None = None,
    home: int = 0,
) -> Redis:
    """A client for `url` with at most so many connections; none is opened until the first command.

    Bytes in, bytes out. There is no socket timeout: `retries.persist` bounds every try (it says why). `life`: raise
    `ServerChanged` instead of talking to another life of the server. `most_bytes`: of one reply, else `ReplyTooLong`.
    `node`: of a cluster, by itself; else the one that has the run, whichever that is at the time, or its payloads of
    that `home`.
    """
    if node is not None:
        url = url.at(node)
    reached, greet, door = asyncio.Event(), _greet if life is None else life.greet, _Door(url)
    pool = _Pool.from_url(
        url.server,
        client_name=name,
        max_connections=connections,
        timeout=None,  # of waiting for a free connection
        socket_timeout=None,
        socket_connect_timeout=CONNECT_S,
        protocol=2,
        retry=Retry(ExponentialWithJitterBackoff(base=0.05, cap=1.0), retries),
        **({} if url.server.startswith("unix:") else {"socket_keepalive": True}),
        redis_connect_func=_noting(reached, door.guard(greet)),
        **door.tls,
        **({} if most_bytes is None else {"parser_class": limited_parser(most_bytes)}),
    )
    client = cast("_Client", _Client.from_pool(pool))
    client.reached = reached
    greet_plainly = door.guard_plainly(_greet_plainly if life is None else life.greet_plainly)
    client.wires = Wires(url, name, greet_plainly, CONNECT_S, door.tls)
    client.url, client.slot = url, (slot := slot_of(url, home) if node is None and url.hosts else None)
    client.homes = {}
    client.at_home = cast("Any", partial(connect, url, name=name, retries=retries, connections=connections))
    if slot is not None:
        pool.connection_class = following(pool.connection_class, slot, _noting(reached, door.guard(_greet)))
        client.wires.follow(slot, lambda kind: following_plainly(kind, slot))
    return client


def _noting(reached: asyncio.Event, greet: Callable[[Any], Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
    """A greeting that first notes that a connection was taken."""

    async def noting(connection: Any) -> None:
        reached.set()
        await greet(connection)

    return noting


def url_of(redis: Redis) -> RunUrl:
    """Where a client that `connect` made goes; of a node of a cluster, that one."""
    return cast("_Client", redis).url


def wires_of(redis: Redis) -> Wires | None:
    """For payloads: the blocking connections of a client that `connect` made."""
    return redis.wires if isinstance(redis, _Client) else None


def homes_of(redis: Redis) -> tuple[int, ...]:
    """Of payloads, besides the run's own slot; empty where there is no cluster."""
    return settled_homes(redis) or ()


def settle(redis: Redis, homes: Sequence[int]) -> None:
    """Have the process know where payloads lie, as the run's record says."""
    if isinstance(redis, _Client) and redis.slot is not None:
        redis.slot.homes = tuple(homes)


def settled_homes(redis: Redis) -> tuple[int, ...] | None:
    """`homes_of`; None if no record of the run was seen in this process."""
    return redis.slot.homes if isinstance(redis, _Client) and redis.slot is not None else None


def node_of(redis: Redis) -> str:
    """The node that has what this client is for, as far as is known; empty if nobody does."""
    node = redis.slot.node if isinstance(redis, _Client) and redis.slot is not None else None
    return f"{node[0]}:{node[1]}" if node is not None else ""


def primaries_of(redis: Redis) -> int:
    """How many nodes of a cluster have slots; 0 where there is none."""
    return len(redis.slot.primaries) if isinstance(redis, _Client) and redis.slot is not None else 0


def at_home(redis: Redis, home: int) -> Redis:
    """The client's own client for a home of payloads. What is there is known by its hash, so any life of that server
    will do."""
    if home == 0 or not isinstance(redis, _Client):
        return redis
    if home not in redis.homes:
        redis.homes[home] = client = redis.at_home(home=home)
        client.wires.share_line(redis.wires)
    return redis.homes[home]


@asynccontextmanager
async def whole_cluster(redis: Redis, *, primaries: bool = False) -> AsyncIterator[list[Redis]]:
    """A client for each node of the cluster whose node answered `redis`; that alone if its server is none.
    `primaries`: for those that have slots."""
    if not isinstance(redis, _Client) or redis.slot is None or not redis.slot.nodes:
        yield [redis]
        return
    pool: Any = redis.connection_pool
    connection = await pool.get_connection()
    try:
        await redis.slot.find(connection.ask)  # there may have been a fail-over since
    finally:
        await pool.release(connection)
    nodes = redis.slot.primaries if primaries else redis.slot.nodes
    async with AsyncExitStack() as stack:
        clients = [connect(redis.url, name="anabranch-operator", node=node) for node in nodes]
        for client in clients:
            stack.push_async_callback(client.aclose)
        yield clients


def was_reached(redis: Redis) -> bool:
    """Whether the server took a connection of this client, answered or not."""
    return isinstance(redis, _Client) and redis.reached.is_set()
