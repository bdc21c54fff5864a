"""Finds the batches that the script skips only on this machine, as for lack of memory on a smaller GPU.

A batch that it skips for its content or its place is skipped alone too, and every worker meets such batches equally
often. So the workers compare how many they have skipped. One that has far more makes up for them, or else leaves.
"""

from __future__ import annotations

from collections import deque

from anabranch.engines.facts import JobFacts
from anabranch.frontends.unchanged_loop.dealing import Dealer
from anabranch.frontends.unchanged_loop.link import RunLink
from anabranch.frontends.unchanged_loop.patches.memory_errors import MemoryErrors
from anabranch.frontends.unchanged_loop.states import BatchState, TrackedBatch
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.workers.common.notes import show

SKIPS_FACT = "skipped turns of worker"
WINDOW_BATCHES = 64  # that this worker has trained
COUNTS = (1, 2, 4, 8, 16, 32, 64)  # A worker tells the others when it has skipped so many within a window.
EXCESS = 8  # A worker that has skipped this many times as many batches as another one has a cause of its own.
EXCESS_FOR_MEMORY = 4  # So many times suffice if its GPU has run out of memory for them.
MAX_OWED_TURNS = 6  # beyond those that were needed to show the excess
REMEDY = "If its GPU lacks the memory for them, use a smaller batch with more accumulation, or leave that GPU out"


class _Tally:
    """The batches that this worker has skipped for one kind of cause."""

    def __init__(self, cause: str, excess: int, link: RunLink, facts: JobFacts) -> None:
        self._cause = cause
        self._excess = excess
        self._link = link
        self._facts = facts
        self.clear()

    def clear(self) -> None:
        self._window: deque[float] = deque([0.0], maxlen=WINDOW_BATCHES)  # after each trained batch
        self._unsettled = 0.0
        self._has_news = False

    def add(self, skipped: float, *, is_before_own: bool) -> None:
        self._window[-1] += skipped
        self._unsettled += skipped
        self._has_news |= skipped > 0
        if is_before_own:
            self._window.append(0.0)

    def settle(self) -> float:
        """Tell the others of a new count, and return the batches that must be made up for."""
        if not self._has_news:
            return 0.0
        self._has_news = False
        skipped = sum(self._window)
        worker = self._link.incarnation
        for count in COUNTS:
            if self._most_skipped(worker) < count <= skipped:
                self._facts.propose(self._fact(worker, count), True)
        if skipped < self.threshold():
            return 0.0
        owed = min(self._unsettled, skipped)
        self._unsettled = 0.0
        return owed

    def threshold(self) -> float:
        """A worker with more turns than the others meets more batches to skip."""
        status = self._link.status
        if status.turns is None or not status.others:
            return float("inf")
        share = status.turns.own_share
        lead = max(1.0, share * len(status.others) / (1 - share))
        return self._excess * lead * (1 + min(map(self._most_skipped, status.others)))

    def _most_skipped(self, worker: int) -> int:
        return max((count for count in COUNTS if self._facts.known(self._fact(worker, count))), default=0)

    def _fact(self, worker: int, count: int) -> str:
        return f"{SKIPS_FACT} {worker}, at least {count} for {self._cause}"


class SkippedTurns:
    """Detects and makes up for batches that the script skips only on this machine, as for lack of memory.

    Call `before_backward` for each pass of a training batch, and `settle` between two steps.
    """

    def __init__(self, link: RunLink, facts: JobFacts, tracker: BatchTracker, memory_errors: MemoryErrors) -> None:
        self._link = link
        self._tracker = tracker
        self._memory_errors = memory_errors
        self._for_memory = _Tally("memory", EXCESS_FOR_MEMORY, link, facts)
        self._for_others = _Tally("other causes", EXCESS, link, facts)
        self._workers: set[int] = set()
        self._has_lost_count = False  # The position lacks skipped batches, so it differs from the other workers'.
        self._has_warned = False

    def before_backward(self, batch: TrackedBatch, skipped: list[TrackedBatch]) -> None:
        """The script has `skipped` these since its last pass, as far as its loader shows that."""
        errors = self._memory_errors.take()
        turns = self._link.status.turns
        if turns is None:
            return
        lost = sum(turns.share if one.state is BatchState.UNDEALT else one.is_own for one in skipped)
        for_memory = min(lost, errors)
        self._for_others.add(lost - for_memory, is_before_own=batch.is_own)
        if errors and not self._tracker.counts_skipped_batches:
            self._has_lost_count = True
            for_memory = errors
        self._for_memory.add(for_memory, is_before_own=batch.is_own)

    def settle(self, dealer: Dealer, batches_per_turn: int) -> str:
        """Ask the dealer for further turns. Say why this worker cannot train its share, or return ""."""
        workers = set(self._link.status.others)
        has_new_worker = not workers <= self._workers  # It has had no occasion to skip any.
        self._workers = workers
        for tally in (self._for_memory, self._for_others):
            if has_new_worker:
                tally.clear()
            if owed := tally.settle():
                dealer.owed += owed / batches_per_turn
                if self._has_lost_count or dealer.owed > tally.threshold() + MAX_OWED_TURNS:
                    return f"it skips batches that another worker can train, so the others take over. {REMEDY}"
                self._warn()
        return ""

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            show(
                "the script skips more batches here than on another worker, so this one trains further batches in "
                f"their place. The model still sees fewer of the skipped kind. {REMEDY}"
            )
