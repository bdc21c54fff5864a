"""A catch-all alarm for runs that merge nothing although workers train, whatever the cause."""

from __future__ import annotations

from anabranch.orchestrator.core.rounds import eligibility, link_waits
from anabranch.orchestrator.core.rounds.grace import average
from anabranch.orchestrator.core.state import Member, State

SLACK_S = 3.0  # allowance for reading a round's outcome
FIRST_MERGE_S = 60.0  # allowance for a merge and upload before any was measured
MIN_PARAMETERS_PER_S = 2.5e6  # assumed minimum parameters per second: 80 Mbit/s
MERGE_GAP_FACTOR = 3.0  # multiple of the average time between merges, which dominates on slow links


def watch(state: State, now: float) -> None:
    """Track how long a merge has been possible. While none is, the timer resets and other findings explain why."""
    if not state.may_open_rounds or not _enough(state, now) or link_waits.holds_rounds(state, now):
        state.unmerged_since = None
        state.failure = ""
    elif state.unmerged_since is None:
        state.unmerged_since = now


def merged(state: State, now: float) -> None:
    """Reset the timer after a non-empty merge."""
    if state.unmerged_since is not None:
        passed_s = min(now - state.unmerged_since, _patience_s(state))  # Keep stalls out of the average.
        state.averages.merged_s = average(state.averages.merged_s, passed_s)
    state.unmerged_since = now
    state.failure = ""


def reason(state: State, now: float) -> str | None:
    """Return the cause of a standstill, or None if there is none."""
    if state.unmerged_since is None or now - state.unmerged_since <= _patience_s(state):
        return None
    if state.failure:
        return f"rounds keep failing ({state.failure})"
    if _merges(state):
        return "a merge is still running"
    if state.rounds:
        return "a round waits for contributions"
    return "no round opens"


def _enough(state: State, now: float) -> bool:
    """Whether K workers train, or would if something were merged."""
    quorum = state.spec.rounds.quorum
    able = sum(
        eligibility.paces(member, state, now) or eligibility.waits_for_merge(member) for member in _live(state)
    )
    return able >= (1 if quorum == "all" else quorum)


def _live(state: State) -> list[Member]:
    return [member for member in state.members.values() if member.live and member.is_worker]


def _merges(state: State) -> bool:
    return any(round_.stage == "merging" for round_ in state.rounds.values())


def _patience_s(state: State) -> float:
    """Return the alarm's timeout: time for one failed and one successful round, and more than the usual gap."""
    averages = state.averages
    pacing = state.pacing
    steps_s = sorted(member.step_s for member in _live(state)) or [0.0]
    if pacing.quorum == "all":
        quorum = len(steps_s)
    else:
        quorum = min(pacing.quorum, len(steps_s))
    step_s = max(averages.step_s or steps_s[-1], steps_s[quorum - 1])  # The pacing worker may have left.
    interval_s = pacing.interval_steps * step_s
    if pacing.grace_cap_s is None:
        grace_s = interval_s
    else:
        grace_s = pacing.grace_cap_s
    merge_s = averages.sync_s
    if merge_s is None:
        if _merges(state):
            merge_s = FIRST_MERGE_S + max(state.sizes) / MIN_PARAMETERS_PER_S
        else:
            merge_s = 0.0
    needed_s = 2 * interval_s + eligibility.deadline_s(state) + grace_s + 2 * merge_s + SLACK_S
    return max(needed_s, MERGE_GAP_FACTOR * (averages.merged_s or 0.0))
