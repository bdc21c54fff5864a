"""Keeps a job's stride at what it has earned (`earned_stride.py`), and ends a job that has diverged.

The host shortens a stride through the job's discount: the workers then train more examples for the same progress.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from anabranch.orchestrator.core import ending
from anabranch.orchestrator.core.events import Offer
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import division
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity


def limit_turns(job: JobState, dealt: Mapping[int, int], fleet: Mapping[int, Capacity], *, exact: bool) -> None:
    """Lower the discount that an unchanged loop has just got, until no worker's stride is unearned."""
    accumulation = max([1, *(worker.pace.accumulation for worker in fleet.values() if worker.pace)])
    longest = max(1.0, sum(dealt.values()) / min(dealt.values(), default=1) / accumulation)
    job.discount = _earned(job, fleet, longest, job.discount, exact=exact)


def limit_parts(
    job: JobState, fleet: Mapping[int, Capacity], oversize: float, discount: float, *, exact: bool
) -> float:
    """Return the discount for a fleet whose parts add up to `oversize` batches."""
    if oversize <= division.TOLERATED_OVERSIZE:
        oversize = 1.0
    if job.recipe.response == "unknown" and not exact:
        earned = 1 / oversize
    else:
        earned = _earned(job, fleet, oversize, discount, exact=exact)
    return min(discount, max(division.MIN_DISCOUNT, round(earned, 2)))


def _earned(job: JobState, fleet: Mapping[int, Capacity], full: float, discount: float, *, exact: bool) -> float:
    """`full` is the stride without any discount. With `exact` epochs, the user has asked for that one."""
    if job.stability is None or not job.recipe.averaged:  # Fixed factors do not follow a stride.
        return discount
    stride = job.stability.stride
    stride.agree([worker.tuned_rates for worker in fleet.values()])
    earned = stride.advance(job.done / job.recipe.batch - job.recipe.start, full * discount, job.recipe.response)
    if exact:
        return discount
    return min(discount, earned / full)


def judge(state: State, offer: Offer) -> str | None:
    """Take in a finite update, and return a reason to refuse it, if there is one."""
    job = state.job
    if job is None or job.stability is None:
        return None
    message = offer.message
    report = state.members[message.incarnation].report
    rate = (report.learning_rate if report is not None else None) or 0.0
    called_rate = state.fragments[message.fragment].opened_rate
    reason = job.stability.explosion(message.fragment, offer.length, message.steps, message.loss, rate, called_rate)
    if reason is None:
        job.stability.accepted_tokens += message.tokens
    return reason


def refused(state: State, offer: Offer, reason: str) -> Iterator[Instruction]:
    """An update has exploded or is not finite. The job's next status tells the workers of a setback."""
    job = state.job
    if job is None or job.stability is None:
        return
    job.stability.refused_tokens += offer.message.tokens
    stride = job.stability.stride
    if stride.value == 1 or job.stage != "training":
        return
    if state.spec.job.exact_epochs:
        remedy = "Their steps stay as long, because job.exact_epochs is set"
    else:
        remedy = "They go on with shorter steps, which takes longer"
        job.discount /= stride.value
    yield Note(
        f"the training is unstable when one step stands for {stride.value:.1f} of the script's ({offer.sender}: "
        f"{reason}). The workers return to the last merged weights. {remedy}",
        "job",
    )
    stride.set_back()


def stop_if_diverged(state: State, job: JobState) -> Iterator[Instruction]:
    """Call this before a job's model is declared final. Its workers then exit with a status other than 0."""
    problem = job.stability and job.stability.divergence
    if not problem or state.stopped or not state.spec.job.stop_on_divergence:
        return
    yield from ending.stop(
        state,
        f"the training has diverged: {problem}. Lower the learning rate, or use one worker. If the script does the "
        "same alone, set job.stop_on_divergence=false",
    )
