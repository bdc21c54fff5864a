"""What a brief run has found out about a script on one GPU."""

from __future__ import annotations

from pydantic import BaseModel

from anabranch.orchestrator.planning.situation import NetworkProfile, TrainingProfile, WorkerProfile

FILE = "estimate.json"  # in the own folder of a worker of --on


class ScriptNotes(BaseModel):
    """What a script's own process reports about the trial run of `launch --estimate`, through `brief_run.note`."""

    obstacle: str = ""  # completes "the script …"
    remedy: str = ""  # completes "To divide it, …"
    allows_slices: bool = False  # despite that obstacle
    overhead: float | None = None  # of a trainer's step, as in `WorkerProfile`
    divided_evaluations_s: float = 0.0  # of all its evaluations so far, which a trainer's workers would have divided
    revealed_batches: int = 0  # of a whole unchanged loop
    lockstep: bool = False  # whether it would begin in lockstep,
    method_reason: str = ""  # and why
    method_setting: str = "auto"  # `job.method`
    grain: int = 1  # of its parts in lockstep
    has_ended: bool = False  # Its training has.


class ScriptProfile(BaseModel):
    """The speed, sizes and obstacles that the trial run of `launch --estimate` has measured on one GPU."""

    job: TrainingProfile
    worker: WorkerProfile
    network: NetworkProfile
    notes: ScriptNotes
    device: str
    measured_steps: int
    known_steps: int  # of the whole job, or 0
    parameters: int
    fragments: int
    update_bytes: int
    host_bytes: int = 0  # of main memory, or 0 if that is unknown
    saved_bytes: int = 0  # in the files that the script has written

    @property
    def alone_s(self) -> float:
        """The time of one batch, with its share of the evaluations."""
        return self.worker.batch_s + self.worker.evaluation_s / max(1, self.job.pause_batches)
