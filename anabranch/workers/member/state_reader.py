"""Reads the run's stored `state`, which sums up all earlier entries of the broadcast."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from functools import partial

from anabranch.errors import MalformedMessage
from anabranch.queue.protocol.records import FragmentRecord, RunView, read_view
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.lasting_state import IncarnationEnded
from anabranch.workers.member.registration import AcceptedRegistration

log = logging.getLogger("anabranch.worker")

DAMAGED_HEARTBEATS = 3  # An incarnation ends if the state stays damaged for so many heartbeat intervals.


@dataclass(eq=False, repr=False)
class StateReader:
    """Reads the run's stored state from the server, for one incarnation of a worker. Only the I/O thread uses it."""

    connection: RunConnection
    admission: AcceptedRegistration
    fragment_count: int

    async def read(self) -> RunView | None:
        """Read the state, and retry while it is damaged.

        The leader rewrites the shared part at the next change, and this member's part for its next incarnation.
        """
        connection = self.connection
        admission = self.admission
        heartbeat_s = admission.record.spec.workers.heartbeat_s
        read = partial(
            read_view, connection.redis, connection.keys, self.fragment_count, admission.number, admission.nonce
        )
        for attempt in range(2 * DAMAGED_HEARTBEATS):
            try:
                return await connection.persist(read, "read state")
            except MalformedMessage as error:
                damage = error
            if attempt == 0:
                log.warning("the run's stored state is damaged (%s): retrying", damage)
            await asyncio.sleep(heartbeat_s / 2)
        raise IncarnationEnded(f"the run's stored state is still damaged: {damage}", must_tell_run=True)

    async def newest_version(self, fragment: int) -> FragmentRecord | None:
        view = await self.read()
        if view is not None and view.fragments:
            return view.fragments[fragment]
        return None
