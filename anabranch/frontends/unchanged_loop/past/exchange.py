"""Connects a worker to the other holders of snapshots. The transfers run in the session's I/O thread."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from concurrent.futures import Future
from typing import NamedTuple

import numpy as np

from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.course import NAME_FACT
from anabranch.queue.past.client import Offers, SnapshotClient
from anabranch.queue.past.server import SnapshotServer
from anabranch.queue.past.store import SnapshotStore
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import unpack
from anabranch.workers.member.client import Client
from anabranch.workers.member.versions.adoption import Float32


class Snapshot(NamedTuple):
    """The model's weights at an earlier evaluation or save, downloaded for a late worker."""

    position: int
    values: Float32


class Wanted(NamedTuple):
    """The requirements for an exact snapshot of the weights at an earlier evaluation or save."""

    size_bytes: int
    needs_worker: bool  # The host's snapshot may lack some steps, or some bits.


def best_holders(offers: Offers, position: int, wanted: Wanted, model_bytes: int, preferred: list[str]) -> list[str]:
    """Sort those that have a snapshot. Exact ones come first, and among equals those that are `preferred`."""
    holders = dict.fromkeys([*preferred, *sorted(offers)])
    able = [one for one in holders if offers.get(one, {}).get(position) in (wanted.size_bytes, model_bytes)]
    return sorted(able, key=lambda one: not _is_exact(offers, one, position, wanted))


def _is_exact(offers: Offers, holder: str, position: int, wanted: Wanted) -> bool:
    if holder == SYNCHRONIZER and wanted.needs_worker:
        return False
    return offers.get(holder, {}).get(position) == wanted.size_bytes


class SnapshotExchange:
    """Serves and downloads snapshots of the job's earlier weights, for workers that join late.

    Call `connect` after each step, since the worker may have joined again or moved to another host.
    """

    def __init__(self, admitted: Admitted, store: SnapshotStore, model_bytes: int) -> None:
        self._controls = admitted.controls
        self._link = admitted.link
        self._facts = admitted.facts
        self._store = store
        self._model_bytes = model_bytes
        self._member: Client | None = None
        self._incarnation = 0
        self._client: SnapshotClient | None = None
        self._serving: Future[None] | None = None

    def connect(self) -> None:
        """Serve and fetch snapshots through the session's present connection, and announce this worker's name."""
        member = self._controls.client
        connection = member.connection
        if member is not self._member:
            self.close()
            self._member = member
            self._incarnation = 0
            place = (connection.redis, connection.keys, connection.name)
            self._client = SnapshotClient(*place, connection.outages, self._holders)
            server = SnapshotServer(*place, self._store, self._late_workers, self._is_merge_awaited)
            self._serving = self._controls.background.begin(server.serve())
        if member.incarnation != self._incarnation and self._link.status.is_admitted:
            self._incarnation = member.incarnation
            self._facts.propose(f"{NAME_FACT} {member.incarnation}", connection.name)

    def close(self) -> None:
        if self._serving is not None:
            self._serving.cancel()

    def fetch_first(self, wanted: Mapping[int, Wanted]) -> Future[Snapshot | None] | None:
        """Begin to download the first of these snapshots that anybody has. Return None if the session has ended."""
        self.connect()
        return self._controls.background.begin(self._fetch_first(wanted))

    # --- in the I/O thread --------------------------------------------------------------------------------

    async def _fetch_first(self, wanted: Mapping[int, Wanted]) -> Snapshot | None:
        assert self._client is not None
        first = min(wanted)

        def have_first(offers: Offers) -> bool:
            return any(_is_exact(offers, holder, first, wanted[first]) for holder in self._preferred())

        offers = await self._client.offers(have_first)
        snapshot = await self._download(offers, {first: wanted[first]})
        if snapshot is None:  # Its holder may be gone, so all others must be heard.
            snapshot = await self._download(await self._client.offers(lambda _: False), wanted)
        return snapshot

    async def _download(self, offers: Offers, wanted: Mapping[int, Wanted]) -> Snapshot | None:
        assert self._client is not None
        for position in sorted(wanted):
            for holder in best_holders(offers, position, wanted[position], self._model_bytes, self._preferred()):
                values = np.empty(offers[holder][position] // 4, np.float32)
                if await self._client.download(holder, position, values.data.cast("B"), self._do_others_train):
                    self._store.add(position, values.nbytes, [values.data])
                    return Snapshot(position, values)
                del offers[holder]
        return None

    def _preferred(self) -> list[str]:
        """The host's snapshot crosses one link less. Of the workers' own averages, the lead worker's counts."""
        return [SYNCHRONIZER, *self._names([self._link.status.lead])]

    def _holders(self) -> list[str]:
        status = self._link.status
        return [SYNCHRONIZER, *self._names([*status.others, *status.spares])]

    def _late_workers(self) -> list[str]:
        status = self._link.status
        return self._names(number for number, at in (status.others | status.spares).items() if at < status.position)

    def _names(self, incarnations: Iterable[int]) -> list[str]:
        facts = self._controls.client.facts
        packed = (facts.get(f"{NAME_FACT} {number}") for number in incarnations)
        return [str(unpack(name)) for name in packed if name is not None]

    def _do_others_train(self) -> bool:
        return bool(self._link.status.others)

    def _is_merge_awaited(self) -> bool:
        return self._controls.client.vitals.idle and self._link.has_unmerged_work
