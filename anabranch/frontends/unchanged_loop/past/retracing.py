"""Takes a late worker's model along the job's earlier weights, while its script passes through the missed steps.

At a pause, the model gets that pause's snapshot. Between two snapshots it moves along a straight line, so that an
average which the script keeps in plain tensors comes out roughly right, and so does a pause without a snapshot.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from functools import cache

from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.past.exchange import Snapshot, SnapshotExchange, Wanted
from anabranch.frontends.unchanged_loop.past.history import PauseHistory, fits_in_memory
from anabranch.frontends.unchanged_loop.past.weights import SnapshotWeights

log = logging.getLogger("anabranch.worker")

STAGES = 8  # between two snapshots
HOLD_S = 5.0  # The job's new versions wait in memory for so long.
FREE_S = 60.0  # For so long, the worker downloads every snapshot.
MAX_S = 1800.0  # for all downloads
GAIN = 1.5  # A snapshot must take the worker this many times as far as the job gets during its download.


class DownloadBudget:
    """Limits a late worker's downloads of earlier weights, so that it catches up with a job that keeps going.

    Suppose that a job pauses every 100 batches, and trains 200 during one download. The worker would never arrive, so
    it takes only every third snapshot.
    """

    def __init__(self) -> None:
        self._spent_s = 0.0
        self._downloads = 0
        self._job_batches = 0

    @property
    def is_spent(self) -> bool:
        return self._spent_s >= MAX_S

    def spend(self, seconds: float) -> None:
        self._spent_s += seconds

    def count_download(self, job_batches: int) -> None:
        """The job has advanced by so many batches meanwhile."""
        self._downloads += 1
        self._job_batches += job_batches

    def affordable(self, last: int, pauses: list[int]) -> list[int]:
        """Return those of the remaining pauses whose snapshot may follow that of the position `last`."""
        if self.is_spent or not pauses:
            return []
        if self._spent_s < FREE_S or not self._downloads:
            return pauses
        downloads_left = (MAX_S - self._spent_s) / (self._spent_s / self._downloads)
        distance = GAIN * self._job_batches / self._downloads
        if downloads_left < len(pauses):
            distance = max(distance, (pauses[-1] - last) / downloads_left)
        return [position for position in pauses if position - last >= distance]


class Retracing:
    """Gives a late worker's model the job's earlier weights. Call `move_to` whenever the weights may change.

    Attributes:
        is_active: Whether the model has earlier weights. It must then neither train nor adopt a version.
    """

    def __init__(
        self,
        admitted: Admitted,
        history: PauseHistory,
        weights: SnapshotWeights,
        exchange: SnapshotExchange,
        show_base: Callable[[], None],
        follow_host: Callable[[], bool],
    ) -> None:
        self.is_active = False
        self._admitted = admitted
        self._link = admitted.link
        self._history = history
        self._weights = weights
        self._exchange = exchange
        self._show_base = show_base
        self._follow_host = follow_host
        self._budget = DownloadBudget()
        self._earlier: Snapshot | None = None
        self._next: Snapshot | None = None
        self._has_given_up = False
        self._shown_share = 0.0
        self._shown_at = 0.0

    def has_pause_ahead(self, position: int) -> bool:
        """Whether the script will still get the weights of an earlier pause."""
        return not self._has_given_up and bool(self._history.passed_pauses(position))

    def snapshot_at(self, position: int) -> Snapshot | None:
        return self._next if self._next is not None and self._next.position == position else None

    def move_to(self, position: int, *, always: bool = False) -> None:
        """Give the model the weights of this position, or the job's latest if no snapshot lies ahead."""
        if self._next is None or self._next.position < position:
            self.show_present()
            self._earlier = self._next
            self._next = self._fetch_next(position) if self.has_pause_ahead(position) else None
        if self._next is None:
            self._earlier = None
            return
        share = 1.0
        earlier = None
        if self._earlier is not None:
            way = (position - self._earlier.position) / (self._next.position - self._earlier.position)
            share = way if always else math.ceil(STAGES * way) / STAGES
            earlier = self._earlier.values
        is_shown = self.is_active and share == self._shown_share and time.monotonic() - self._shown_at < HOLD_S
        if always or not is_shown:
            self._admitted.session.skip()
            self.is_active = True
            self._weights.show(self._next.values, earlier, share)
            self._shown_share = share
            self._shown_at = time.monotonic()

    def show_present(self) -> None:
        if self.is_active:
            self.is_active = False
            self._show_base()

    def give_up(self) -> None:
        """Download nothing more."""
        self._has_given_up = True

    def _fetch_next(self, position: int) -> Snapshot | None:
        """Download the snapshot of a later pause, or give up retracing and return None."""
        last = position if self._earlier is None else self._earlier.position
        pauses = self._history.passed_pauses(position)
        if self._earlier is not None:
            pauses = self._budget.affordable(last, pauses)
        wanted = self._describe(pauses)
        snapshot = None
        if wanted and fits_in_memory(wanted[pauses[0]].size_bytes):
            snapshot = self._download(wanted)
            while snapshot is None and self._follow_host():
                snapshot = self._download(wanted)
        if snapshot is None:
            self.give_up()
        return snapshot

    def _describe(self, positions: list[int]) -> dict[int, Wanted]:
        size_bytes = cache(self._weights.size_bytes)
        wanted = {}
        for position in positions:
            pause = self._history.pause_at(position)
            assert pause is not None
            wanted[position] = Wanted(size_bytes(tuple(pause.copies)), needs_worker=not pause.is_merged)
        return wanted

    def _download(self, wanted: dict[int, Wanted]) -> Snapshot | None:
        """This also waits for the merge of this worker's own steps, which other weights would overwrite."""
        link = self._link
        fetching = self._exchange.fetch_first(wanted)
        if fetching is None:
            return None
        job_position = link.status.position
        checked_at = time.monotonic()

        def is_ready() -> bool:
            return fetching.done() and link.has_weights and not link.has_unmerged_work

        def is_over() -> bool:
            nonlocal checked_at
            if not link.has_outage:
                self._budget.spend(time.monotonic() - checked_at)
            checked_at = time.monotonic()
            return is_ready() or self._budget.is_spent or link.is_resting or link.status.stage != "training"

        link.wait(is_over)
        if not is_ready() or fetching.cancelled():
            fetching.cancel()
            return None
        if fetching.exception() is not None:
            log.warning("this worker cannot get the job's earlier weights: %s", fetching.exception())
            return None
        self._budget.count_download(link.status.position - job_position)
        return fetching.result()
