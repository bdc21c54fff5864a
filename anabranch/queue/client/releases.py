"""Keeps the processes of one run on one release.

A synchronizer writes its release into the run's record when it begins to lead. Until then, the record of an upgraded
run still names the earlier release, so only the leader's lease tells whether that release is still running.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from anabranch.queue.client.scripts import LEASE_SUFFIX
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import RunRecord, other_release

if TYPE_CHECKING:
    from redis.asyncio import Redis

POLL_S = 0.1


async def check_leader(redis: Redis, keys: Keys, record: RunRecord) -> None:
    """Raise `SchemaMismatch` if a synchronizer of another release leads the run with this record.

    A killed synchronizer leaves its lease behind for some seconds, so this waits until the lease is renewed or gone.
    """
    if record.is_of_this_release:
        return
    holder: Any = await redis.get(keys.lease)
    if holder is None or holder.decode(errors="replace").endswith(LEASE_SUFFIX):
        return
    left_ms = await redis.pttl(keys.lease)
    while True:
        await asyncio.sleep(POLL_S)
        before_ms = left_ms
        left_ms = await redis.pttl(keys.lease)
        if await redis.get(keys.lease) != holder:
            return
        if left_ms >= before_ms:
            raise other_release(record.release)
