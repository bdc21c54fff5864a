"""The global model of a run that other processes merge for: the leader knows where its payloads are, and no tensors.

While nobody merges for it, the leader does all of that itself, as does one that keeps an archive of what was merged.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import BlobMissing, PayloadError, ServerChanged
from anabranch.merge.fragments import Layout
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Fetched, Offer, Unread
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.core.status.findings import Finding
from anabranch.orchestrator.model.global_model import GlobalModel, PartsUnread, Verified
from anabranch.orchestrator.model.remote.calls import What, claims_of, claims_record, offer_record
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import Version
from anabranch.queue.protocol.messages import Claim


@dataclass
class DistributedModel(GlobalModel):
    """`GlobalModel`, with what `roster` can do done there."""

    roster: Roster = field(kw_only=True)
    suspect: bool = field(kw_only=True)  # what the server holds has to be looked at, byte by byte

    @property
    def trouble(self) -> Finding | None:
        return self.roster.trouble

    async def fetch(self, offer: Offer) -> Fetched:
        """As here: what is wrong with a contribution is raised."""
        answer = await self._ask(offer.message.fragment, "fetch", offer_record(offer))
        if answer is None:
            return await super().fetch(offer)
        self.in_hand[offer.sender, offer.entry] = Verified(offer)
        return Fetched(offer.message.incarnation, offer.sender, offer.entry, *answer)

    def drop(self, sender: str, entry: bytes) -> None:
        if (held := self.in_hand.get((sender, entry))) is not None and held.delta is None:
            self.roster.tell(held.offer.message.fragment, "drop", [sender, entry])
        super().drop(sender, entry)

    async def merge(self, order: Merge) -> tuple[Claim | None, str]:
        """As here. `ServerChanged` if the version before is gone, or damaged, and nobody has it in memory."""
        try:
            return await self._merge(order)
        except PayloadError as error:
            raise ServerChanged(f"the stored model is damaged ({error})") from None

    async def _merge(self, order: Merge) -> tuple[Claim | None, str]:
        """Who merges needs to know where the version before is, and what members sent: it may be new."""
        assert self.layout is not None
        parts = [[*offer_record(offer), weight] for offer, weight in order.parts]
        before = claims_record(self.versions[order.fragment].claims)
        answer = await self._ask(order.fragment, "merge", [order.round, order.fragment, order.base, parts, before])
        if answer is None:
            return await super().merge(order)
        claims, reason, *unread = answer
        if unread:
            raise PartsUnread(reason, [Unread(*part) for part in unread])
        if reason:
            return None, reason
        new = Version.stored(claims_of(claims), self.layout.fragments[order.fragment].exact)
        self.prepared[order.round] = new
        return new.theta_claim, ""

    def install(self, fragment: int, round_number: int, base: int) -> None:
        super().install(fragment, round_number, base)
        self.roster.tell(fragment, "install", [fragment, round_number, base])

    async def upload(self, version: Version, difference: memoryview | None = None) -> Version:
        """As here. What only others have keeps its names."""
        if version.is_here:
            return await super().upload(version, difference)
        await self.upload_again(version)
        return version

    async def upload_again(self, version: Version, only: Collection[Part] | None = None) -> None:
        """As here. `ServerChanged` if nobody has the tensors any more: a checkpoint may."""
        if version.is_here:
            await super().upload_again(version, only)
        elif not await self.roster.anybody("upload", [claims_record(version.claims), only and list(only)]):
            raise ServerChanged("payloads of the model are gone, and nobody who merges has them")

    async def load(self, layout: Layout, claims: Sequence[dict[Part, Claim]]) -> None:
        """Where others merge, see that everything is there."""
        if not self.roster.names or self.suspect or self.archive is not None:
            await super().load(layout, claims)
            return
        for claim in (claim for of in claims for claim in of.values()):
            if not await self.blobs.has(claim):
                raise BlobMissing(f"a payload of the model ({claim.id}) is gone")
        pairs = zip(layout.fragments, claims, strict=True)
        self.layout, self.versions = layout, [Version.stored(of, fragment.exact) for fragment, of in pairs]

    async def _ask(self, fragment: int, what: What, about: list[Any]) -> Any:
        """None: it has to be done here."""
        assert self.layout is not None
        if self.archive is not None:
            return None
        self.roster.sizes = self.roster.sizes or [fragment.size for fragment in self.layout.fragments]
        return await self.roster.ask(fragment, what, about)
