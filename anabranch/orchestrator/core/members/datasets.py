"""Each worker's dataset: whether it is the shared one, and its size."""

from __future__ import annotations

from statistics import median_low

from anabranch.orchestrator.core.state import Member, State
from anabranch.queue.protocol.messages import DATASET_SIZE, MAX_TOKENS

SIZE_CAP = 100  # A dataset counts as at most this many times the median size.


def must_agree(state: State, member: Member) -> bool:
    """Whether disagreement with other workers is evidence against this one (`limits.quarantine`)."""
    scope = state.spec.limits.quarantine
    if scope == "shared-data":
        return member.shares_data or member.standing.shared
    return scope == "all"


def sizes(state: State) -> dict[int, float]:
    """The known dataset sizes by incarnation. Workers on the shared dataset divide it between them."""
    sharing = sum(member.live and member.shares_data for member in state.members.values())
    found = {}
    for incarnation, member in state.members.items():
        if member.report is not None:
            size = member.report.logged.get(DATASET_SIZE)
        else:
            size = None
        if member.shares_data and state.data is not None:
            found[incarnation] = state.data.items / max(1, sharing)
        elif member.is_worker and size is not None and 1 <= size <= MAX_TOKENS:
            found[incarnation] = size
    return found


def weights(state: State) -> dict[int, float]:
    """The sizes that count in a merge, by incarnation: capped, and the median where a size is unknown."""
    known = sizes(state)
    median = median_low([size for i, size in known.items() if state.members[i].live] or [*known.values()] or [1.0])
    return {i: min(known.get(i, median), SIZE_CAP * median) for i in state.members}
