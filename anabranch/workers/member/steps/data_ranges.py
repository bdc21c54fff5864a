"""Delivers leased data ranges from the run to the training loop.

The I/O thread requests ranges, and the training thread consumes them in an order determined by (seed, epoch, range).
The ledger tracks each range's progress. Leases belong to an incarnation, so a new one starts without any.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from threading import Condition

import numpy as np

from anabranch._util.shuffle import Indices, item_order
from anabranch.errors import DatasetMismatch
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.messages import Lease
from anabranch.workers.member.updates.ledger import Ledger

MAX_AT_ONCE = 64  # as many as a request may ask for (`messages.RangeRequest`)
PREFETCHED_RANGES = 2  # unfinished ranges to hold: the current one and the next
PREFETCHED_S = 60.0  # seconds of data to prefetch, which bridges a server outage of that length
ITEM_TIME_SMOOTHING = 0.1  # smoothing factor of the time per item


@dataclass
class _Open:
    """A leased range of the dataset that still has items to train on."""

    lease: Lease
    position: int
    order: Indices  # item offsets within the range


@dataclass(frozen=True)
class Items:
    """The dataset indices of one batch, all from the same epoch."""

    epoch: int
    indices: Indices
    reserved: tuple[tuple[int, int], ...] = ()  # lease numbers and positions that `DataFeed.deliver` has yet to note
    shape: int = 0  # to which a job fills the micro-batches of these items


@dataclass(frozen=True)
class JobRequest:
    """The part of a range request with which a worker shares a job."""

    recipe: messages.JobRecipe
    capacity: messages.Capacity
    own_data: bool = False


@dataclass(frozen=True)
class DataRefusal:
    """Why the run leases no data to a worker."""

    text: str  # for people
    run_fingerprint: str = ""  # as in `Leases`


@dataclass(eq=False, repr=False)
class DataFeed:
    """A worker's thread-safe queue of leased dataset ranges. Call `restart` for every incarnation."""

    items: int
    fingerprint: str
    seed: int  # the run's
    ledger: Ledger
    on_low: Callable[[], None]  # called in the training thread when more ranges are needed
    job: JobRequest | None = None
    clock: Callable[[], float] = lambda: time.monotonic()
    exhausted: bool = False  # the run has nothing more to give, for now
    refusal: DataRefusal | None = field(default=None, init=False)  # of the last request
    _changed: Condition = field(default_factory=Condition, init=False)
    _open: list[_Open] = field(default_factory=list, init=False)
    _batch: int = field(default=1, init=False)  # items that were asked for last
    _item_s: float = field(default=0.0, init=False)  # seconds per item; 0 if unknown
    _taken: tuple[float, int] = field(default=(0.0, 0), init=False)  # when items were taken last, and how many

    def __post_init__(self) -> None:
        self._in_order = self.job is not None and self.job.recipe.steps > 0  # positions in a script's job

    # --- the I/O thread -----------------------------------------------------------------------------------

    def restart(self, ledger: Ledger) -> None:
        """Start a new incarnation, dropping the previous one's ranges."""
        with self._changed:
            self._open.clear()
            self.ledger = ledger
            self.exhausted = False
            self.refusal = None

    def drop(self) -> None:
        """Drop all ranges at the end of an incarnation."""
        self.restart(self.ledger)

    def take(
        self, leases: Iterable[Lease], *, exhausted: bool = False, refused: str = "", run_fingerprint: str = ""
    ) -> None:
        """Accept the run's reply, ignoring leases that are already known."""
        with self._changed:
            self.exhausted = exhausted
            self.refusal = DataRefusal(refused, run_fingerprint) if refused else None
            for lease in leases:
                if (lease.first + lease.stop > self.items and not self._in_order) or lease.start >= lease.stop:
                    problem = f"range {lease.range} does not lie within the dataset's {self.items:,} items"
                    self.refusal = DataRefusal(problem)
                elif self.ledger.lease(lease):
                    self._open.append(_Open(lease, lease.start, self._order(lease)))
            self._changed.notify_all()

    def _order(self, lease: Lease) -> Indices:
        if self._in_order:
            return np.arange(lease.stop, dtype=np.int64)
        return item_order(lease.stop, self.seed, lease.epoch, lease.range)

    def keep(self, leases: Iterable[Lease]) -> None:
        """Keep only the leases that the run still records under a new timeline."""
        with self._changed:
            given_up = set(self.ledger.keep_leases(lease.number for lease in leases))
            self._open = [item for item in self._open if item.lease.number not in given_up]

    @property
    def wanted(self) -> int:
        """The number of ranges to ask for."""
        with self._changed:
            if self.refusal is not None:
                return 0
            return min(MAX_AT_ONCE, max(0, PREFETCHED_RANGES - len(self._open), self._missing()))

    def _missing(self) -> int:
        """Estimate how many more ranges are needed to fill the prefetch buffer."""
        if not self._open:
            return 0
        there = sum(item.lease.stop - item.position for item in self._open)
        ahead = max(PREFETCHED_RANGES * self._batch, PREFETCHED_S / self._item_s if self._item_s else 0.0)
        return math.ceil((ahead - there) / self._open[-1].lease.stop)

    def _measure(self) -> None:
        """Update the time per item, assuming that the previous batch has just been trained."""
        now = self.clock()
        at, items = self._taken
        if items and (item_s := (now - at) / items) > 0:
            self._item_s += (ITEM_TIME_SMOOTHING if self._item_s else 1.0) * (item_s - self._item_s)

    @property
    def after(self) -> int:
        """Number of the newest lease taken."""
        return self.ledger.leased

    def request(self, incarnation: int, wanted: int) -> messages.RangeRequest:
        return messages.RangeRequest(
            incarnation=incarnation,
            items=self.items,
            fingerprint=self.fingerprint,
            wanted=wanted,
            after=self.after,
            **(vars(self.job) if self.job is not None else {}),
        )

    # --- the training thread ------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether no data is left for this worker, for now."""
        with self._changed:
            return self.exhausted and not self._open

    @property
    def held(self) -> list[tuple[int, int]]:
        """The ranges of a job's positions that are left to take."""
        with self._changed:
            return [
                (opened.lease.first + opened.position, opened.lease.first + opened.lease.stop)
                for opened in self._open
            ]

    def next_position(self, timeout_s: float) -> int | None:
        """Return the first of a job's positions that is left to take, or None on timeout."""
        with self._changed:
            if not self._open and self.refusal is None:
                self._changed.wait(timeout_s)
            if not self._open:
                return None
            return self._open[0].lease.first + self._open[0].position

    def next(self, count: int, timeout_s: float, *, reserve: bool = False) -> Items | None:
        """Take up to `count` items of one epoch, or None on timeout. Raises `DatasetMismatch`.

        Items that a loader only prefetches are taken with `reserve`, and passed to `deliver` when their step begins.
        """
        with self._changed:
            self._measure()
            self._batch = count
            if not self._open and self.refusal is None:
                self._changed.wait(timeout_s)
            if self.refusal is not None:
                raise DatasetMismatch(self.refusal.text)
            taken: list[Indices] = []
            reserved: list[tuple[int, int]] = []
            epoch = self._open[0].lease.epoch if self._open else 0
            while count > 0 and self._open and self._open[0].lease.epoch == epoch:
                part = self._take(self._open[0], count, reserved if reserve else None)
                taken.append(part)
                count -= part.size
                if self._open[0].position >= self._open[0].lease.stop or not part.size:
                    self._open.pop(0)
            self._taken = self.clock(), sum(part.size for part in taken)
            is_low = len(self._open) < PREFETCHED_RANGES or self._missing() > 0
        if is_low:
            self.on_low()
        indices = np.concatenate(taken) if taken else np.empty(0, np.int64)
        if not indices.size:
            return None
        return Items(epoch, indices, tuple(reserved))

    def deliver(self, items: Items) -> None:
        for number, position in items.reserved:
            self.ledger.deliver(number, position)

    def pass_over(self) -> None:
        """Note that no step will follow the delivered items."""
        self.ledger.pass_over()

    def _take(self, item: _Open, count: int, reserved: list[tuple[int, int]] | None) -> Indices:
        """The next items of one range; none if the range is no longer ours."""
        stop = min(item.position + count, item.lease.stop)
        if reserved is not None:
            reserved.append((item.lease.number, stop))
        elif not self.ledger.deliver(item.lease.number, stop):
            return np.empty(0, np.int64)
        part = item.lease.first + item.order[item.position : stop]
        item.position = stop
        return part


