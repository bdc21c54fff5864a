"""Findings about a script's job."""

from __future__ import annotations

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.job import larger_parts, progress
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.findings import Finding


def rare_merges(state: State, now: float) -> Finding | None:
    """Report a drift that larger parts do not prevent."""
    job = state.job
    if job is None or not job.recipe.is_of_a_script or job.stage != "training" or state.merges < len(state.fragments):
        return None
    if job.recipe.is_unchanged_loop and state.merges < tuning.H_SETTLING_PERIODS * len(state.fragments):
        return None  # The first rounds are slow, and may raise H for a moment.
    fleet = {n: worker for n, worker in progress.workers(state).items() if n in job.batches and worker.items_per_s}
    if len(fleet) < 2 or (job.larger_parts is False and larger_parts.are_needed(state, job, fleet)):
        return None
    parts = [job.batches[number] for number in fleet]
    usual = sum(part**2 for part in parts) / sum(parts)  # A small part has little weight in a merge.
    steps = job.expected_steps
    if not larger_parts.reaches(tuning.HARMFUL_DRIFT, job.recipe.batch / usual, state.inner_steps, steps):
        return None
    length = "" if job.recipe.is_unchanged_loop else f", in a job of {steps:,} steps"
    if state.spec.rounds.adaptive:
        rounds = ""
    else:
        rounds = "lower rounds.inner_steps, "
    return Finding(
        "rare merges",
        f"the model may end worse than on one machine: {len(fleet)} workers merge only every "
        f"{state.inner_steps:,} steps{length}",
        f"{rounds}use fewer workers or faster links, or train fewer parameters",
    )
