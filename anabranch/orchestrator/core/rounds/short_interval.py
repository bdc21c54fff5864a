"""Applies the H of a job's plan, which may be *short*: below the usual `rounds.inner_steps`.

A worker applies a version only at the end of a step. With an H of one or two steps, a fragment can therefore be due
again before every worker holds its last version, and such a worker would miss one merge after another. So these
rounds wait for all workers, but never for longer than the usual sync period. This also makes too small an H harmless:
the rounds then follow each other as fast as they can. Deadlines and push mode still follow the usual H.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import NOT_ON_TERMINAL, Instruction, Note, Send
from anabranch.orchestrator.core.job.plan import USUAL_INNER_STEPS
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import FragmentState, JobState, Member, State
from anabranch.queue.protocol.messages import Setting

MAX_INNER_STEPS = 6144
AWAITED_STEP_FACTOR = 1.5  # A round waits for an answer for this multiple of the worker's step, besides the upload.


def follow_plan(state: State, job: JobState) -> Iterator[Instruction]:
    """Workers hear only of the usual H, which must leave room for the run's rounds."""
    rounds = state.spec.rounds
    before = state.inner_steps
    planned = min(state.plan.inner_steps, MAX_INNER_STEPS)
    usual = max(planned, USUAL_INNER_STEPS, math.ceil(rounds.fragments / rounds.in_flight))
    job.inner_steps = planned if planned < usual else 0
    reason = f"H = {planned} instead of {before}, which suits the workers' steps and links"
    if planned and usual != rounds.inner_steps:
        state.spec = state.spec.paced(usual)
        yield Send(reason, Setting(key="rounds.inner_steps", value=usual), "set", hints=NOT_ON_TERMINAL)
    elif planned and planned != before:
        yield Note(reason, "set", {"key": "rounds.inner_steps", "value": planned}, NOT_ON_TERMINAL)


def awaits_workers(fragment: FragmentState, state: State, now: float) -> bool:
    """Whether a round on this fragment should not open yet, because a training worker could not answer."""
    if not state.has_short_interval or fragment.opened_at is None:
        return False
    if now - fragment.opened_at >= state.averages.sync_period_s(state.pacing):
        return False
    return any(
        eligibility.paces(m, state, now) and not eligibility.has_work_for(m, fragment) for m in state.members.values()
    )


def grace_s(state: State, missing: list[Member]) -> float:
    """Return the time in which these workers can end their steps and upload, or 0 where the usual window applies."""
    rounds = state.pacing
    if not state.has_short_interval or rounds.grace_cap_s is not None or not rounds.grace_factor:
        return 0.0
    needed_s = max((AWAITED_STEP_FACTOR * m.step_s + rounds.in_flight * m.transfer_s for m in missing), default=0.0)
    return min(needed_s, state.averages.sync_period_s(rounds) / 2)
