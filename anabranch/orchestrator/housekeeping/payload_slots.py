"""Maintenance of payloads in other cluster slots, which the run's transactions cannot reach.

These invariants hold across any crash:
- A payload that `state` references has no TTL, and reached any replica first (`persist_in_other_slots`).
- A superseded payload gets a TTL only once no failover can restore the state that referenced it.
- Unreferenced payloads, left by a killed leader or an absent node, are given a TTL.
- Payloads that a node has lost are uploaded again from memory.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from anabranch.errors import AnabranchError, CommandRefused
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.rounds.opening import FULL_MEMORY_SHARE, RESUME_MEMORY_SHARE
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.queue.client.connection import at_once, at_slot, extra_slots_of, node_of
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.client.runs import lasting
from anabranch.queue.client.scripts import Released, WriteRefused, chunk_keys
from anabranch.queue.protocol.keys import blob_slot

if TYPE_CHECKING:
    from anabranch.orchestrator.model.version import Version
    from anabranch.queue.protocol.messages import Claim

log = logging.getLogger("anabranch.synchronizer")

# With the age of the status, these two times let an outage be reported within 3 s.
LOOK_EVERY_S = 0.5
QUIET_S = 1.5
KEEP_EVERY_S = 60.0
SWEEP_EVERY_S = 600.0
ORPHAN_S = 600.0  # TTL of unreferenced payloads
LAG_S = 10  # A replica that lags more is not awaited, because memory would fill up.
DISK_S = 2.0  # a server without a replica may lose that much when it is started again (`appendfsync everysec`)


async def persist_in_other_slots(context: Context, model: GlobalModel, version: Version) -> None:
    """Remove the TTL of a version's payloads before its commit, so that deciding never waits for their nodes."""
    claims = [claim for part, claim in version.claims.items() if part != "difference" and blob_slot(claim.id)]
    while claims:
        try:
            await context.persist(lambda: _keep_all(context, claims), "persist the model")
            return
        except WriteRefused as error:
            log.warning("%s: uploading again", error)
            await context.persist(partial(model.upload_again, version), "upload", bounded=False)


async def _keep_all(context: Context, claims: Sequence[Claim]) -> None:
    await asyncio.gather(*map(context.writer.keep, claims))


