"""Keeps the embedded server within `up --write-budget-gb` by suspending its append-only file.

The run is then held by two processes, and survives the death of either. The server saves a snapshot when `up` dies.
A dead server is restarted, and the synchronizer restores the run from its memory.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress

from redis.exceptions import RedisError

from anabranch._util.values import duration_text, size_text
from anabranch.errors import ServerError
from anabranch.host.sizing import appending_allowed, version_bytes
from anabranch.orchestrator.storage.checkpoint_schedule import DAY_S
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.term import Term
from anabranch.queue.server.embedded import EmbeddedServer

log = logging.getLogger("anabranch.server")

POLL_INTERVAL_S = 0.5
BURST_S = 120.0  # The run may be ahead of its budget by this time, or by one version of the model.


async def supervise(server: EmbeddedServer, synchronizer: Synchronizer, budget: float) -> None:
    """Apply a `budget` in bytes per day (0: unlimited). Returns when the server has exited for good."""
    while True:
        with suppress(RedisError):  # The server is dead or busy.
            term = synchronizer.term
            if term is not None and term.parameters():
                await asyncio.to_thread(server.expect, term.parameters())
                if await _exceeds(server, synchronizer, term, budget) and not await _suspend(server, term, budget):
                    budget = 0.0
            if not server.appending and _needs_appending(synchronizer):
                log.warning(
                    "every merge is written to disk again, despite the write budget: other processes hold the model"
                )
                await asyncio.to_thread(server.resume_appending)
        if not server.running and not (server.was_suspended and await _restart(server, synchronizer)):
            return
        await asyncio.sleep(POLL_INTERVAL_S)


def _needs_appending(synchronizer: Synchronizer) -> bool:
    """Whether this process could fail to refill the server, because it does not hold every fragment."""
    model = synchronizer.global_model
    if model is None:
        return synchronizer.standby_for is not None
    return bool(model.roster and model.roster.names) or not all(version.is_here for version in model.versions)


async def _exceeds(server: EmbeddedServer, synchronizer: Synchronizer, term: Term, budget: float) -> bool:
    """Wait until the appended bytes overflow a leaky bucket. Returns False if the term or the server ends first."""
    spec = term.core.state.spec
    size = term.parameters()
    layout = term.global_model.layout
    base = layout.base if layout else "bf16"
    every_s = term.checkpoint_every_s()
    burst = max(budget * BURST_S / DAY_S, version_bytes(spec, size, base=base))
    level = 0.0
    before = None
    since = time.monotonic()
    while synchronizer.term is term and server.running and server.appending:
        if budget and every_s is not None:  # Without checkpoints, a power failure would cost the whole run.
            received = await asyncio.to_thread(server.received_bytes)
            now = time.monotonic()
            allowed = appending_allowed(spec, size, every_s, budget, base=base) * (now - since) / DAY_S
            level = max(0.0, level + received - (before or received) - allowed)
            before = received
            since = now
            if level > burst and not _needs_appending(synchronizer):
                return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return False


async def _suspend(server: EmbeddedServer, term: Term, budget: float) -> bool:
    try:
        await asyncio.to_thread(server.suspend_appending)
    except OSError as error:
        log.warning("the write budget cannot be kept, and every merge is still written to disk: %s", error)
        return False
    log.warning(
        "from now on only checkpoints are written to disk, because every merge would add up to more than %s per "
        "day. A power failure costs the work since the last checkpoint (one every %s); --write-budget-gb 0 writes "
        "every merge",
        size_text(budget),
        duration_text(term.checkpoint_every_s() or 0.0),
        extra={"log_only": True},  # A launcher does not offer that option.
    )
    return True


async def _restart(server: EmbeddedServer, synchronizer: Synchronizer) -> bool:
    """Checkpoint the only remaining copy of the run, then restart the server."""
    log.error("the embedded server exited: writing a checkpoint and restarting it; its log:\n%s", server.log_tail())
    if synchronizer.term is not None and not _needs_appending(synchronizer):
        await synchronizer.term.checkpoint()
    try:
        await server.start_async()
    except ServerError as error:
        log.error("%s", error)
    return server.running
