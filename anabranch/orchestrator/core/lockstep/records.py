"""The state of a job in lockstep. `Lockstep` is stored, and a new leader begins with an empty `Exchange`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from anabranch.queue.protocol.messages import (
    Claim,
    Deal,
    GradientFragment,
    Published,
    Ready,
    StepReport,
    StepSnapshot,
)


@dataclass
class Lockstep:
    """How far a job in lockstep has come."""

    deal: Deal  # the last one
    tokens: int = 0  # of the steps that were committed since the snapshot
    items: dict[str, int] = field(default_factory=dict)  # that each worker has trained, by name
    local_because: str = ""  # why the job changes to local steps with its next snapshot
    snapshot_done: float = 0.0  # `JobState.done` at the snapshot, which an unchanged loop's steps do not give

    @classmethod
    def starting_at(cls, step: int) -> Lockstep:
        """Return the state of a new job, whose initial model has so many steps."""
        return cls(Deal(step=step, snapshot=StepSnapshot(step=step)))

    def change(self, **fields: Any) -> None:
        """Prepare these fields for the next deal."""
        self.deal = self.deal.model_copy(update=fields)

    @property
    def has_current_snapshot(self) -> bool:
        return self.is_current(self.deal.snapshot)

    def is_current(self, held: StepSnapshot | Ready) -> bool:
        """Whether that is the job's present state. A host that has moved gives out earlier lineages again."""
        return (held.step, held.lineage) == (self.deal.step, self.deal.lineage)


@dataclass
class Answers:
    """What has arrived for the current deal."""

    dealt_at: float = 0.0
    first_at: float | None = None  # when the first replica answered
    last_at: float = 0.0  # when anything arrived last
    fragments: dict[int, dict[int, GradientFragment]] = field(default_factory=dict)  # by incarnation and index
    count: int = 0  # the fragments of one gradient
    reports: dict[int, StepReport] = field(default_factory=dict)  # by incarnation
    reported_at: dict[int, float] = field(default_factory=dict)  # likewise
    sums: dict[int, Claim] = field(default_factory=dict)  # by index
    published: Published | None = None

    def note(self, now: float) -> None:
        """Note that a replica has sent something."""
        self.last_at = now
        if self.first_at is None:
            self.first_at = now


@dataclass
class Lateness:
    """How often a worker was dropped for being late or wrong, and until when it is therefore not admitted again."""

    times: int = 0
    barred_until: float = 0.0


@dataclass
class Exchange:
    """What the leader knows about the workers of a job in lockstep. Workers are named by incarnation."""

    timeline: str | None = None  # in which this leader has issued the current deal
    answers: Answers = field(default_factory=Answers)
    waiting: dict[int, Ready] = field(default_factory=dict)  # the workers that want to become replicas
    awaited: list[int] = field(default_factory=list)  # the replicas of the former leader or timeline
    awaited_since: float = 0.0
    late: dict[int, Lateness] = field(default_factory=dict)
    grain: int = 1  # All parts are multiples of this.
    can_repeat: bool = True  # Otherwise a deal is replaced only after a failure.
    elements: int = 0  # of a gradient
    upload_rates: dict[int, float] = field(default_factory=dict)
    exchange_s: float = 0.0  # from the last gradient to the sum, with the present replicas and codec; 0 if unknown
    leads_s: tuple[float, ...] = ()  # as in `StepReport`, of the replica whose pass overlaps least
    parts: dict[int, int] = field(default_factory=dict)  # of the last deal that had any
    timed_speeds: dict[int, float] = field(default_factory=dict)  # in items per second, if the last step was long
    recent_s: list[float] = field(default_factory=list)  # the durations of the last deals that were completed
    commits: int = 0
    doubted_step: int | None = None  # the last one that was repeated because some losses were not finite
    has_own_nans: bool = False  # The script has such losses on any worker.
    wants_snapshot: bool = False  # for the scripts' evaluation or save
    has_own_snapshot: bool = False  # The snapshot was published since the job last had no replica.
    published_at: float = 0.0
    publishing_s: float = 0.0
    sample: list[float] = field(default_factory=list)  # the lead worker's last one (`comparison.py`)
    paths: dict[int, float] = field(default_factory=dict)  # how far that has moved since each replica equaled it
    has_drifted: bool = False  # Some replica has differed from it since the last snapshot.
