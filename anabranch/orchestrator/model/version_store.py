"""Upload and download of fragment versions as blobs on the server."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

from anabranch._util.loops import off_loop, run_all
from anabranch.merge._blocks import MapBlocks
from anabranch.merge.codecs import decode, encoded_bytes
from anabranch.merge.fragments import Fragment
from anabranch.merge.version_parts import LACK, Part, complete, join, stored_parts
from anabranch.model import Float32
from anabranch.orchestrator.model.version import Version
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import Claim
from anabranch.spec import RunSpec


@dataclass
class VersionStore:
    """Turns a version's tensors into blobs on the server (`upload`), and back (`download`)."""

    spec: RunSpec
    blobs: RedisBlobs
    map_blocks: MapBlocks = map
    being_read: Counter[str] = field(default_factory=Counter)  # ids of the blobs that `reading` protects

    async def upload(self, version: Version, difference: memoryview | None = None) -> Version:
        """Upload a version and record its blob references. The blobs expire unless a commit persists them."""
        ttl_s = self.spec.limits.blob_ttl_s
        stored = list[Claim]()
        parts = await self._payloads(version)
        if difference is not None:
            parts["difference"] = "int4", difference

        async def put(what: Part, codec: str, data: memoryview) -> None:
            version.claims[what] = await self.blobs.put(SYNCHRONIZER, data, codec, ttl_s)
            stored.append(version.claims[what])

        began = time.monotonic()
        async with self.blobs.keeping(stored, ttl_s):  # Hashing and sending overlap.
            await run_all((put(what, *part) for what, part in parts.items()), "upload a version")
        version.upload_s = time.monotonic() - began
        return version

    async def upload_again(self, version: Version, only: Collection[Part] | None = None) -> None:
        """Upload expired parts (`only`, or all) under their old ids. Workers then fetch the version whole."""
        for what, (_, data) in (await self._payloads(version)).items():
            if only is None or what in only:
                await self.blobs.put_again(version.claims[what], data, self.spec.limits.blob_ttl_s)

    async def _payloads(self, version: Version) -> dict[Part, tuple[str, memoryview]]:
        halved = self.spec.workers.broadcast != "fp32"
        cut = partial(stored_parts, halved=halved, worker_weights=version.worker_weights, map_blocks=self.map_blocks)
        return await off_loop(version.theta.nbytes, cut, version.theta, version.momentum, version.exact)

    def reading(self, versions: Sequence[Version]) -> AbstractAsyncContextManager[None]:
        """Keep the blobs of these versions from this call until the block ends, even if they are superseded."""
        claims = [claim for version in versions if not version.is_here for claim in version.claims.values()]
        self.being_read.update(claim.id for claim in claims)

        @asynccontextmanager
        async def block() -> AsyncIterator[None]:
            try:
                async with self.blobs.keeping(claims, self.spec.limits.superseded_ttl_s):
                    yield
            finally:
                self.being_read -= Counter(claim.id for claim in claims)  # This removes zero counts.

        return block()

    async def with_tensors(self, fragment: Fragment, version: Version) -> Version:
        if version.is_here:
            return version
        return await self.download(fragment, version.claims)

    async def download(self, fragment: Fragment, claims: dict[Part, Claim]) -> Version:
        """Download a version's stored parts, and put its float32 weights together."""
        worker_weights = None
        if "rest" in claims:
            limit = encoded_bytes("fp32", fragment.size)
            members = await self.blobs.get(claims["theta"], limit)
            rest = await self.blobs.get(claims["rest"], limit)
            worker_weights = members if claims["rest"].codec == LACK else None
            put_together = join if worker_weights is None else complete
            theta = await asyncio.to_thread(put_together, members, rest, fragment.size, fragment.exact)
        else:
            theta = await self.download_fp32(claims["theta"], fragment.size)
        if "momentum" in claims:
            momentum = await self.download_fp32(claims["momentum"], fragment.size)
        else:
            momentum = None
        return Version(theta, momentum, claims, fragment.exact, worker_weights)

    async def download_fp32(self, claim: Claim, size: int) -> Float32:
        return decode("fp32", await self.blobs.get(claim, encoded_bytes("fp32", size)), size)
