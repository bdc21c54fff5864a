"""`RunClient`: a Redis client with certificate pinning, restart detection and cluster routing."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qs, urlsplit

from redis.asyncio import BlockingConnectionPool, Redis
from redis.asyncio.retry import Retry
from redis.backoff import FullJitterBackoff
from redis.exceptions import AuthenticationError, NoPermissionError, NoScriptError, RedisError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import TimeoutError as RedisTimeoutError
from redis.utils import str_if_bytes

from anabranch.errors import CommandRefused, InvitationOver, ServerChanged, ServerUnreachable, WrongCertificate
from anabranch.queue.client import internals
from anabranch.queue.client.cluster import Slot, following, following_plainly, slot_of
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

#: Errors of a lost or silent connection, which callers retry.
OUTAGE = (RedisConnectionError, RedisTimeoutError, OSError)

CONNECT_S = 10.0

MIN_BULK_BYTES = 512 * 1024  # every server takes values of this length: its limits are at least 1 MiB

_AROUND_BYTES = 64 * 1024  # command overhead, which must also fit in the query buffer


async def _greet(connection: Any) -> None:
    """Run redis-py's handshake, omitting the client name if the user may not set one."""
    try:
        await connection.on_connect()
    except NoPermissionError:
        if connection.client_name is None:
            raise
        connection.client_name = None
        await connection.on_connect()


def _greet_plainly(connection: Any) -> None:
    """Do the same as `_greet`, on a blocking connection."""
    try:
        connection.on_connect()
    except NoPermissionError:
        if connection.client_name is None:
            raise
        connection.client_name = None
        connection.on_connect()


