"""Typed wrappers of the Lua scripts: the lease, and the one fenced write every change of state goes through.

A `Transaction` collects checks and writes; `FencedWriter.write` carries all of them out in one script call that
first checks the epoch, then recognises repeats, then checks everything, and only then writes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import resources
from typing import TYPE_CHECKING, Any

from anabranch._version import VERSION
from anabranch.errors import AnabranchError, Fenced, ServerChanged
from anabranch.queue.client.connection import at_once, at_slot
from anabranch.queue.protocol.keys import blob_slot

if TYPE_CHECKING:
    from redis.asyncio import Redis

    from anabranch.queue.protocol.keys import Keys
    from anabranch.queue.protocol.messages import Claim

WAIT_MS = 500  # time for a payload to replicate before the commit proceeds anyway
LEASE_SUFFIX = f"@{VERSION}"  # follows the name of a lease's owner (`releases.py`)
_ARGUMENTS = 2000  # per operation: Lua's unpack has a limited stack

Value = bytes | str | int


class WriteRefused(AnabranchError):
    """A check of a fenced write did not hold; nothing was written."""


class PayloadMissing(WriteRefused):
    """The write names a payload that is not on the server."""


def load_script(name: str) -> str:
    return (resources.files("anabranch.queue.client") / "lua" / f"{name}.lua").read_text(encoding="utf-8")


@dataclass
class Transaction:
    """Checks and writes that one Lua script carries out atomically on Redis. Key names are collected for KEYS."""

    keys: Keys
    script_keys: list[str] = field(default_factory=list)
    script_arguments: list[Value] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.script_keys = [self.keys.epoch, self.keys.state, self.keys.broadcast]
        self.kept: list[Claim] = []  # blobs in other slots that must be persisted before this write
        self.released: list[tuple[Claim, float]] = []  # blobs in other slots to expire after it, with their TTLs
        self._indexes = {name: position for position, name in enumerate(self.script_keys, start=1)}  # Lua's, from 1

    def _add(self, name: str, key: str, *arguments: Value) -> None:
        index = self._indexes.get(key)
        if index is None:
            self.script_keys.append(key)
            index = len(self.script_keys)
            self._indexes[key] = index
        self.script_arguments += [name, index, len(arguments), *arguments]

    def _add_many(self, name: str, key: str, arguments: Sequence[Value]) -> None:
        for start in range(0, len(arguments), _ARGUMENTS):
            self._add(name, key, *arguments[start : start + _ARGUMENTS])

    # checks

    def require_absent(self, key: str, hash_field: str) -> None:
        """Fail unless the hash lacks the field."""
        self._add("absent", key, hash_field)

    def require_blob(self, claim: Claim) -> None:
        """Fail unless every chunk exists."""
        if blob_slot(claim.id):
            self.kept.append(claim)
            return
        for key in chunk_keys(self.keys, claim):
            self._add("exists", key)

    # writes

    def hset(self, key: str, mapping: Mapping[str, Value]) -> None:
        self._add_many("hset", key, [item for pair in mapping.items() for item in pair])

    def hdel(self, key: str, fields: Sequence[str]) -> None:
        self._add_many("hdel", key, fields)

    def hincrby(self, key: str, hash_field: str, amount: int) -> None:
        self._add("hincrby", key, hash_field, amount)

    def broadcast(self, envelope: bytes, max_length: int) -> None:
        """Append to `broadcast` under the next number."""
        self._add("broadcast", self.keys.broadcast, max_length, envelope)

    def xadd(self, key: str, fields: Mapping[str, Value]) -> None:
        self._add("xadd", key, *[item for pair in fields.items() for item in pair])

    def xdel(self, key: str, ids: Sequence[bytes]) -> None:
        self._add_many("xdel", key, ids)

    def trim(self, key: str, max_length: int) -> None:
        self._add("trim", key, max_length)

    def drop_if_empty(self, key: str) -> None:
        """Delete a stream that holds no entry."""
        self._add("drop_if_empty", key)

    def set(self, key: str, value: bytes) -> None:
        self._add("set", key, value)

    def unlink(self, key: str) -> None:
        self._add("unlink", key)

    def keep_blob(self, claim: Claim) -> None:
        """Take the TTL off a blob that the state now names, and that was required."""
        if blob_slot(claim.id):
            return
        for key in chunk_keys(self.keys, claim):
            self._add("persist", key)

    def expire_blob(self, claim: Claim, ttl_s: float) -> None:
        if blob_slot(claim.id):
            self.released.append((claim, ttl_s))
            return
        for key in chunk_keys(self.keys, claim):
            self._add("expire", key, int(ttl_s * 1000))

    def drop_blob(self, claim: Claim) -> None:
        if blob_slot(claim.id):
            self.released.append((claim, 0.0))
            return
        for key in chunk_keys(self.keys, claim):
            self._add("unlink", key)


def chunk_keys(keys: Keys, claim: Claim) -> list[str]:
    """Names of a blob's chunks, in order."""
    return [keys.blob(claim.owner, claim.id, n) for n in range(len(claim.hashes))]


@dataclass(frozen=True)
class Written:
    """The result of a fenced write: the last broadcast number, and whether it was a repeat."""

    broadcast: int
    repeat: bool


