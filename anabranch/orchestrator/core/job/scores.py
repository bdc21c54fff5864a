"""Lets the scripts' own evaluations choose the run's best checkpoint, and hands that model to the workers.

Every worker evaluates at the same steps of the job. The first to reach such a step starts a checkpoint, and the first
comparable result ranks it.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import evaluations
from anabranch.orchestrator.core.events import BestPublished
from anabranch.orchestrator.core.instructions import Checkpoint, Instruction, PublishBest
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import Job, Member, ScriptEvaluation, State, keep
from anabranch.queue.protocol.messages import REASON_LIMIT, JobReport

OPEN_KEPT = 4  # evaluations without a result, whose workers may have died


def begun(state: State, job: Job, member: Member, step: int) -> Iterator[Instruction]:
    if step > job.evaluated_step and evaluations.is_comparable(state, member) and not state.stopped:
        job.evaluated_step = step
        keep(state.job_end.evaluations, ScriptEvaluation(step), OPEN_KEPT)
        yield Checkpoint(f"the scripts evaluate at step {step:,}")


def snapshotted(state: State, tokens: int) -> Iterator[Instruction]:
    if waiting := next((one for one in state.job_end.evaluations if one.tokens is None), None):
        waiting.tokens = tokens
        yield from _record(state)


def measured(state: State, member: Member, report: JobReport) -> Iterator[Instruction]:
    waiting = next((one for one in state.job_end.evaluations if one.step == report.step and not one.result), None)
    if waiting is not None and report.loss is not None and evaluations.is_comparable(state, member):
        waiting.result = member.register, report.loss, report.loss if report.score is None else report.score
        yield from _record(state)


def _record(state: State) -> Iterator[Instruction]:
    for one in list(state.job_end.evaluations):
        if one.tokens is not None and one.result is not None:
            state.job_end.evaluations.remove(one)
            by, loss, score = one.result
            yield evaluations.record(state, by, one.tokens, loss, score)
    yield from _publish(state)


def best_wanted(state: State) -> Iterator[Instruction]:
    if state.job_end.best == "unwanted":
        state.job_end.best = "wanted"
        yield from _publish(state)


def _publish(state: State) -> Iterator[Instruction]:
    """Choose the best model once, so that all workers get the same."""
    end = state.job_end
    if end.best == "wanted" and not any(one.result for one in end.evaluations):
        end.best, end.evaluations = "publishing", []
        yield PublishBest("a worker asked for the best model")


def published(state: State, event: BestPublished) -> Iterator[Instruction]:
    end = state.job_end
    end.best, end.best_claim, end.no_best = "answered", event.claim, event.reason[:REASON_LIMIT]
    if state.job is not None:
        yield from progress.announce(state, state.job, always=True)