class _Guard:
    """Checks a Redis server's certificate before the password is sent. An ended invitation is a permanent error."""

    def __init__(self, url: RunUrl) -> None:
        self._url = url
        self._invitation = url.invitation
        self._known = False  # the right server has answered before
        self.reached = False  # a connection was accepted

    @property
    def tls(self) -> dict[str, Any]:
        """TLS options for redis-py. A pinned digest replaces the CA, host name and date checks."""
        if self._url.cert:
            return {"ssl_cert_reqs": "none", "ssl_check_hostname": False}
        server = urlsplit(self._url.server)
        if server.scheme != "rediss":
            return {}
        trusts_any = parse_qs(server.query).get("ssl_cert_reqs") == ["none"]
        return {"ssl_check_hostname": not trusts_any}  # redis-py 5 would accept another server's certificate.

    def wrap(self, greet: Callable[[Any], Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
        async def guarded(connection: Any) -> None:
            self.reached = True
            try:
                if self._url.cert:
                    self._check(internals.tls_of(connection))
                    self._known = True
                await greet(connection)
            except (AuthenticationError, WrongCertificate) as error:
                await connection.disconnect(nowait=True)
                raise self._over(error) from None

        return guarded

    def wrap_plainly(self, greet: Callable[[Any], None]) -> Callable[[Any], None]:
        """`wrap` for blocking connections. Failures are retried, and reported, on the async connection."""

        def guarded(connection: Any) -> None:
            if self._url.cert:
                try:
                    self._check(internals.socket_of(connection))
                except WrongCertificate as error:
                    connection.disconnect()
                    raise RedisConnectionError(str(error)) from None
            greet(connection)

        return guarded

    def _check(self, tls: Any) -> None:
        """Compare the digest. The TLS handshake has already proved that the peer holds the certificate's key."""
        shown = hashlib.sha256(tls.getpeercert(True)).hexdigest()
        if shown != self._url.cert:
            raise WrongCertificate(
                f"{self._url.redacted}: the server presented an unexpected certificate {shown}; no password was "
                "sent. Ask for a new join command"
            )

    def _over(self, error: Exception) -> Exception:
        if self._known and isinstance(error, WrongCertificate):
            return RedisConnectionError(str(error))  # this machine may be in another network for now: an outage
        invitation = self._invitation
        if invitation is None or not isinstance(error, AuthenticationError):
            return error
        if invitation.until is None:
            why = "was revoked"
        else:
            why = f"has expired or was revoked (valid {invitation.ends})"
        return InvitationOver(
            f"the invitation of {invitation.name} to run {invitation.run} {why}: ask the operator for a new one"
        )


class ServerInstance:
    """One lifetime of a Redis server's process, identified by its `run_id`.

    Connections bound to it reject any other instance. After a restart or failover, acknowledged writes may be
    missing, and the leader must check for that before it writes.
    """

    def __init__(self) -> None:
        self.run_id: str | None = None  # None before connecting, or if INFO is denied

    async def greet(self, connection: Any) -> None:
        """Run the handshake and verify the instance (redis-py's `redis_connect_func`)."""
        await _greet(connection)
        await connection.send_command("INFO", "server")
        try:
            reply = await connection.read_response()
        except NoPermissionError:
            reply = None
        if not self._is_this(reply):
            await connection.disconnect()
            raise ServerChanged("the server was restarted or replaced")

    def greet_plainly(self, connection: Any) -> None:
        """Do the same as `greet`, on a blocking connection."""
        _greet_plainly(connection)
        connection.send_command("INFO", "server")
        try:
            reply = connection.read_response()
        except NoPermissionError:
            reply = None
        if not self._is_this(reply):
            connection.disconnect()
            raise RedisConnectionError("the server instance has changed")

    def _is_this(self, reply: object) -> bool:
        """Whether INFO comes from the instance seen first. Always true if INFO is not permitted."""
        if isinstance(reply, bytes):
            found = re.search(rb"^run_id:(\w+)", reply, re.MULTILINE)
        else:
            found = None
        run_id = found[1].decode() if found is not None else None
        if self.run_id is None:
            self.run_id = run_id
        return run_id == self.run_id


class RunClient(Redis):
    """The Redis client of one run, created by `connect`. Permanent error replies raise `CommandRefused`."""

    def __init__(
        self,
        pool: _RedisConnectionPool,
        url: RunUrl,
        wires: Wires,
        slot: Slot | None,
        guard: _Guard,
        clone: Callable[..., RunClient],
    ) -> None:
        super().__init__(connection_pool=pool)
        self.auto_close_connection_pool = True
        self.url = url
        self.wires = wires  # blocking connections for payloads
        self.slot = slot  # None if the client is bound to one address
        self._guard = guard
        self._clone = clone
        self._slot_clients: dict[int, RunClient] = {}

    @property
    def was_reached(self) -> bool:
        """Whether the server has accepted a connection, even without replying."""
        return self._guard.reached

    def at_slot(self, payload_slot: int) -> RunClient:
        """Return the client of a payload slot. Payloads are verified by hash, so any server instance will do."""
        if payload_slot not in self._slot_clients:
            client = self._clone(payload_slot=payload_slot)
            self._slot_clients[payload_slot] = client
            client.wires.share_line(self.wires)
        return self._slot_clients[payload_slot]

    async def aclose(self, close_connection_pool: bool | None = None) -> None:
        self.wires.close()
        async with AsyncExitStack() as stack:
            for client in self._slot_clients.values():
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
            if largest(args) <= MIN_BULK_BYTES:
                raise
            # A server closes the connection on a value it does not take, often before its reply is read.
            await self._check_size(args)
            raise RedisConnectionError(f"{error}; {perhaps_too_large(args)}") from None

    async def _check_size(self, args: tuple[Any, ...]) -> None:
        if largest(args) > MIN_BULK_BYTES:
            limit = await value_limit(self)
            if limit is not None and largest(args) > limit.bytes:
                raise too_large(args, limit.bytes, limit.setting)


async def at_once(redis: Redis, commands: Sequence[Sequence[Any]]) -> list[Any]:
    """Pipeline commands, and raise the first error unchanged. redis-py would reword it, hiding if it is transient."""
    async with redis.pipeline(transaction=False) as pipeline:
        for command in commands:
            pipeline.execute_command(*command)
        replies: list[Any] = await pipeline.execute(raise_on_error=False)
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, ResponseError):
            raise reply if is_passing(reply) else refused(reply, command)
    return replies


class ValueSizeLimit(NamedTuple):
    """The largest value that a server accepts, and the setting that limits it."""

    bytes: int
    setting: str


async def value_limit(redis: Redis) -> ValueSizeLimit | None:
    """Read the limit, or return None if it is unavailable."""
    try:
        async with asyncio.timeout(CONNECT_S):
            found: Any = await redis.config_get("proto-max-bulk-len", "client-query-buffer-limit")
    except CommandRefused, RedisError, OSError:
        return None
    config = {str_if_bytes(name): int(str_if_bytes(value)) for name, value in found.items()}
    limits = [
        ValueSizeLimit(size - (_AROUND_BYTES if name == "client-query-buffer-limit" else 0), name)
        for name, size in config.items()
        if size > 0
    ]
    return min(limits, default=None)


@contextmanager
def plainly(url: RunUrl) -> Iterator[None]:
    """Convert outages to a one-line `ServerUnreachable`, for callers that do not retry."""
    try:
        yield
    except (RedisError, TimeoutError, ConnectionResetError) as error:
        raise ServerUnreachable(f"{url.redacted}: {out_of_reach(error)}") from None


class _RedisConnectionPool(BlockingConnectionPool):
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
    instance: ServerInstance | None = None,
    most_bytes: int | None = None,
    node: Address | None = None,
    payload_slot: int = 0,
) -> RunClient:
    """Create a client that connects lazily and returns bytes. `retries.persist` supplies timeouts, and explains why.

    Args:
        instance: Raise `ServerChanged` instead of connecting to another server instance.
        most_bytes: The reply size above which `ReplyTooLong` is raised.
        node: A fixed cluster node. By default, the client follows the owner of the run or of `payload_slot`.
    """
    if node is not None:
        url = url.at(node)
    greet = _greet if instance is None else instance.greet
    guard = _Guard(url)
    pool = _RedisConnectionPool.from_url(
        url.server,
        client_name=name,
        max_connections=connections,
        timeout=None,  # wait indefinitely for a free connection
        socket_timeout=None,
        socket_connect_timeout=CONNECT_S,
        protocol=2,
        retry=Retry(FullJitterBackoff(base=0.05, cap=1.0), retries),
        **({} if url.server.startswith("unix:") else {"socket_keepalive": True}),
        redis_connect_func=guard.wrap(greet),
        **guard.tls,
        **internals.without_library_name(),
        **({} if most_bytes is None else {"parser_class": internals.limited_parser(most_bytes)}),
    )
    greet_plainly = guard.wrap_plainly(_greet_plainly if instance is None else instance.greet_plainly)
    wires = Wires(url, name, greet_plainly, CONNECT_S, guard.tls)
    if node is None and url.hosts and not url.gateway:
        slot = slot_of(url, payload_slot)
    else:
        slot = None
    pool.connection_class = internals.with_checked_writes(pool.connection_class)
    if url.server.startswith("rediss:"):
        is_pinned = bool(url.cert)
        pool.connection_class = internals.with_shared_tls(pool.connection_class, is_pinned=is_pinned)
        wires.derive(partial(internals.with_shared_tls_blocking, is_pinned=is_pinned))
    if url.gateway:
        from anabranch.queue.tunnel.client import open_tunnel  # aiohttp is slow to import

        opening = partial(open_tunnel, url.gateway + url.route)
        pool.connection_class = internals.tunneled(pool.connection_class, opening)
        wires.derive(lambda kind: internals.tunneled_blocking(kind, opening))
    if slot is not None:
        pool.connection_class = following(pool.connection_class, slot, guard.wrap(_greet))
        wires.derive(lambda kind: following_plainly(kind, slot))
        slot.follow(wires)
    clone = partial(connect, url, name=name, retries=retries, connections=connections)
    return RunClient(pool, url, wires, slot, guard, clone)