REPEAT_HEARTBEATS = 3.0  # without an answer: ask again
REPEAT_IDLE_HEARTBEATS = 10.0  # when all data is assigned, the run remembers the request unless it loses state


class RangeRequests:
    """Asks the run for ranges of the dataset on behalf of one worker. Nothing is asked for before `use`."""

    def __init__(self) -> None:
        self.feed: DataFeed | None = None
        self._wake = asyncio.Event()
        self._wakeup = asyncio.Event()

    def use(self, feed: DataFeed, ledger: Ledger) -> None:
        self.feed = feed
        self.begin(ledger)

    def begin(self, ledger: Ledger) -> None:
        """Start requesting for a new incarnation or feed."""
        if self.feed is not None:
            self.feed.restart(ledger)
            self._wakeup.set()
            self._wake.set()

    def end(self) -> None:
        """Drop the ranges of an incarnation that has ended."""
        if self.feed is not None:
            self.feed.drop()

    def wake_through(self, call_soon: Callable[[Callable[[], None]], None]) -> None:
        """Wake the request loop from the training thread, unless it will look at the feed again anyway."""
        if not self._wake.is_set():
            call_soon(self.wake)

    def wake(self) -> None:
        self._wake.set()

    def answered(self, message: messages.Leases) -> None:
        if self.feed is not None:
            self.feed.take(
                message.leases,
                exhausted=message.exhausted,
                refused=message.refused,
                run_fingerprint=message.run_fingerprint,
            )
            self._wakeup.set()

    def caught_up(self, leases: Sequence[messages.Lease], *, same_timeline: bool) -> None:
        """Take over the leases that `state` lists as ours."""
        if self.feed is not None:
            if not same_timeline:
                self.feed.keep(leases)
            self.feed.take(leases)
            self._wakeup.set()
            self._wake.set()

    async def ask(
        self, incarnation: int, post: Callable[[messages.Message], Awaitable[None]], heartbeat_s: float
    ) -> None:
        """Ask on behalf of an incarnation when the training side needs more, until cancelled."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            feed = self.feed
            if feed is None or not (wanted := feed.wanted):
                continue
            self._wakeup.clear()
            await post(feed.request(incarnation, wanted))
            await self._answer(feed, heartbeat_s)

    async def _answer(self, feed: DataFeed, heartbeat_s: float) -> None:
        """Wait until it makes sense to ask again."""
        patience_s = REPEAT_HEARTBEATS * heartbeat_s
        while True:
            try:
                async with asyncio.timeout(patience_s):
                    await self._wakeup.wait()
            except TimeoutError:
                self._wake.set()
                return
            self._wakeup.clear()
            if not feed.exhausted:
                return
            patience_s = REPEAT_IDLE_HEARTBEATS * heartbeat_s
