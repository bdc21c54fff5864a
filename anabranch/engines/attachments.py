"""Data that is too large for a fact. A fact refers to it by the listing of its blobs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from anabranch.errors import ServerError
from anabranch.hook.options import launched
from anabranch.queue.protocol.keys import CORE_FIELD, Keys
from anabranch.queue.protocol.messages import STATE_LIMIT, Claim, pack, read_claims, unpack
from anabranch.queue.protocol.record_changes import NEW_PREFIX, latest
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.versions.final_model import in_thread

TRANSFER_S = 1800.0


def outlasting_outages(limit_s: float) -> float:
    """Extend a time limit to the launch's --wait-s, since the way to the host may lead through a sleeping laptop."""
    options = launched()
    return limit_s if options is None else max(limit_s, options.wait_s)


async def read_stored_facts(redis: Any, keys: Keys) -> dict[str, bytes]:
    """Read the packed facts of a run's job from its stored state."""
    names = [CORE_FIELD.encode(), (NEW_PREFIX + CORE_FIELD).encode()]
    record = latest(dict(zip(names, await redis.hmget(keys.state, names), strict=True)), CORE_FIELD)
    if not record:
        return {}
    job = unpack(record)["state"].get("job") or {}
    facts = {}
    for page in job.get("facts", ()):
        facts.update(page)
    return facts


class Attachments:
    """Uploads and downloads data that is too large for the job's shared key-value store (its facts).

    All transfers use connections of their own, may run in any thread, and raise an `AnabranchError`.
    """

    def __init__(self, member: RunConnection) -> None:
        self._member = member

    def upload(self, data: bytes, ttl_s: float, within_s: float | None = None) -> Any:
        """Return a reference for `download`."""

        async def work(connection: RunConnection) -> Any:
            claims = list[Claim]()
            put = partial(connection.blobs.put, self._member.name, ttl_s=ttl_s)
            async with connection.blobs.keeping(claims, ttl_s):
                for start in range(0, len(data), STATE_LIMIT):
                    claim = await put(memoryview(data)[start : start + STATE_LIMIT], "msgpack")
                    claims.append(claim)
                listing = pack([claim.model_dump() for claim in claims])
                reference = await put(memoryview(listing), "msgpack")
                return reference.model_dump()

        return self._transfer(work, "upload an attachment", within_s)

    def download(self, reference: Any) -> bytes:
        async def work(connection: RunConnection) -> bytes:
            listing = await connection.blobs.get(Claim.model_validate(reference), STATE_LIMIT)
            claims = read_claims(bytes(listing), "the parts of an attachment")
            return b"".join([await connection.blobs.get(claim, STATE_LIMIT) for claim in claims])

        data: bytes = self._transfer(work, "download an attachment")
        return data

    def stored_facts(self) -> dict[str, bytes]:
        """Read the job's facts from the stored run, because a synchronizer that has stopped it answers nobody."""

        async def work(connection: RunConnection) -> dict[str, bytes]:
            return await read_stored_facts(connection.redis, connection.keys)

        facts: dict[str, bytes] = self._transfer(work, "read the facts of the stopped job")
        return facts

    def _transfer(
        self, work: Callable[[RunConnection], Awaitable[Any]], what: str, within_s: float | None = None
    ) -> Any:
        if within_s is None:
            within_s = outlasting_outages(TRANSFER_S)

        async def connected() -> Any:
            try:
                async with AsyncExitStack() as stack, asyncio.timeout(within_s):
                    connection = RunConnection.to(self._member.url, self._member.name)
                    connection.close_with(stack)
                    return await connection.persist(partial(work, connection), what, bounded=False)
            except TimeoutError:
                raise ServerError(f"this worker could not {what} within {within_s:.0f} s") from None

        return in_thread(connected)
