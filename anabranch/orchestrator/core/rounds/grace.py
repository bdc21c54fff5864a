"""Moving averages of round timing, and the grace window derived from them."""

from __future__ import annotations

import math
from dataclasses import dataclass

from anabranch.spec import RoundsSpec

SMOOTHING = 0.25  # weight of the newest value in a moving average
GRACE_HEADROOM = 1.25  # multiple of a round's duration that leaves time for a grace window
STALL_FACTOR = 10.0  # A commit slower than this multiple of the average counts as stalled,
MIN_STALL_S = 0.1  # unless it took less than this.


def average(old: float | None, value: float) -> float:
    """Exponential moving average with `SMOOTHING`; the first value counts whole."""
    if old is None:
        return value
    return old + SMOOTHING * (value - old)


@dataclass
class RoundTimes:
    """Moving averages of sync round timing: seconds per step, until quorum, until broadcast, and between merges."""

    step_s: float | None = None
    quorum_s: float | None = None
    sync_s: float | None = None
    merged_s: float | None = None

    def committed(self, took_s: float) -> None:
        """Record a commit's duration. Stalls are clipped, or one lost merger would shrink later grace windows."""
        if self.sync_s is None:
            most_s = math.inf
        else:
            most_s = max(STALL_FACTOR * self.sync_s, MIN_STALL_S)
        self.sync_s = average(self.sync_s, min(took_s, most_s))

    def interval_s(self, rounds: RoundsSpec) -> float:
        """(H/P)·ξ_step: between two openings."""
        return rounds.interval_steps * (self.step_s or 0.0)

    def sync_period_s(self, rounds: RoundsSpec) -> float:
        """H·ξ_step: from one version of a fragment to the next."""
        return rounds.inner_steps * (self.step_s or 0.0)

    @property
    def takes_s(self) -> float:
        """ξ_quorum + ξ_sync: from the opening of a round to its version, without a grace window."""
        return (self.quorum_s or 0.0) + (self.sync_s or 0.0)

    def slack_s(self, rounds: RoundsSpec) -> float:
        """τ·(H/P)·ξ_step − (ξ_quorum + ξ_sync): time left until the fragment's next version is missed."""
        return rounds.in_flight * self.interval_s(rounds) - (self.quorum_s or 0.0) - (self.sync_s or 0.0)

    def least_steps(self, rounds: RoundsSpec) -> float:
        """Steps between two versions of a fragment when every round opens as soon as it can."""
        if not self.step_s:
            return 0.0
        return rounds.fragments * self.takes_s / (rounds.in_flight * self.step_s)

    def keeps_up(self, rounds: RoundsSpec, room: float = 1.0) -> bool:
        """Whether there is time to wait for others, even if rounds take `room` times as long."""
        return rounds.inner_steps >= room * GRACE_HEADROOM * self.least_steps(rounds)

    def steps_needed(self, rounds: RoundsSpec) -> int | None:
        """Return the smallest multiple of P that as H leaves slack, or None if there is slack or no measurement."""
        if not self.step_s or self.slack_s(rounds) >= 0:
            return None
        return rounds.fragments * math.ceil(GRACE_HEADROOM * self.least_steps(rounds) / rounds.fragments)

    def grace_s(self, rounds: RoundsSpec) -> float:
        """The published window, but at least γ times the duration of a round, within `grace_cap_s`.

        Without slack the published window is zero, and each slow merge would be spent on the quorum alone.
        """
        if rounds.grace_cap_s is None:
            cap = math.inf
        else:
            cap = rounds.grace_cap_s
        return max(self.published_grace_s(rounds), min(rounds.grace_factor * self.takes_s, cap))

    def published_grace_s(self, rounds: RoundsSpec) -> float:
        """clamp(γ·slack, 0, cap), cap = (H/P)·ξ_step unless given. With H = P this is the published rule."""
        if rounds.grace_cap_s is None:
            cap = self.interval_s(rounds)
        else:
            cap = rounds.grace_cap_s
        return max(0.0, min(rounds.grace_factor * self.slack_s(rounds), cap))

    def deadline_s(self, rounds: RoundsSpec) -> float:
        """How long a round may stay below its quorum."""
        return max(rounds.deadline_min_s, rounds.deadline_intervals * self.interval_s(rounds))
