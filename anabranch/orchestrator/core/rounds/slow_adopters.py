"""Makes a job's rounds wait now and then for a worker that adopts versions more slowly than they appear.

A round calls only the workers that hold the current version. Such a worker never does, so its examples would count
as trained, and reach the model only at the job's end. The others train on while a round waits.
"""

from __future__ import annotations

from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import FragmentState, Round, State

MAX_LEFT_OUT = 3  # After so many merges in a row without a worker, the fragment's next round waits for it.


def merged(state: State, fragment: FragmentState, round_: Round) -> None:
    """Count the merges for which each of the job's workers had work, but was not called."""
    job = state.job
    if job is None or not job.recipe.is_of_a_script:
        return
    included = round_.called | {offer.message.incarnation for offer, _ in round_.parts}
    workers = [state.members[number] for number in job.batches if number in state.members and number not in included]
    fragment.left_out = {
        worker.incarnation: fragment.left_out.get(worker.incarnation, 0) + 1
        for worker in workers
        if worker.held[fragment.index] > 0 and not worker.distant and not worker.deferred
    }


def are_awaited(fragment: FragmentState, state: State, now: float) -> bool:
    """Whether the fragment's round should not open yet. The wait grows by a sync period with each further miss."""
    if fragment.opened_at is None:
        return False
    period_s = state.averages.sync_period_s(state.pacing)
    for number, misses in fragment.left_out.items():
        worker = state.members.get(number)
        if worker is None or misses < MAX_LEFT_OUT or now - fragment.opened_at >= misses * period_s:
            continue
        if eligibility.paces(worker, state, now) and worker.adopted[fragment.index] != fragment.version:
            return True
    return False
