"""Findings about a script's job."""

from __future__ import annotations

from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.core.status.findings import Finding


def rare_merges(state: State, now: float) -> Finding | None:
    """Report a drift that the plan has not prevented, as when the user's settings allow no spares."""
    job = state.job
    if job is None or job.stage != "training" or not state.plan.drifts or state.merges < len(state.fragments):
        return None
    length = "" if job.recipe.is_unchanged_loop else f", in a job of {job.recipe.steps:,} steps"
    if state.spec.rounds.adaptive:
        rounds = ""
    else:
        rounds = "lower rounds.inner_steps, "
    return Finding(
        "rare merges",
        f"the model may end worse than on one machine: {len(job.batches)} workers merge only every "
        f"{state.real_inner_steps:,} steps{length}",
        f"{rounds}use fewer workers or faster links, or train fewer parameters",
    )
