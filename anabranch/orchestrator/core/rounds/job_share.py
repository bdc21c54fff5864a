"""Counts each step of a job once, in whichever round its updates arrive.

Every worker's update estimates the job's whole progress since its last one. Suppose that two equal workers make 8
steps per round, and that b misses one. The plain mean would move the model by a's 8 steps, and then by a mean of 8
and b's 16, which is too far. So a round takes only the *share* of its senders: here 4 steps, and then 12.
"""

from __future__ import annotations

from collections.abc import Sequence

from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.job import division
from anabranch.orchestrator.core.state import FragmentState, JobState, Member, State

TURNS_OF_A_SPARE = 1 / 32  # The late update of a worker that has lost its turns counts as so many.

Parts = Sequence[tuple[Offer, float]]  # each with its merge weight


def weight(state: State, offer: Offer) -> float:
    """Return an update's merge weight in a job whose workers expect the plain mean."""
    job = state.job
    if (
        job is None
        or not job.recipe.is_unchanged_loop
        or _has_new_workers(job, state.fragments[offer.message.fragment])
    ):
        return float(offer.tokens)
    if state.slicing.turns or _has_one_worker(job):
        return _part(state, job, offer.message.incarnation)
    return offer.tokens / max(1, offer.message.steps)  # An update with more steps is longer already.


def of_senders(state: State, offers: Sequence[Offer]) -> dict[int, float]:
    """Return the workers' shares of the job if those are this round's merge weights, and otherwise nothing.

    The workers of a plain job have weighed the tokens already, and have scaled their steps for these shares. Only the
    tokens tell how much each has trained while workers came or went.
    """
    job = state.job
    if job is None or job.recipe.is_unchanged_loop or not (job.recipe.plain and job.recipe.averaged):
        return {}
    shares = _speed_shares(state, job)
    for offer in offers:
        message = offer.message
        if message.push_number or message.incarnation not in shares:
            return {}
        if _has_new_workers(job, state.fragments[message.fragment]):
            return {}
    return shares


def of_round(state: State, fragment: FragmentState, parts: Parts) -> float:
    """Return the factor on the weighted mean of these updates, which is 1 outside a job."""
    job = state.job
    counted = [(offer, weight) for offer, weight in parts if weight]
    if job is None or not counted or _has_new_workers(job, fragment):
        return 1.0
    if job.recipe.is_unchanged_loop:
        return _of_slices(state, job, counted)
    if job.recipe.averaged:
        return _of_parts(state, job, counted)
    return 1.0


def merged(state: State, fragment: FragmentState) -> None:
    if state.job is not None:
        fragment.merged_with = frozenset(state.job.batches)


def _has_new_workers(job: JobState, fragment: FragmentState) -> bool:
    """The others have then made some of their steps with larger shares, which only their tokens reflect."""
    return not job.batches.keys() <= fragment.merged_with


def _delivering(state: State, job: JobState) -> list[Member]:
    """A quarantined worker, or one in push mode, never delivers its whole share, so the others make up for it."""
    workers = [member for number, member in state.members.items() if number in job.batches]
    return [worker for worker in workers if not (worker.distant or worker.standing.aside)]


def _speed_shares(state: State, job: JobState) -> dict[int, float]:
    capacities = {worker.incarnation: worker.capacity for worker in _delivering(state, job) if worker.capacity}
    return division.shares(capacities)


def _part(state: State, job: JobState, incarnation: int) -> float:
    """Return a worker's slice or its turns. One without either hardly counts, since the others have taken over."""
    if state.slicing.turns:
        return state.slicing.turns.get(incarnation, TURNS_OF_A_SPARE)
    if _has_one_worker(job):
        return job.batches.get(incarnation, min(1, TURNS_OF_A_SPARE * job.recipe.batch))
    return job.batches.get(incarnation, 1)


def _has_one_worker(job: JobState) -> bool:
    """Its update has the job's whole progress, which the few last steps of a new spare must not halve."""
    return len(job.batches) == 1


def _of_slices(state: State, job: JobState, parts: Parts) -> float:
    expected = sum(_part(state, job, worker.incarnation) for worker in _delivering(state, job))
    arrived = sum(_part(state, job, offer.message.incarnation) for offer, _ in parts)
    if 0 < arrived < expected:
        return arrived / expected
    return 1.0


def _of_parts(state: State, job: JobState, parts: Parts) -> float:
    """The workers of other jobs make different numbers of steps, so the progress is counted in items."""
    shares = _speed_shares(state, job)
    if any(offer.message.push_number or offer.message.incarnation not in shares for offer, _ in parts):
        return 1.0
    trained = 0.0
    moved = 0.0
    for offer, merge_weight in parts:
        sender = offer.message.incarnation
        items = offer.message.steps * job.batches[sender]
        trained += items
        moved += merge_weight * items / shares[sender]
    moved /= sum(merge_weight for _, merge_weight in parts)
    if 0 < trained < moved:
        return round(trained / moved, 2) or trained / moved  # The jitter of measured speeds is not corrected.
    return 1.0
