"""The merge backend that delegates to merger processes, so that the leader holds only blob references.

It falls back to the local backend while no merger is available.
"""

from __future__ import annotations

from collections.abc import Collection

from anabranch.errors import BlobMissing, PayloadError, ServerChanged
from anabranch.merge.fragments import Fragment
from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Fetched, Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import LocalBackend, MergeBackend, PartsUnread
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.remote.roster import Roster
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.queue.protocol.messages import Claim


class RemoteBackend(MergeBackend):
    """Delegates the merges to merger processes, so that the leader need not hold the model."""

    def __init__(self, roster: Roster, local: LocalBackend) -> None:
        self._roster = roster
        self._local = local
        self._delegated: dict[tuple[str, bytes], Offer] = {}  # buffered by mergers, by sender and entry

    async def fetch(self, fragment: Fragment, offer: Offer) -> Fetched:
        request = protocol.FetchRequest(offer.sender, offer.entry, offer.message)
        result = await self._roster.ask(fragment.index, request)
        if result is None:
            return await self._local.fetch(fragment, offer)
        self._delegated[offer.sender, offer.entry] = offer
        return Fetched(offer.message.incarnation, offer.sender, offer.entry, *result)

    def drop(self, sender: str, entry: bytes) -> None:
        offer = self._delegated.pop((sender, entry), None)
        if offer is not None:
            self._roster.notify(offer.message.fragment, protocol.DropRequest(sender, entry))
        self._local.drop(sender, entry)

    async def merge(self, model: ModelVersions, order: Merge) -> Version | str:
        """Have the fragment's merger compute its next version, or compute it here if there is no merger."""
        parts = [(offer.sender, offer.entry, offer.message, weight) for offer, weight in order.parts]
        before = model.versions[order.fragment].claims
        request = protocol.MergeRequest(
            order.round,
            order.fragment,
            order.base,
            parts,
            before,
            order.last,
            order.averaged,
            order.share,
            order.plain,
            order.orthogonal,
        )
        try:
            result = await self._roster.ask(order.fragment, request)
            if result is None:
                return await self._local.merge(model, order)
        except PayloadError as error:  # The base version is unreadable, and no process has it in memory.
            raise ServerChanged(f"the stored model is damaged ({error})") from None
        claims, reason, unread = protocol.decode_merge_result(result)
        if unread:
            raise PartsUnread(reason, unread)
        if claims is None:
            return reason
        return Version.stored(claims, model.layout.fragments[order.fragment].exact)

    def committed(self, fragment: int, round_number: int, base: int) -> None:
        for key, offer in list(self._delegated.items()):
            if offer.message.fragment == fragment and offer.is_stale(base + 1):
                del self._delegated[key]
        self._local.committed(fragment, round_number, base)
        self._roster.notify(fragment, protocol.InstallRequest(fragment, round_number, base))

    async def load(self, fragment: Fragment, claims: dict[Part, Claim]) -> Version:
        if not self._roster.names:
            return await self._local.load(fragment, claims)
        for claim in claims.values():
            if not await self._local.store.blobs.has(claim):
                raise BlobMissing(f"a payload of the model ({claim.id}) is missing")
        return Version.stored(claims, fragment.exact)

    async def upload_again(self, version: Version, only: Collection[Part] | None) -> None:
        request = protocol.UploadRequest(version.claims, None if only is None else list(only))
        if version.is_here:
            await self._local.upload_again(version, only)
        elif not await self._roster.ask_any(request):
            raise ServerChanged("payloads of the model are missing, and no merger has them")
