"""Revocation of expired invitations on the run's server and the payload servers."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from anabranch.errors import ServerError
from anabranch.orchestrator.context import Context
from anabranch.queue.client.access import UsersNotManaged, end_expired
from anabranch.queue.client.connection import at_slot, extra_slots_of
from anabranch.queue.client.retries import REPLY_S, STALL

log = logging.getLogger("anabranch.synchronizer")

LOOK_EVERY_S = 2.0


async def end_expired_invitations(context: Context) -> None:
    """Run until cancelled, or until the server refuses the commands."""
    run = context.keys.run
    second = context.open_second("expiry")
    others = [at_slot(context.redis, slot) for slot in extra_slots_of(context.redis)]  # Users are per node.
    if second is not None:
        others.append(second)
    while True:
        try:
            over = await context.persist(partial(end_expired, context.redis, run), "check invitations")
        except ServerError as error:
            problem = error.problem if isinstance(error, UsersNotManaged) else str(error)
            log.info("invitations cannot expire automatically, so use `anabranch revoke`: %s", problem)
            return
        for invitation in over:
            log.info("the invitation of %s has expired", invitation.name)
        for other in others:
            with suppress(ServerError, *STALL):  # This node holds only payloads, so its outage is tolerated.
                async with asyncio.timeout(REPLY_S):
                    await end_expired(other, run)
        await asyncio.sleep(LOOK_EVERY_S)
