"""Reads the state of a brief run's host as the planner does, and says when it has seen enough."""

from __future__ import annotations

from dataclasses import replace

from anabranch.commands.estimate.profile import ScriptNotes, ScriptProfile
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.fragments import Layout
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.planning.corrections import times_of
from anabranch.orchestrator.planning.measurements import Measurements
from anabranch.orchestrator.planning.situation import TrainingProfile, WorkerProfile

MEASURING_S = 90.0  # from the script's first step
ENOUGH_SHARE = 0.5  # of a short job. The code after its training should not run.


class BriefObserver:
    """Watches the trial run of `launch --estimate` until it has measured enough. Call `observe` regularly.

    Attributes:
        steps: Those that the script has made.
        has_job: Whether it shares a job, which an independent worker does not.
    """

    def __init__(self) -> None:
        self.steps = 0
        self.has_job = False
        self._measurements = Measurements()
        self._latest: ScriptProfile | None = None
        self._first_step: tuple[float, int] | None = None  # when a step was first seen, and the count then
        self._step_s = 0.0
        self._paused_s = 0.0  # in all evaluations and saves so far
        self._now = 0.0

    def observe(self, state: State, layout: Layout, now: float) -> None:
        """Take in the host's current state, which the caller polls."""
        passed_s = now - self._now if self.steps else 0.0
        self._now = now
        self._count(max((member.steps for member in state.members.values()), default=0))
        job = state.job
        self.has_job = job is not None
        number = next(iter(progress.workers(state)), None)
        if job is None or job.stage != "training" or number is None:
            return
        self._measurements.observe(state, job, passed_s)
        situation = self._measurements.situation(state, job, tried=[number])
        worker = situation.workers[number]
        accumulation = situation.job.accumulation
        if number not in self._measurements.speeds:  # The worker wants more steps than a slow script has time for.
            worker = replace(worker, batch_s=self._step_s / accumulation)
        if not worker.batch_s:
            return
        times = times_of(state.members[number])
        if times is not None:
            self._paused_s = times.script_s + times.saved_s
        codec = state.spec.workers.codec
        self._latest = ScriptProfile(
            job=situation.job,
            worker=worker,
            network=situation.network,
            notes=ScriptNotes(),
            device=state.members[number].register.device,
            measured_steps=int(job.done / job.recipe.batch / accumulation) - job.recipe.start,
            known_steps=job.recipe.steps - job.recipe.start,
            parameters=layout.size,
            fragments=len(layout.fragments),
            update_bytes=sum(encoded_bytes(codec, one.size, one.exact) for one in layout.fragments),
        )

    def _count(self, steps: int) -> None:
        if steps <= self.steps:
            return
        self.steps = steps
        if self._first_step is None:
            self._first_step = (self._now, steps)
        else:
            self._step_s = (self._now - self._first_step[0]) / (steps - self._first_step[1])

    def has_seen_enough(self, notes: ScriptNotes) -> bool:
        """Whether the script can be stopped, because it has trained long enough or will never have a job."""
        if self._first_step is None:
            return False
        profile = self.profile(notes)
        is_half_done = profile is not None and 0 < ENOUGH_SHARE * profile.known_steps <= profile.measured_steps
        return is_half_done or not self.has_job or self._now - self._first_step[0] > MEASURING_S

    def profile(self, notes: ScriptNotes) -> ScriptProfile | None:
        """Return None if no step could be timed."""
        seen = self._latest
        if seen is None:
            return None
        steps = seen.known_steps or notes.revealed_batches // seen.job.accumulation
        if notes.has_ended:
            steps = seen.measured_steps
        job = _whole_job(seen.job, steps)
        if self._paused_s:
            job = replace(job, divided_evaluation=min(1.0, notes.divided_evaluations_s / self._paused_s))
        worker = _noted_worker(seen.worker, job, notes)
        return seen.model_copy(update={"job": job, "worker": worker, "notes": notes, "known_steps": steps})


def _whole_job(job: TrainingProfile, known_steps: int) -> TrainingProfile:
    """Return what the planner will know later. A script that has not paused yet is expected to, after each epoch."""
    pause_batches = job.pause_batches or job.recipe.epoch_steps
    steps = max(job.steps, known_steps or pause_batches // job.accumulation)
    return replace(job, steps=steps, steps_left=steps, pause_batches=pause_batches)


def _noted_worker(worker: WorkerProfile, job: TrainingProfile, notes: ScriptNotes) -> WorkerProfile:
    if notes.overhead is not None:
        worker = replace(worker, overhead=notes.overhead)
    if notes.obstacle:
        worker = replace(worker, repeat_s=None, least=worker.least if notes.allows_slices else job.recipe.batch)
    return replace(worker, can_train=True)
