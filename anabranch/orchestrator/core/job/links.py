"""How often the links of a job's workers let them merge."""

from __future__ import annotations

from collections.abc import Iterable

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.rounds import short_interval
from anabranch.orchestrator.core.state import JobState, State


def update_s(state: State, workers: Iterable[int]) -> float:
    """Return the time in which an update of the whole model crosses the slowest link of these workers."""
    return len(state.fragments) * max((state.members[number].transfer_s for number in workers), default=0.0)


def period_s(state: State, workers: Iterable[int]) -> float:
    """Return their shortest sync period."""
    fragment_s = update_s(state, workers) / len(state.fragments)
    return short_interval.cycle_s(state.pacing, fragment_s, state.averages.sync_s or 0.0)


def has_slow_spares(state: State, job: JobState) -> bool:
    """Whether one worker trains, and a spare needs seconds to download an update."""
    if state.revision < 15 or len(job.batches) != 1:
        return False
    return update_s(state, job.spares.keys() & state.members.keys()) >= tuning.SLOW_LINK_S
