"""Lets the scripts' own evaluations choose the run's best checkpoint, and hands that model to the workers.

Every worker evaluates at the same steps of the job. The first to reach such a step starts a checkpoint, and the first
comparable result ranks it. The latest evaluations are stored, so that a new leader can finish their ranking.
"""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core import evaluations
from anabranch.orchestrator.core.events import BestPublished
from anabranch.orchestrator.core.instructions import Checkpoint, Instruction, PublishBest
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import JobState, Member, ScriptEvaluation, State
from anabranch.queue.protocol.messages import REASON_LIMIT, JobReport

OPEN_KEPT = 8  # evaluations without a result, whose workers may have died; each holds back a checkpoint
RANKED_KEPT = 8  # whose results may not have reached their checkpoints yet


def begun(state: State, job: JobState, member: Member, step: int) -> Iterator[Instruction]:
    if step > job.evaluated_step and evaluations.is_comparable(state, member) and not state.stopped:
        job.evaluated_step = step
        if not job.recipe.is_unchanged_loop:
            state.slicing.pauses.note_pause(step)
        state.job_end.evaluations.append(ScriptEvaluation(step))
        _forget(state, OPEN_KEPT, ranked=False)
        yield Checkpoint(f"the scripts evaluate at step {step:,}")


def snapshotted(state: State, tokens: int) -> Iterator[Instruction]:
    waiting = next((evaluation for evaluation in state.job_end.evaluations if evaluation.tokens is None), None)
    if waiting:
        waiting.tokens = tokens
        yield from _record(state)


def measured(state: State, member: Member, report: JobReport) -> Iterator[Instruction]:
    waiting = next(
        (
            evaluation
            for evaluation in state.job_end.evaluations
            if evaluation.step == report.step and not evaluation.result
        ),
        None,
    )
    score = report.loss if report.score is None else report.score
    if waiting is not None and score is not None and evaluations.is_comparable(state, member):
        waiting.result = member.register, report.loss, score
        yield from _record(state)


def _record(state: State) -> Iterator[Instruction]:
    for evaluation in state.job_end.evaluations:
        if evaluation.tokens is not None and evaluation.result is not None and not evaluation.ranked:
            evaluation.ranked = True
            by, loss, score = evaluation.result
            yield evaluations.record(state, by, evaluation.tokens, loss, score)
    _forget(state, RANKED_KEPT, ranked=True)
    yield from _publish(state)


def _forget(state: State, kept: int, *, ranked: bool) -> None:
    """Keep only the newest of the ranked evaluations, or of the others."""
    alike = [evaluation for evaluation in state.job_end.evaluations if evaluation.ranked == ranked]
    for evaluation in alike[: max(0, len(alike) - kept)]:
        state.job_end.evaluations.remove(evaluation)


def awaited(state: State) -> frozenset[int]:
    """Return the tokens of the checkpoints that must be kept until their results are written."""
    closed = state.job is not None and state.job.closed
    expected = (evaluation for evaluation in state.job_end.evaluations if evaluation.result or not closed)
    return frozenset(evaluation.tokens for evaluation in expected if evaluation.tokens is not None)


def best_wanted(state: State) -> Iterator[Instruction]:
    if state.job_end.best == "unwanted":
        state.job_end.best = "wanted"
        yield from _publish(state)


def _publish(state: State) -> Iterator[Instruction]:
    """Choose the best model once, so that all workers get the same."""
    end = state.job_end
    if end.best == "wanted" and not any(
        evaluation.result and not evaluation.ranked for evaluation in end.evaluations
    ):
        end.best = "publishing"
        _forget(state, 0, ranked=False)
        yield PublishBest("a worker asked for the best model")


def published(state: State, event: BestPublished) -> Iterator[Instruction]:
    end = state.job_end
    end.best = "answered"
    end.best_claim = event.claim
    end.no_best = event.reason[:REASON_LIMIT]
    if state.job is not None:
        yield from progress.announce(state, state.job, always=True)
