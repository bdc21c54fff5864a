"""How often the links of a job's workers let them merge."""

from __future__ import annotations

from collections.abc import Iterable

from anabranch.orchestrator.core.rounds import short_interval
from anabranch.orchestrator.core.state import State


def update_s(state: State, workers: Iterable[int]) -> float:
    """Return the time in which an update of the whole model crosses the slowest link of these workers."""
    return len(state.fragments) * max((state.members[number].transfer_s for number in workers), default=0.0)


def period_s(state: State, workers: Iterable[int]) -> float:
    """Return their shortest sync period."""
    fragment_s = update_s(state, workers) / len(state.fragments)
    return short_interval.cycle_s(state.pacing, fragment_s, state.averages.sync_s or 0.0)