# The functions below also accept a plain redis-py client, which behaves like a client of a standalone server.


def _slot(redis: Redis) -> Slot | None:
    if isinstance(redis, RunClient):
        return redis.slot
    return None


def url_of(redis: Redis) -> RunUrl:
    """Return the address of a client that `whole_cluster` yielded for a `RunClient`."""
    return cast("RunClient", redis).url


def wires_of(redis: Redis) -> Wires | None:
    if isinstance(redis, RunClient):
        return redis.wires
    return None


def extra_slots_of(redis: Redis) -> tuple[int, ...]:
    """Return the payload slots besides the run's own. Empty outside a cluster."""
    return known_slots(redis) or ()


def settle(redis: Redis, extra_slots: Sequence[int]) -> None:
    """Record the run's payload slots for the whole process."""
    slot = _slot(redis)
    if slot:
        slot.extra_slots = tuple(extra_slots)


def known_slots(redis: Redis) -> tuple[int, ...] | None:
    """Like `extra_slots_of`, but None until this process has read the run's record."""
    slot = _slot(redis)
    return slot.extra_slots if slot else None


def node_of(redis: Redis) -> str:
    """Return the slot owner's `host:port`, or "" if unknown."""
    slot = _slot(redis)
    node = slot.node if slot else None
    if node is None:
        return ""
    return f"{node[0]}:{node[1]}"


def primaries_of(redis: Redis) -> int:
    """Count the cluster's primaries. Returns 0 for a standalone server."""
    slot = _slot(redis)
    if not slot:
        return 0
    return len(slot.primaries)


def at_slot(redis: Redis, payload_slot: int) -> Redis:
    if payload_slot and isinstance(redis, RunClient):
        return redis.at_slot(payload_slot)
    return redis


@asynccontextmanager
async def whole_cluster(redis: Redis, *, primaries: bool = False) -> AsyncIterator[list[Redis]]:
    """Yield a client for each cluster node (or each primary), or just `redis` for a standalone server."""
    if not isinstance(redis, RunClient) or redis.slot is None or not redis.slot.nodes:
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
        clients: list[Redis] = [connect(redis.url, name="anabranch-operator", node=node) for node in nodes]
        for client in clients:
            stack.push_async_callback(client.aclose)
        yield clients
