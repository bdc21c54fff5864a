"""Enlarges the workers' parts of the batch while they merge too rarely for smaller ones.

A worker's copy of the model drifts with the noise of its part, and with its steps between two merges. Eight workers
at H = 8, or four at H = 16, end well above one machine's loss (benchmarks/quality/README.md). Twice the part
halves the noise's variance and, on the same link, H. `division.py` then discounts the fleet's larger batch.

Two rules apply. A large H doubles the parts, whatever has caused it. Where the links are the cause, the H that any
part would have is known in advance, and the parts grow until it is short, at most to the whole batch.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from anabranch.orchestrator.core import tuning
from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import division, equal_loss, links
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity


def reaches(threshold: tuning.DriftThreshold, workers: float, inner_steps: float, steps: int) -> bool:
    """Whether so many equal workers, with this H, reach the threshold in a job of so many steps."""
    waste = 1 - equal_loss.useful_share(workers, steps / inner_steps, tuning.CAUTIOUS_DRIFT)
    return (
        workers >= threshold.workers
        and inner_steps >= threshold.inner_steps
        and inner_steps * (workers - 1) >= threshold.drift
        and waste >= threshold.waste
    )


def review(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> Iterator[Instruction]:
    """`fleet` has the training workers whose speed is known."""
    if job.larger_parts is None or job.stage != "training":
        return
    before = factor(job)
    if state.merges >= len(state.fragments):  # Until then, a run has an H that it has not chosen.
        job.larger_parts = are_needed(state, job, fleet)
    needed = link_factor(state, job, fleet, 1.0)
    with_headroom = link_factor(state, job, fleet, tuning.LINK_HEADROOM_TO_SHRINK)
    job.link_factor = max(needed, min(job.link_factor, with_headroom))
    after = factor(job)
    if after > before:
        if job.larger_parts:
            merges = f"merge only every {state.inner_steps} steps"
        else:
            merges = "have links too slow to merge often"
        yield Note(
            f"{len(fleet)} workers {merges}, and would drift apart on such small parts of the batch. They now train "
            f"larger parts, which protects the model but takes about {after**0.5:.1f} times the examples and the "
            "time. To keep the small parts: anabranch set URL job.exact_epochs=true",
            "job",
        )


def are_needed(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> bool:
    if not fleet or state.spec.job.exact_epochs:
        return False
    if sum(capacity.least for capacity in fleet.values()) >= tuning.PART_GROWTH * job.recipe.batch:
        return False  # The parts are that large anyway.
    workers = equal_loss.equal_workers(list(division.shares(fleet).values()))
    threshold = tuning.KEEP_LARGER_PARTS if job.larger_parts else tuning.BEGIN_LARGER_PARTS
    return reaches(threshold, workers, state.inner_steps, job.recipe.steps)


def factor(job: JobState) -> int:
    """Return how many of the recipe's batches the workers' parts should add up to."""
    return max(job.link_factor, tuning.PART_GROWTH if job.larger_parts else 1)


class EqualFleet(NamedTuple):
    """So many equal workers merge every `inner_steps` if their parts add up to the recipe's batch."""

    workers: float
    inner_steps: float
    steps: int  # of the job

    def drifts(self, oversize: float, threshold: tuning.DriftThreshold = tuning.SLOW_LINK_DRIFT) -> bool:
        return reaches(threshold, self.workers, self.inner_steps / oversize, round(self.steps / oversize**0.5))

    def factor(self, oversize: float = 1.0) -> int:
        """`oversize` is that of the smallest possible parts."""
        if not self.drifts(oversize):
            return 1
        chosen = tuning.PART_GROWTH
        while chosen < round(self.workers) and (chosen <= oversize or self.drifts(chosen, tuning.SLOW_LINK_LONG_H)):
            chosen *= tuning.PART_GROWTH
        return min(chosen, round(self.workers))


def _on_slow_links(
    state: State, job: JobState, fleet: Mapping[int, Capacity], slowdown: float
) -> tuple[EqualFleet, float] | None:
    """Describe the fleet on links that are `slowdown` times slower, and give the oversize of its smallest parts."""
    if state.revision < 10 or job.larger_parts is None or state.spec.job.exact_epochs or len(fleet) < 2:
        return None
    if not state.spec.rounds.adaptive or slowdown * links.update_s(state, fleet) < tuning.SLOW_LINK_S:
        return None
    batch = job.recipe.batch
    workers = equal_loss.equal_workers(list(division.shares(fleet).values()))
    items_per_s = sum(capacity.items_per_s for capacity in fleet.values())
    inner_steps = slowdown * links.period_s(state, fleet) * items_per_s / batch
    oversize = division.oversize(batch, fleet, division.divide(batch, fleet, {}))
    return EqualFleet(workers, max(1.0, inner_steps), job.recipe.steps), max(1.0, oversize)


def link_factor(state: State, job: JobState, fleet: Mapping[int, Capacity], slowdown: float) -> int:
    found = _on_slow_links(state, job, fleet, slowdown)
    if found is None:
        return 1
    equal_fleet, oversize = found
    return equal_fleet.factor(oversize)


def ends_worse(state: State, job: JobState, fleet: Mapping[int, Capacity], slowdown: float) -> bool:
    """Whether these workers would drift too far apart even on the parts that they would get."""
    found = _on_slow_links(state, job, fleet, slowdown)
    if found is None:
        return False
    equal_fleet, oversize = found
    return equal_fleet.drifts(max(oversize, equal_fleet.factor(oversize)))
