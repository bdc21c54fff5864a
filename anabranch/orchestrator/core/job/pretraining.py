"""Decides whether a job's merges take the orthogonal outer step (see `engines/pretraining.py`)."""

from __future__ import annotations

from collections.abc import Iterator

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import State

MAX_EPOCHS = 4  # of a trainer's job, whose length is known before any token has come again


def needs_orthogonal_steps(state: State) -> bool:
    """Whether several workers train a language model from random weights, on tokens that it has hardly seen.

    A worker that has joined a trained model has no finding. A single worker makes the script's own steps.
    """
    job = state.job
    if job is None or not job.recipe.plain:
        return False
    recipe = job.recipe
    if recipe.epoch_steps and recipe.steps > MAX_EPOCHS * recipe.epoch_steps:
        return False
    findings = {worker.pretraining for worker in progress.workers(state).values()}
    return findings - {""} == {"fresh"} and len(progress.training(state, job.spares)) > 1


def announce(state: State) -> Iterator[Instruction]:
    """Explain the job's first merge with that step."""
    job = state.job
    if job is not None and not job.had_orthogonal_steps:
        job.had_orthogonal_steps = True
        yield Note(
            "the merges take the orthogonal outer step, because a language model from scratch would learn more "
            "slowly with local steps. Its loss may end lower than alone",
            "job",
        )