@dataclass(frozen=True)
class Released:
    """A payload in another Redis Cluster slot that has been unreferenced `since` a `time.monotonic` value."""

    claim: Claim
    ttl_s: float
    since: float


@dataclass(frozen=True)
class LeaseHolder:
    """The synchronizer that holds the leader's lease, and the lease's remaining time."""

    owner: str
    left_s: float


class FencedWriter:
    """The leader's writer to Redis. It numbers its writes within its epoch, and refuses once another leads."""

    def __init__(self, redis: Redis, keys: Keys, owner: str) -> None:
        self._redis = redis
        self._keys = keys
        self._owner = owner + LEASE_SUFFIX
        self._write = redis.register_script(load_script("fenced_write"))
        self._acquire = redis.register_script(load_script("acquire_lease"))
        self._renew = redis.register_script(load_script("renew_lease"))
        self._set_aside = redis.register_script(load_script("set_aside"))
        self._number = 0
        self._unanswered: Transaction | None = None
        self.released: list[Released] = []  # housekeeping expires these
        self.lasting = set[str]()  # payloads in other slots that `keep` found, until a write names them
        self.alone = set[int]()  # payload slots without a replica to wait for
        self.epoch = 0

    @property
    def token(self) -> str:
        return f"{self.epoch}:{self._owner}"

    async def acquire(self, lease_s: float) -> LeaseHolder | None:
        """Try to become leader in a new epoch. Returns None on success, or else the current holder."""
        answer = await self._acquire(
            keys=[self._keys.lease, self._keys.epoch, self._keys.state], args=[self._owner, int(lease_s * 1000)]
        )
        if answer[0] != b"leader":
            return LeaseHolder(answer[1].decode().removesuffix(LEASE_SUFFIX), max(0, int(answer[2])) / 1000)
        self.epoch = int(answer[1])
        self._number = 0
        self._unanswered = None
        return None

    async def renew(self, lease_s: float) -> None:
        """Renew the lease, or release it with 0; `Fenced` if somebody else leads."""
        answer = await self._renew(
            keys=[self._keys.lease, self._keys.epoch], args=[self.token, self._owner, int(lease_s * 1000)]
        )
        self._check_fence(answer)

    async def set_aside(self, names: Sequence[str]) -> None:
        """Rename keys that cannot be read to `NAME:damaged`; `Fenced` if somebody else leads."""
        pairs = [key for name in names for key in (name, f"{name}:damaged")]
        self._check_fence(await self._set_aside(keys=[self._keys.epoch, *pairs], args=[self.token]))

    async def write(self, transaction: Transaction) -> Written:
        """Carry out a transaction. Safe to repeat after a lost reply: until an answer came, the number stays, and
        whatever else is written next comes after it.

        Raises `Fenced` when a newer leader holds the run, `ServerChanged` when the server lost what it had
        acknowledged, `WriteRefused` when a check did not hold.
        """
        if self._unanswered is not None and self._unanswered is not transaction:
            with suppress(WriteRefused):
                await self._send(self._unanswered)
        missing = [claim for claim in transaction.kept if claim.id not in self.lasting]
        if missing:
            await asyncio.gather(*map(self.keep, missing))
        return await self._send(transaction)

    async def keep(self, claim: Claim) -> None:
        """Remove the TTL of a payload in another slot and replicate that, so that it survives a failover. Raises
        `PayloadMissing` if a chunk is missing."""
        names = chunk_keys(self._keys, claim)
        slot = blob_slot(claim.id)
        commands: list[tuple[Value, ...]] = [(word, name) for name in names for word in ("EXISTS", "PERSIST")]
        if slot not in self.alone:
            commands.append(("WAIT", 1, WAIT_MS))
        replies = await at_once(at_slot(self._redis, slot), commands)
        for name, there in zip(names, replies[::2], strict=False):
            if not there:
                raise PayloadMissing(f"missing {name}")
        self.lasting.add(claim.id)

    async def _send(self, transaction: Transaction) -> Written:
        self._unanswered = transaction
        answer: list[Any] = await self._write(
            keys=transaction.script_keys,
            args=[self.token, self.epoch, self._number + 1, *transaction.script_arguments],
        )
        self._unanswered = None
        self._check_fence(answer)
        if answer[0] == b"lost":
            raise ServerChanged(f"the server lost acknowledged writes: {answer[1].decode(errors='replace')}")
        if answer[0] == b"missing":
            raise PayloadMissing(answer[1].decode(errors="replace"))
        if answer[0] == b"failed":
            raise WriteRefused(answer[1].decode(errors="replace"))
        self._number += 1
        self.released += [Released(claim, ttl_s, time.monotonic()) for claim, ttl_s in transaction.released]
        self.lasting -= {claim.id for claim in transaction.kept}
        return Written(broadcast=int(answer[1]), repeat=answer[0] == b"already")

    def _check_fence(self, answer: list[Any]) -> None:
        if answer[0] == b"fenced":
            holder = answer[1].decode(errors="replace")
            number = holder.partition(":")[0]
            if not number.isdecimal() or int(number) <= self.epoch:  # epochs only rise: the server went back
                raise ServerChanged(f"the server lost epoch {self.epoch} of the run: it has {holder or 'none'}")
            raise Fenced(f"epoch {self.epoch} is over: the run is held by {holder}")
