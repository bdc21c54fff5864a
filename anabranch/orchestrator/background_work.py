"""Background work that the core orders: fetches, merges, sums and whole models. Each ends with an event."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from anabranch.errors import BlobMissing, LeadershipLost, MessageError, PayloadError, ServerError
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.events import (
    Event,
    FetchFailed,
    GradientsSummed,
    InitFailed,
    InitReady,
    MergeFinished,
    Offer,
    SnapshotFetched,
)
from anabranch.orchestrator.core.instructions import Fetch, FetchInit, FetchSnapshot, Instruction, Merge, SumGradients
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.housekeeping.payload_slots import persist_in_other_slots
from anabranch.orchestrator.model.backend import PartsUnread
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.model.version import ModelVersions

log = logging.getLogger("anabranch.synchronizer")

CONCURRENT_FETCHES = 8  # payloads fetched at the same time


@dataclass(eq=False, repr=False)
class BackgroundWork:
    """Runs the synchronizer's downloads and merges in tasks of their own, so that it can go on deciding.

    `Term` passes each of them to `begin`. Its result, or its failure, returns to the core as an event on the queue.
    """

    context: Context
    events: asyncio.Queue[Event]
    global_model: GlobalModel
    state: State  # only read, to skip obsolete work
    _slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CONCURRENT_FETCHES), init=False)

    def begin(self, work: Instruction) -> None:
        match work:
            case Fetch(offer=offer):
                self.context.spawn(self._fetch(offer), "fetch")
            case Merge():
                self.context.spawn(self._merge(work), "merge")
            case FetchInit():
                self.context.spawn(self._initialize_from_worker(work), "fetch version 0")
            case SumGradients():
                self.context.spawn(self._sum(work), "sum gradients")
            case FetchSnapshot():
                self.context.spawn(self._fetch_snapshot(work), "fetch a snapshot")

    def initialize_from_file(self, path: Path) -> None:
        self.context.spawn(self._initialize_from_file(path), "read --init")

    async def _fetch(self, offer: Offer) -> None:
        where = offer.message.incarnation, offer.sender, offer.entry
        async with self._slots:
            member = self.state.members.get(offer.message.incarnation)
            if member is None or offer.entry not in member.fetching:  # replaced while it waited for its turn
                return
            try:
                fetched = await self.context.persist(
                    lambda: self.global_model.fetch(offer), "fetch a contribution", bounded=False
                )
            except BlobMissing as error:
                self.events.put_nowait(FetchFailed(*where, str(error), gone=True))
            except PayloadError as error:
                self.events.put_nowait(FetchFailed(*where, str(error)))
            else:
                self.events.put_nowait(fetched)

    async def _merge(self, order: Merge) -> None:
        merge = partial(self.global_model.merge, order)
        try:
            claim, reason = await self.context.persist(merge, "merge", bounded=False)
        except PartsUnread as error:
            self.events.put_nowait(MergeFinished(order.round, None, str(error), error.parts))
            return
        version = self.global_model.prepared.get(order.round)
        if version is not None:
            await persist_in_other_slots(self.context, self.global_model, version)
        if order.round not in self.state.rounds:  # a new timeline began meanwhile
            self.global_model.prepared.pop(order.round, None)
        self.events.put_nowait(MergeFinished(order.round, claim, reason))

    async def _sum(self, order: SumGradients) -> None:
        try:
            add = partial(self.global_model.gradient_sums.add, order)
            claim = await self.context.persist(add, "sum gradients", bounded=False)
        except PayloadError as error:
            is_gone = isinstance(error, BlobMissing)
            self.events.put_nowait(GradientsSummed(order.deal, order.index, None, str(error), is_gone))
        else:
            self.events.put_nowait(GradientsSummed(order.deal, order.index, claim))
            await self.context.persist(partial(self.global_model.gradient_sums.clean_up, order), "delete gradients")

    async def _fetch_snapshot(self, order: FetchSnapshot) -> None:
        model = self.global_model
        try:
            take = partial(model.take_snapshot, order.weights)
            versions = await self.context.persist(take, "fetch a snapshot", bounded=False)
        except (PayloadError, MessageError) as error:
            self.events.put_nowait(SnapshotFetched(order.deal, (), str(error), isinstance(error, BlobMissing)))
            return
        for version in versions:
            await persist_in_other_slots(self.context, model, version)
        if self.state.lockstep is not None and self.state.lockstep.deal.number == order.deal:
            model.prepared = dict(zip(order.rounds, versions, strict=True))  # Any others were never committed.
            digests = tuple(version.theta_claim.digest for version in versions)
            self.events.put_nowait(SnapshotFetched(order.deal, digests))

    async def _initialize_from_worker(self, order: FetchInit) -> None:
        try:
            initial = await self.context.persist(
                lambda: self.global_model.take_init(order.message), "fetch version 0", bounded=False
            )
        except LeadershipLost, ServerError:
            raise
        except Exception as error:  # A member's input must never end the run.
            log.debug("version 0 refused", exc_info=True)
            reason = str(error) or type(error).__name__
            self.events.put_nowait(InitFailed(order.incarnation, reason, order.entry, isinstance(error, BlobMissing)))
            return
        self._prepare_initial(initial, order.incarnation, order.entry)

    async def _initialize_from_file(self, path: Path) -> None:
        initial = await self.context.persist(
            lambda: self.global_model.take_file(path), "upload version 0", bounded=False
        )
        self._prepare_initial(initial, 0, None)

    def _prepare_initial(self, initial: ModelVersions, incarnation: int, entry: bytes | None) -> None:
        self.global_model.uncommitted = initial
        layout, versions, _ = initial
        self.events.put_nowait(
            InitReady(
                incarnation,
                layout.hash,
                tuple(fragment.size for fragment in layout.fragments),
                tuple(version.theta_claim.digest for version in versions),
                entry,
            )
        )
