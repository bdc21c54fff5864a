"""Doubles the workers' parts of the batch while they merge too rarely for smaller ones.

A worker's copy of the model drifts with the noise of its part, and with its steps between two merges. Eight workers
at H = 8, or four at H = 16, end well above one machine's loss (benchmarks/quality/README.md). Twice the part
halves the noise's variance and, on the same link, H. `division.py` then discounts the fleet's larger batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import division, equal_loss
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity

FACTOR = 2


class Threshold(NamedTuple):
    workers: float  # Fewer would lose most of their speed-up.
    inner_steps: int
    drift: float  # H · (workers − 1)
    waste: float  # the share of the steps that drift may cost. A long job has enough merges to recover.

    def is_reached(self, workers: float, inner_steps: int, steps: int) -> bool:
        waste = 1 - equal_loss.useful_share(workers, steps / inner_steps, equal_loss.FROM_SCRATCH)
        measured = workers, inner_steps, inner_steps * (workers - 1), waste
        return all(value >= least for value, least in zip(measured, self, strict=True))


BEGIN = Threshold(workers=3.5, inner_steps=4, drift=25, waste=0.2)
KEEP = Threshold(workers=3.1, inner_steps=2, drift=11, waste=0.12)  # Larger parts lower H, and speeds are noisy.


def review(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> Iterator[Instruction]:
    """`fleet` has the training workers whose speed is known."""
    # Before its first merges, a run has an H that it has not chosen.
    if job.larger_parts is None or job.stage != "training" or state.merges < len(state.fragments):
        return
    before, job.larger_parts = job.larger_parts, are_needed(state, job, fleet)
    if job.larger_parts and not before:
        yield Note(
            f"{len(fleet)} workers merge only every {state.inner_steps} steps, and would drift apart on such small "
            "parts of the batch. They now train larger parts, which protects the model but takes 1.4 times the "
            "examples and the time. To keep the small parts: anabranch set URL job.exact_epochs=true",
            "job",
        )


def are_needed(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> bool:
    if not fleet or state.spec.job.exact_epochs:
        return False
    if sum(one.least for one in fleet.values()) >= FACTOR * job.recipe.batch:
        return False  # The parts are that large anyway.
    workers = equal_loss.equal_workers(list(division.shares(fleet).values()))
    return (KEEP if job.larger_parts else BEGIN).is_reached(workers, state.inner_steps, job.recipe.steps)


def fleet_batch(job: JobState) -> int:
    """Return the items that the workers' parts should add up to."""
    return job.recipe.batch * (FACTOR if job.larger_parts else 1)
