"""The plan of a script's job, which `orchestrator/planning/` chooses and the core carries out."""

from __future__ import annotations

from dataclasses import dataclass, field

from anabranch.queue.protocol.messages import Capacity

USUAL_INNER_STEPS = 8  # A smaller H is *short* (`rounds/short_interval.py`).


@dataclass(frozen=True)
class JobPlan:
    """The planner's division of a job among its workers, named by incarnation. Journals store the field names."""

    slices: dict[int, int] = field(default_factory=dict)  # in an unchanged loop, each worker's items of a batch,
    turns: dict[int, int] = field(default_factory=dict)  # or else its batches of a cycle
    factor: int = 1  # the script's batches that a trainer's parts add up to
    spares: tuple[int, ...] = ()
    resting: tuple[int, ...] = ()  # the spares that download nothing
    oversize: float = 1.0  # the examples of one step of all workers, in steps of the script
    discount: float = 1.0  # the work that one of them may count as, once that stride is earned
    inner_steps: int = 0  # H, or 0 if the planner does not choose it
    extra_lead: int = 0  # batches by which workers may run ahead of one that evaluates
    own_weights: bool = False  # whether a loop's single worker should pause without a merge
    drifts: bool = False  # The workers merge too rarely for the model's quality.
    seconds: dict[str, float] = field(default_factory=dict)  # the predicted time of a batch, by cause
    measured_speedup: float | None = None
    local_because: str = ""  # why a job in lockstep should change to local steps


def can_rest(worker: Capacity | None) -> bool:
    """A loop's spare that cannot repeat trains a copy of its own. An older trainer would use its old weights."""
    if worker is None:
        return False
    return worker.times is not None if worker.pace is None else worker.pace.accumulation > 0
