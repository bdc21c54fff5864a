"""What people are told of a job's length and of its time. No decision depends on either."""

from __future__ import annotations

from typing import Any

from anabranch.orchestrator.core.state import State

MIN_SHARE = 0.005  # A smaller one would be shown as 0 %.

#: The planner's causes whose names need more words.
_WORDS = {
    "division": "dividing the work",
    "further batches": "extra batches",
    "synchronization": "handling updates",
    "waiting": "waiting for merges",
    "end": "the final merge",
    "unexplained": "other",
}


def expected_steps(state: State, step: int) -> int | None:
    """Return the batch at which an unchanged loop says that it will end, unless it has passed that."""
    capacities = [member.capacity for member in state.members.values() if member.live]
    end = max((one.pace.revealed_batches for one in capacities if one and one.pace), default=0)
    return end if end > step else None


def time_shares(seconds: dict[str, float]) -> list[dict[str, Any]]:
    """Divide a plan's time by cause, the largest first. A job that beats its forecast has a negative cause."""
    total = sum(max(0.0, part) for part in seconds.values())
    return [
        {"cause": cause, "words": _WORDS.get(cause, cause), "share": part / total}
        for cause, part in sorted(seconds.items(), key=lambda item: -item[1])
        if part > MIN_SHARE * total
    ]
