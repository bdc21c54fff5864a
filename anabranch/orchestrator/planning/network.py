"""Tells the host's link from the workers' own, although a worker measures only the slower of the two.

Suppose that an update takes 18 s while three workers download. The host's link may need 6 s for each, which is
presumed. If it still takes 18 s once two of them rest, the worker's own link is the slow one.
"""

from __future__ import annotations

from collections.abc import Collection
from statistics import median_high, median_low

from anabranch.orchestrator.core.job import links
from anabranch.orchestrator.core.members.distance import SLOW_LINK_FACTOR
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.planning.situation import TOLERANCE
from anabranch.queue.protocol.messages import SLOW_PAUSE_S


def is_clearing(state: State) -> bool:
    """Whether spares that will rest still exchange their last work, so that no measurement shows the new plan."""
    resting = (state.members[number] for number in state.plan.resting if number in state.members)
    return any(member.live and (member.uploading or member.downloading) for member in resting)


class LinkEstimates:
    """Estimates the speeds of the host's link and of each worker's. Call `observe` regularly.

    Attributes:
        host_s: The time in which one update crosses the host's link.
        far: The workers that share that link.
    """

    def __init__(self) -> None:
        self.host_s = 0.0
        self.far: set[int] = set()
        self._seen: dict[int, dict[int, float]] = {}  # each worker's times, by the number that shared the link
        self._latest_s: dict[int, float] = {}
        self._presumed_s = 0.0
        self._downloading: set[int] = set()
        self._settled_at = 0  # the merge count from which the workers have measured the present sharing

    def observe(self, state: State, workers: Collection[int], weight: float) -> None:
        """The new measurements get this `weight` in the averages."""
        downloading = set(workers) - (state.slicing.deferred or set())
        # Until the first spare rests, all of them count as downloading, so their measurements are valid.
        if (state.slicing.deferred and is_clearing(state)) or (downloading != self._downloading and self.far):
            self._settled_at = state.merges + len(state.fragments)
        self._downloading = downloading
        self._seen = {number: self._seen.get(number, {}) for number in workers}
        times_s = {number: links.known_update_s(state, number) for number in downloading}
        if state.merges < self._settled_at:
            self._latest_s = times_s | self._latest_s
            return
        self._latest_s = {number: self._latest_s.get(number, 0.0) for number in workers}
        resting = self.far.intersection(workers) - downloading
        least_s = median_high(times_s.values() or [0.0]) / SLOW_LINK_FACTOR
        # A link that is fast only because others rest is still the host's.
        sharing = {n for n, seconds in times_s.items() if seconds >= max(SLOW_PAUSE_S, least_s)}
        sharing |= self.far & downloading if resting else set()
        self.far = sharing | resting
        if not all(self._latest_s[number] for number in sharing):
            # A worker uses the link before its first measurement, so the earlier times had too low a count.
            self._seen = {number: {} for number in workers}
        for number, seconds in times_s.items():
            self._record(number, seconds, len(sharing), weight)
        self._estimate_host()

    def _record(self, number: int, seconds: float, sharing: int, weight: float) -> None:
        seen = self._seen[number]
        before_s = seen.get(sharing, seconds) if number in self.far else self._latest_s[number]
        has_changed = max(seconds, before_s) > 2 * min(seconds, before_s)
        self._latest_s[number] = seconds if has_changed else before_s + weight * (seconds - before_s)
        if has_changed or number not in self.far:
            seen.clear()
        if number in self.far:
            seen[sharing] = self._latest_s[number]

    def _estimate_host(self) -> None:
        """No worker can be faster than its share of the host's link, apart from what TCP divides unevenly."""
        by_sharing: dict[int, list[float]] = {}
        for seen in self._seen.values():
            for sharing, seconds in seen.items():
                by_sharing.setdefault(sharing, []).append(seconds / sharing)
        bounds_s = (min(median_low(times_s), TOLERANCE * min(times_s)) for times_s in by_sharing.values())
        self.host_s = min(bounds_s, default=0.0)
        hidden_s = [self._unexplained_s(seen) for seen in self._seen.values() if len(seen) > 1]
        self._presumed_s = max(self.host_s, min(hidden_s, default=0.0))

    def _unexplained_s(self, seen: dict[int, float]) -> float:
        slow_s = (seconds for sharing, seconds in seen.items() if seconds > TOLERANCE * sharing * self.host_s)
        return max(slow_s, default=0.0)

    def own_s(self, number: int) -> float:
        """Return the time on a worker's own link. One that the host's hides resembles the tested ones."""
        if number not in self.far:
            return self._latest_s.get(number, 0.0)
        return min(self._latest_s[number], self._unexplained_s(self._seen[number]) or self._presumed_s)
