"""The synchronizer's global model: the committed version of each fragment and the versions awaiting a commit.

The core makes the decisions, and a `MergeBackend` does the work on tensors.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.merge.fragments import Layout
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Fetched, Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.model import initial
from anabranch.orchestrator.model.backend import LocalBackend, MergeBackend
from anabranch.orchestrator.model.gradient_sums import GradientSums
from anabranch.orchestrator.model.remote.backend import RemoteBackend
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.orchestrator.replay.archive import Archive
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import Claim
from anabranch.spec import RunSpec

Upload = Callable[[Version], Awaitable[Version]]


@dataclass
class GlobalModel:
    """Holds the versions of the model for the leader, and passes the work on tensors to a `MergeBackend`.

    In a round, `BackgroundWork` calls `fetch` for each contribution and then `merge`, which leaves the new version in
    `prepared`. Once its commit is stored, `Term` calls `install`. The initial model takes the same two steps:
    `take_init` or `take_file` prepares it, and `install_initial` follows its commit.
    """

    spec: RunSpec
    blobs: RedisBlobs
    layout: Layout | None = None  # None before version 0
    versions: list[Version] = field(default_factory=list)
    uncommitted: ModelVersions | None = None  # the initial model, between its upload and its commit
    prepared: dict[int, Version] = field(default_factory=dict)  # by round: merged and uploaded, but not committed
    archive: Archive | None = None
    description: Mapping[str, Any] = field(default_factory=dict)
    roster: Roster | None = None  # the merger processes
    suspect: bool = False  # The server may have lost data, so `load` verifies every byte.
    bottleneck: Finding | None = None  # set while merging or storing limits the run

    def __post_init__(self) -> None:
        self.local = LocalBackend(self.spec, self.blobs, self.archive)
        self.store = self.local.store
        self.gradient_sums = GradientSums(self.local)
        self._backend: MergeBackend = self.local
        if self.roster is not None and self.archive is None:  # An archive needs the tensors in this process.
            self._backend = RemoteBackend(self.roster, self.local)

    @property
    def trouble(self) -> Finding | None:
        return (self.roster.trouble if self.roster is not None else None) or self.bottleneck

    def close(self) -> None:
        """Free the tensors now. A term's objects form reference cycles, which Python may collect much later."""
        self.local.close()
        self.gradient_sums.residuals.clear()
        self.versions = []
        self.uncommitted = None
        self.prepared.clear()

    def _layout(self) -> Layout:
        """Return the layout, first giving the roster the fragment sizes that it balances mergers by."""
        assert self.layout is not None
        if self.roster is not None and not self.roster.sizes:
            self.roster.sizes = [fragment.size for fragment in self.layout.fragments]
        return self.layout

    async def fetch(self, offer: Offer) -> Fetched:
        return await self._backend.fetch(self._layout().fragments[offer.message.fragment], offer)

    def drop(self, sender: str, entry: bytes) -> None:
        self._backend.drop(sender, entry)

    async def merge(self, order: Merge) -> tuple[Claim | None, str]:
        """Prepare a round's version. Return its blob reference, or None and the reason for failure."""
        began = time.monotonic()
        new = await self._backend.merge(ModelVersions(self._layout(), self.versions, self.description), order)
        if isinstance(new, str):
            return None, new
        new.merge_s = time.monotonic() - began - new.upload_s
        self.prepared[order.round] = new
        return new.theta_claim, ""

    def install(self, fragment: int, round_number: int, base: int) -> None:
        """Make a prepared version current, after its commit was stored."""
        self.versions[fragment] = self.prepared.pop(round_number)
        self._backend.committed(fragment, round_number, base)

    def matching(self, digests: Sequence[bytes]) -> list[Version] | None:
        """Return the committed or prepared versions with these digests, or None if any is missing."""
        known = {v.theta_claim.digest: v for v in [*self.prepared.values(), *self.versions]}
        found = [known.get(digest) for digest in digests]
        if None in found:
            return None
        return [version for version in found if version is not None]

    async def take_init(self, offer: messages.Init) -> ModelVersions:
        """Verify a worker's initial model and upload it as the synchronizer's own."""
        model = await initial.from_worker(self.store, offer)
        return model._replace(versions=await self.upload_all(model.versions))

    async def take_snapshot(self, listing: Claim) -> list[Version]:
        """Verify the weights that a job in lockstep has published, and upload them as the synchronizer's own."""
        versions, claims = await initial.listed_fragments(self.store, self._layout(), listing)
        for claim in (*claims, listing):
            if claim.owner == listing.owner:
                await self.blobs.delete(claim)
        return await self.upload_all(versions)

    async def take_file(self, path: Path) -> ModelVersions:
        """Verify and upload the initial model from `--init`."""
        model = await initial.from_file(self.spec, path)
        return model._replace(versions=await self.upload_all(model.versions))

    def install_initial(self) -> None:
        assert self.uncommitted is not None
        self.layout, self.versions, self.description = self.uncommitted
        self.uncommitted = None

    async def load(self, layout: Layout, claims: Sequence[dict[Part, Claim]]) -> None:
        backend = self.local if self.suspect else self._backend
        self.versions = [await backend.load(*stored) for stored in zip(layout.fragments, claims, strict=True)]
        self.layout = layout

    async def with_tensors(self, fragment: int, version: Version) -> Version:
        return await self.store.with_tensors(self._layout().fragments[fragment], version)

    async def upload(self, version: Version) -> Version:
        """Upload a version under new blob ids, or under its old ones if only a merger has its tensors."""
        await (self.store.upload(version) if version.is_here else self.upload_again(version))
        return version

    async def upload_all(self, versions: Iterable[Version], upload: Upload | None = None) -> list[Version]:
        """Upload a whole model. A slow link may outlast the TTL, so finished blobs are refreshed meanwhile.
        `upload` can wrap `self.upload` in the caller's retry policy."""
        uploaded = list[Version]()
        stored = list[Claim]()
        async with self.blobs.keeping(stored, self.spec.limits.blob_ttl_s):
            for version in versions:
                uploaded.append(await (upload or self.upload)(version))
                stored += uploaded[-1].claims.values()
        return uploaded

    async def upload_again(self, version: Version, only: Collection[Part] | None = None) -> None:
        await self._backend.upload_again(version, only)
