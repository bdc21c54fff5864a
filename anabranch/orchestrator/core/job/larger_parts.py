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

from anabranch.orchestrator.core.instructions import Instruction, Note
from anabranch.orchestrator.core.job import division, equal_loss, links
from anabranch.orchestrator.core.state import JobState, State
from anabranch.queue.protocol.messages import Capacity

FACTOR = 2


class Threshold(NamedTuple):
    workers: float  # Fewer would lose most of their speed-up.
    inner_steps: float
    drift: float  # H · (workers − 1)
    waste: float  # the share of the steps that drift may cost. A long job has enough merges to recover.

    def is_reached(self, workers: float, inner_steps: float, steps: int) -> bool:
        waste = 1 - equal_loss.useful_share(workers, steps / inner_steps, equal_loss.CAUTIOUS)
        measured = workers, inner_steps, inner_steps * (workers - 1), waste
        return all(value >= least for value, least in zip(measured, self, strict=True))


BEGIN = Threshold(workers=3.5, inner_steps=4, drift=25, waste=0.2)
KEEP = Threshold(workers=3.1, inner_steps=2, drift=11, waste=0.12)  # Larger parts lower H, and speeds are noisy.
TOO_FAR = BEGIN._replace(workers=1.5, drift=16)  # by the H that slow links need, which the run then rounds up
SHORT = 4.0  # The parts then grow until H is at most this.
ROOM = 1.5  # They shrink only if the links could be slower by this factor.


def review(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> Iterator[Instruction]:
    """`fleet` has the training workers whose speed is known."""
    if job.larger_parts is None or job.stage != "training":
        return
    before = factor(job)
    if state.merges >= len(state.fragments):  # Until then, a run has an H that it has not chosen.
        job.larger_parts = are_needed(state, job, fleet)
    least, most = (_link_factor(state, job, fleet, room) for room in (1.0, ROOM))
    job.link_factor = max(least, min(job.link_factor, most))
    now = factor(job)
    if now > before:
        if job.larger_parts:
            merges = f"merge only every {state.inner_steps} steps"
        else:
            merges = "have links too slow to merge often"
        yield Note(
            f"{len(fleet)} workers {merges}, and would drift apart on such small parts of the batch. They now train "
            f"larger parts, which protects the model but takes about {now**0.5:.1f} times the examples and the time. "
            "To keep the small parts: anabranch set URL job.exact_epochs=true",
            "job",
        )


def are_needed(state: State, job: JobState, fleet: Mapping[int, Capacity]) -> bool:
    if not fleet or state.spec.job.exact_epochs:
        return False
    if sum(capacity.least for capacity in fleet.values()) >= FACTOR * job.recipe.batch:
        return False  # The parts are that large anyway.
    workers = equal_loss.equal_workers(list(division.shares(fleet).values()))
    return (KEEP if job.larger_parts else BEGIN).is_reached(workers, state.inner_steps, job.recipe.steps)


def factor(job: JobState) -> int:
    """Return how many of the recipe's batches the workers' parts should add up to."""
    return max(job.link_factor, FACTOR if job.larger_parts else 1)


class EqualFleet(NamedTuple):
    """So many equal workers merge every `inner_steps` if their parts add up to the recipe's batch."""

    workers: float
    inner_steps: float
    steps: int  # of the job

    def drifts(self, oversize: float, threshold: Threshold = TOO_FAR) -> bool:
        return threshold.is_reached(self.workers, self.inner_steps / oversize, round(self.steps / oversize**0.5))

    def factor(self, oversize: float = 1.0) -> int:
        """`oversize` is that of the smallest possible parts."""
        if not self.drifts(oversize):
            return 1
        chosen = FACTOR
        too_long = TOO_FAR._replace(inner_steps=SHORT, drift=0)
        while chosen < round(self.workers) and (chosen <= oversize or self.drifts(chosen, too_long)):
            chosen *= FACTOR
        return min(chosen, round(self.workers))


def _on_slow_links(
    state: State, job: JobState, fleet: Mapping[int, Capacity], room: float
) -> tuple[EqualFleet, float] | None:
    """Describe the fleet on links that are `room` times slower, and give the oversize of its smallest parts."""
    if state.revision < 10 or job.larger_parts is None or state.spec.job.exact_epochs or len(fleet) < 2:
        return None
    if not state.spec.rounds.adaptive or room * links.update_s(state, fleet) < links.SLOW_S:
        return None
    batch = job.recipe.batch
    workers = equal_loss.equal_workers(list(division.shares(fleet).values()))
    inner_steps = (
        room * links.period_s(state, fleet) * sum(capacity.items_per_s for capacity in fleet.values()) / batch
    )
    oversize = division.oversize(batch, fleet, division.divide(batch, fleet, {}))
    return EqualFleet(workers, max(1.0, inner_steps), job.recipe.steps), max(1.0, oversize)


def _link_factor(state: State, job: JobState, fleet: Mapping[int, Capacity], room: float) -> int:
    found = _on_slow_links(state, job, fleet, room)
    if found is None:
        return 1
    return found[0].factor(found[1])


def ends_worse(state: State, job: JobState, fleet: Mapping[int, Capacity], room: float) -> bool:
    """Whether these workers would drift too far apart even on the parts that they would get."""
    found = _on_slow_links(state, job, fleet, room)
    if found is None:
        return False
    return found[0].drifts(max(found[1], found[0].factor(found[1])))
