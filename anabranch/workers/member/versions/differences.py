"""Reconstructs a version from an earlier one and the differences between them, and verifies it by its digest."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from anabranch._util.loops import off_loop
from anabranch.errors import PayloadError
from anabranch.merge.fragments import Fragment
from anabranch.merge.version_parts import follow
from anabranch.queue.payloads.blobs import digest_of
from anabranch.queue.protocol.messages import Claim
from anabranch.queue.protocol.records import FragmentRecord
from anabranch.workers.member.updates.packed import PackedVersion

log = logging.getLogger("anabranch.worker")


@dataclass(frozen=True)
class HeldVersion:
    """A fragment's encoded global weights, which a worker keeps so that it can download only later differences."""

    record: FragmentRecord
    data: memoryview
    difference: memoryview | None = None  # that led to it, and may imply the rest of a final version

    def path_to(self, wanted: FragmentRecord, announced: Iterable[FragmentRecord]) -> list[Claim]:
        """Return the chain of differences, or [] if it is incomplete or not smaller than the full version."""
        if self.record.timeline != wanted.timeline:
            return []
        known = {r.version: r.difference for r in announced if r.timeline == wanted.timeline and r.difference}
        claims = [known[version] for version in sorted(known) if self.record.version < version <= wanted.version]
        complete = len(claims) == wanted.version - self.record.version
        if complete and sum(claim.bytes for claim in claims) < wanted.theta.bytes:
            return claims
        return []

    async def advance(
        self,
        fragment: Fragment,
        wanted: FragmentRecord,
        path: Iterable[Claim],
        get: Callable[[Claim], Awaitable[memoryview]],
    ) -> PackedVersion | None:
        """Download and apply the differences. Returns None unless the result has the digest of `wanted`."""
        data = self.data
        differences = []
        try:
            for claim in path:
                differences.append(await get(claim))
                data = await off_loop(data.nbytes, follow, data, differences[-1], fragment.size, fragment.exact)
        except PayloadError as error:
            log.debug("fragment %d, version %d: fetching in full: %s", fragment.index, wanted.version, error)
            return None
        if await off_loop(data.nbytes, digest_of, data, wanted.theta.chunk_bytes) != wanted.theta.digest:
            log.warning(
                "fragment %d, version %d: digest mismatch after applying differences; fetching in full",
                fragment.index,
                wanted.version,
            )
            return None
        return PackedVersion(data, wanted.theta.digest, self.record.theta.digest, tuple(differences))