class PayloadSlots:
    """Manages the expiry of payloads in other Redis Cluster slots, which the run's transactions cannot reach.

    It lasts for one term. `state` still references `replaced` until the term's first write.
    """

    def __init__(self, context: Context, model: GlobalModel, replaced: Sequence[Claim]) -> None:
        self._context = context
        self._model = model
        self._replaced = replaced
        self._slots = extra_slots_of(context.redis)
        self._run_ids = dict[int, str]()  # server run_id by slot
        self._full = dict[int, float]()  # share of their memory that is taken
        self._certain = -math.inf  # Writes up to this time are durable.

    @property
    def fullest(self) -> float:
        return max(self._full.values(), default=0.0)

    def begin(self) -> None:
        if self._slots:
            self._context.spawn(self._watch_run(), "watch write durability")
        for slot in self._slots:
            self._context.spawn(self._watch(slot), "watch a node with payloads")
            self._context.spawn(self._look_after(slot), "maintain payloads")

    async def part(self) -> None:
        """Give released payloads a TTL in case no leader follows, long enough for one that does."""
        released = [
            Released(payload.claim, max(payload.ttl_s, ORPHAN_S), payload.since)
            for payload in self._context.writer.released
        ]
        for slot in self._slots:
            with suppress(AnabranchError, *STALL):
                await self._release(slot, [payload for payload in released if blob_slot(payload.claim.id) == slot])

    # --- monitoring -----------------------------------------------------------------------------------------

    async def _watch_run(self) -> None:
        """Track the time up to which writes to the run's own node are durable."""
        offset = math.inf
        since = time.monotonic()
        while True:
            began = time.monotonic()
            with suppress(AnabranchError, *STALL):  # Other tasks report server errors.
                async with asyncio.timeout(REPLY_S):
                    info = await _info(self._context.redis)
                replicas = [int(replica["offset"]) for replica in info.values() if _may_take_over(replica)]
                if not replicas or min(replicas) >= offset:
                    self._certain = since if replicas else since - DISK_S
                    offset = math.inf
                if offset == math.inf:
                    offset = int(info.get("master_repl_offset", 0))
                    since = began
            await asyncio.sleep(LOOK_EVERY_S)

    async def _watch(self, slot: int) -> None:
        """Report when this slot's node is unreachable or full."""
        redis = at_slot(self._context.redis, slot)
        outages = self._context.outages
        node = ""
        silent = f"payloads in {{{self._context.keys.run}/{slot:04x}}}"
        full = f"memory for {slot:04x}"
        try:
            while True:
                try:
                    async with asyncio.timeout(QUIET_S):
                        info = await _info(redis)
                except (AnabranchError, *STALL):
                    where = node or "a node of the cluster"
                    message = f"{where} does not answer: operations on its payloads are waiting"
                    outages.note(silent, message, is_reason=True)
                else:
                    outages.note(silent, None)
                    node = node_of(redis)
                    self._run_ids[slot] = str(info.get("run_id", ""))
                    has_replica = int(info.get("connected_slaves", 1)) > 0
                    alone = self._context.writer.alone
                    if has_replica:
                        alone.discard(slot)
                    else:
                        alone.add(slot)
                    share = _share(info)
                    self._full[slot] = share
                    if share >= FULL_MEMORY_SHARE:
                        outages.note(
                            full,
                            f"{node} is {FULL_MEMORY_SHARE:.0%} full or more: no round opens; raise its maxmemory",
                        )
                    elif share < RESUME_MEMORY_SHARE:
                        outages.note(full, None)
                await asyncio.sleep(LOOK_EVERY_S)
        finally:  # the next term looks itself
            outages.forget(silent)
            outages.forget(full)

    # --- maintenance ----------------------------------------------------------------------------------------

    async def _look_after(self, slot: int) -> None:
        last_id = ""
        keep_at = 0.0
        sweep_at = 0.0
        while True:
            now = time.monotonic()
            run_id = self._run_ids.get(slot)
            with suppress(AnabranchError, *STALL):  # `_watch` reports errors.
                if run_id is not None and (run_id != last_id or now >= keep_at):
                    await self._keep(slot)
                    last_id = run_id
                    keep_at = now + KEEP_EVERY_S
                released = [
                    payload for payload in self._context.writer.released if blob_slot(payload.claim.id) == slot
                ]
                await self._release(slot, [payload for payload in released if payload.since < self._certain])
                if now >= sweep_at:
                    await self._sweep(slot)
                    sweep_at = now + SWEEP_EVERY_S
            await asyncio.sleep(LOOK_EVERY_S)

    async def _release(self, slot: int, released: Sequence[Released]) -> None:
        """Expire released payloads. They stay listed until that succeeds."""
        if not released:
            return
        keys = self._context.keys
        redis = at_slot(self._context.redis, slot)
        ends = [(name, int(payload.ttl_s * 1000)) for payload in released for name in chunk_keys(keys, payload.claim)]
        async with asyncio.timeout(REPLY_S):
            await at_once(redis, [("PEXPIRE", name, ms) if ms else ("UNLINK", name) for name, ms in ends])
        done = {payload.claim.id for payload in released}
        self._context.writer.released = [
            payload for payload in self._context.writer.released if payload.claim.id not in done
        ]
        self._context.writer.lasting -= done

    def _named(self) -> Iterable[Claim]:
        """Yield the payloads that the stored state references or is about to."""
        model = self._model
        if model.uncommitted is not None:
            initial = model.uncommitted.versions
        else:
            initial = []
        for version in (*model.versions, *model.prepared.values(), *initial):
            yield from version.claims.values()

    async def _keep(self, slot: int) -> None:
        """Persist referenced payloads, and upload those that the node lacks."""
        writer = self._context.writer
        for version in [*self._model.versions, *self._model.prepared.values()]:
            for part, claim in version.claims.items():
                if blob_slot(claim.id) != slot or part == "difference":
                    continue
                try:
                    await self._bounded(claim)
                except WriteRefused as error:
                    log.warning("%s after a failover: uploading again", error)
                    await self._model.upload_again(version, only=(part,))
                    await self._bounded(claim)
                if all(claim.id != named.id for named in self._named()):  # another took its place meanwhile
                    ttl_s = self._model.spec.limits.superseded_ttl_s  # A member may be fetching it.
                    writer.released.append(Released(claim, ttl_s, time.monotonic()))

    async def _bounded(self, claim: Claim) -> None:
        async with asyncio.timeout(REPLY_S):
            await self._context.writer.keep(claim)

    async def _sweep(self, slot: int) -> None:
        """Give unreferenced payloads a TTL. Leadership is checked after each scan, because a frozen leader could
        otherwise expire its successor's payloads."""
        context = self._context
        redis = at_slot(self._context.redis, slot)
        async for names in lasting(redis, context.keys.at(slot)):
            if await context.redis.get(context.keys.epoch) != context.writer.token.encode():
                return
            claims = [*self._named(), *self._replaced, *(payload.claim for payload in context.writer.released)]
            named = {key.encode() for claim in claims for key in chunk_keys(context.keys, claim)}
            orphans = [name for name in names if name not in named]
            if orphans:
                await at_once(redis, [("PEXPIRE", name, int(ORPHAN_S * 1000)) for name in orphans])


async def _info(redis: Any) -> dict[str, Any]:
    """Return the server's INFO, or {} if that is not permitted."""
    try:
        return dict(await redis.info("server", "memory", "replication"))
    except CommandRefused:
        return {}


def _may_take_over(replica: Any) -> bool:
    """Whether an INFO value describes a synchronized, responsive replica."""
    return isinstance(replica, dict) and replica.get("state") == "online" and int(replica.get("lag", 0)) <= LAG_S


def _share(info: dict[str, Any]) -> float:
    limit = int(info.get("maxmemory", 0))
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    if not limit:
        return 0.0
    return used / limit
