"""Execution of one leader's requests in a merger process, with a cache of the versions it has merged."""

from __future__ import annotations

from collections import defaultdict

from anabranch.merge.version_parts import Part
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.backend import LocalBackend, PartsUnread
from anabranch.orchestrator.model.remote import protocol
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.queue.protocol.messages import Claim


class RequestHandler:
    def __init__(self, backend: LocalBackend, model: ModelVersions) -> None:
        self.backend = backend
        self.model = model
        self._prepared: defaultdict[int, dict[int, Version]] = defaultdict(dict)  # by fragment and round

    async def handle(self, request: protocol.Request) -> object:
        """Execute a request and return its result. It is safe to retry after a connection error."""
        layout, versions, _ = self.model
        match request:
            case protocol.FetchRequest(sender, entry, message):
                fetched = await self.backend.fetch(layout.fragments[message.fragment], Offer(sender, entry, message))
                return fetched.length, fetched.agreement, fetched.twin
            case protocol.MergeRequest():
                return await self._merge(request)
            case protocol.DropRequest(sender, entry):
                self.backend.drop(sender, entry)
            case protocol.InstallRequest(fragment, round_number, base) if round_number in self._prepared[fragment]:
                versions[fragment] = self._prepared[fragment].pop(round_number)
                self.backend.committed(fragment, round_number, base)
            case protocol.ReleaseRequest(fragment):
                self._rebase(fragment, Version.stored({}, versions[fragment].exact))
                self.backend.drop_where(lambda offer: offer.message.fragment == fragment)
            case protocol.UploadRequest(claims, only):
                version = self._cached(claims)
                if version is not None:
                    await self.backend.upload_again(version, only)
                return version is not None
        return None

    async def _merge(self, request: protocol.MergeRequest) -> protocol.MergeResult:
        number, fragment, base, parts, before, last, averaged, share, plain = request
        self._rebase(fragment, self._cached(before) or Version.stored(before, self.model.versions[fragment].exact))
        offers = tuple((Offer(sender, entry, message), weight) for sender, entry, message, weight in parts)
        order = Merge("", number, fragment, base, offers, last, averaged, share, plain)
        try:
            new = await self.backend.merge(self.model, order)
        except PartsUnread as error:
            return protocol.MergeResult(None, str(error), error.parts)
        if isinstance(new, str):
            return protocol.MergeResult(None, new)
        self._prepared[fragment][number] = new
        return protocol.MergeResult(new.claims)

    def _cached(self, claims: dict[Part, Claim]) -> Version | None:
        known = [*self.model.versions, *(v for rounds in self._prepared.values() for v in rounds.values())]
        return next((v for v in known if v.is_here and v.claims.get("theta") == claims["theta"]), None)

    def _rebase(self, fragment: int, version: Version) -> None:
        """Keep only this version of the fragment."""
        self.model.versions[fragment] = version
        self._prepared[fragment].clear()
