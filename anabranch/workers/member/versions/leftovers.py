"""The global weights that a worker still holds after training, from which the final model follows."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.fragments import Fragment
from anabranch.merge.version_parts import first_copy, stored_parts
from anabranch.queue.payloads.blobs import digest_of
from anabranch.queue.protocol.messages import Claim, FragmentHead, Merged
from anabranch.queue.protocol.records import FragmentRecord
from anabranch.workers.member.broadcast import Broadcast
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.member.versions.differences import HeldVersion
from anabranch.workers.member.versions.downloads import Fetcher

POLL_S = 0.01


@dataclass(eq=False, repr=False)
class Leftovers:
    """The global weights that a worker still holds after training, which shorten its last download.

    It only takes the worker's own weights from the `fetcher`, which may still be running in the I/O thread.
    """

    fetcher: Fetcher
    broadcast: Broadcast  # continues where the worker stopped reading: its last merges follow its departure
    _later: list[Merged] = field(default_factory=list, init=False)
    _reading: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)  # Fragments share the broadcast.

    def exact(self, fragment: Fragment, claims: Sequence[Claim]) -> Float32 | None:
        """Return the weights that the worker has expected, if the run has stored exactly those in these payloads."""
        theta = self.fetcher.expected.pop(fragment.index, None)
        if theta is None:
            return None
        copy = first_copy(fragment, theta)
        parts = stored_parts(theta, None, fragment.exact, halved=len(claims) > 1, worker_weights=copy).values()
        pairs = zip(parts, claims, strict=False)
        return (
            theta if all(digest_of(data, claim.chunk_bytes) == claim.digest for (_, data), claim in pairs) else None
        )

    def own_remainder(self, fragment: Fragment, rest: Claim) -> memoryview | None:
        """Return the second half of the worker's initial weights, if the run's `rest` may be the same."""
        remainder = self.fetcher.own_remainders.pop(fragment.index, None)
        return remainder if remainder is not None and remainder.nbytes == rest.bytes else None

    async def rounded(self, fragment: Fragment, head: FragmentHead, connection: RunConnection) -> HeldVersion | None:
        """Return the verified content of `head.claim`, or None if it has to be downloaded."""
        while self.fetcher.is_fetching(fragment.index) and not self._has(fragment, head):  # noqa: ASYNC110 (threads)
            await asyncio.sleep(POLL_S)  # A second download of the same difference would halve the bandwidth.
        held, announced = self.fetcher.held(fragment.index)
        if held is None:
            return None
        wanted = FragmentRecord(head.version, head.claim, held.record.timeline)
        path = []
        if held.record.theta.digest != head.claim.digest:
            async with self._reading:
                self._later += [m for m in await self.broadcast.read_once(connection) if isinstance(m, Merged)]
            later = [
                FragmentRecord(m.version, m.claim, m.timeline, m.difference)
                for m in self._later
                if m.fragment == fragment.index
            ]
            path = held.path_to(wanted, [*announced, *later])
            if not path:
                return None
        get = partial(connection.blobs.get, limit_bytes=encoded_bytes("int4", fragment.size, fragment.exact))
        version = await held.advance(fragment, wanted, path, get)
        if version is None:
            return None
        return HeldVersion(wanted, version.data, version.differences[-1] if path else held.difference)

    def _has(self, fragment: Fragment, head: FragmentHead) -> bool:
        """Whether the fetcher has reached this version. In a run that goes on, it may never be idle."""
        held, _ = self.fetcher.held(fragment.index)
        return held is not None and held.record.version >= head.version
