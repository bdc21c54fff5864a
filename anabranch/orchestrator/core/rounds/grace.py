"""How long a round waits after its quorum: moving averages and the grace window."""

from __future__ import annotations

import math
from dataclasses import dataclass

from anabranch.spec import RoundsSpec

FACTOR = 0.25  # of the exponential moving averages
SPARE = 1.25  # times what a round takes: room for a grace window
STALL = 10.0  # times what a commit usually takes: one that took longer hung,
LEAST_S = 0.1  # if it was no shorter than this


def average(old: float | None, value: float) -> float:
    """Exponential moving average with `FACTOR`; the first value counts whole."""
    return value if old is None else old + FACTOR * (value - old)


@dataclass
class Averages:
    """Moving averages in seconds: a step of the pacing worker, opening to quorum, closing to broadcast, and one merge
    to the next. None: not seen yet."""

    step_s: float | None = None
    quorum_s: float | None = None
    sync_s: float | None = None
    merged_s: float | None = None

    def committed(self, took_s: float) -> None:
        """Learn from a commit how long closing to broadcast takes. One that hung, with a merger that vanished for
        example, says little of the next: else nobody would be waited for until it is forgotten."""
        most_s = math.inf if self.sync_s is None else max(STALL * self.sync_s, LEAST_S)
        self.sync_s = average(self.sync_s, min(took_s, most_s))

    def interval_s(self, rounds: RoundsSpec) -> float:
        """(H/P)·ξ_step: between two openings."""
        return rounds.interval_steps * (self.step_s or 0.0)

    def life_s(self, rounds: RoundsSpec) -> float:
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
        return rounds.fragments * self.takes_s / (rounds.in_flight * self.step_s) if self.step_s else 0.0

    def keeps_up(self, rounds: RoundsSpec, room: float = 1.0) -> bool:
        """Whether there is time to wait for others, even if rounds take `room` times as long."""
        return rounds.inner_steps >= room * SPARE * self.least_steps(rounds)

    def steps_needed(self, rounds: RoundsSpec) -> int | None:
        """The smallest H, a multiple of P, with which there is time to wait for others; None if there is some now, or
        nothing is known yet."""
        if not self.step_s or self.slack_s(rounds) >= 0:
            return None
        return rounds.fragments * math.ceil(SPARE * self.least_steps(rounds) / rounds.fragments)

    def grace_s(self, rounds: RoundsSpec) -> float:
        """The published window, but at least γ times the duration of a round, within `grace_cap_s`.

        Without slack the published window is zero, and each slow merge would be spent on the quorum alone.
        """
        cap = math.inf if rounds.grace_cap_s is None else rounds.grace_cap_s
        return max(self.published_grace_s(rounds), min(rounds.grace_factor * self.takes_s, cap))

    def published_grace_s(self, rounds: RoundsSpec) -> float:
        """clamp(γ·slack, 0, cap), cap = (H/P)·ξ_step unless given. With H = P this is the published rule."""
        cap = self.interval_s(rounds) if rounds.grace_cap_s is None else rounds.grace_cap_s
        return max(0.0, min(rounds.grace_factor * self.slack_s(rounds), cap))

    def deadline_s(self, rounds: RoundsSpec) -> float:
        """How long a round may stay below its quorum."""
        return max(rounds.deadline_min_s, rounds.deadline_intervals * self.interval_s(rounds))
