"""Decides which of the job's steps and epochs a worker's loop passes through.

A trainer passes through every step at no cost, but a plain loop computes in each. So a worker that is behind the job
skips numbers, and one that is ahead repeats them. Three kinds of points are exempt, because the script acts on them:

- An epoch, and a step that `every` marks, is skipped only if another worker has passed it and left a record
  (`state/records.py`), and the script has created no object there.
- The job's last step is never skipped, and its last pass ends with the final model.
- An epoch that a worker enters has at least one batch.

Where the job has no work left for such a point, the worker rehearses a step.

In lockstep, a replica makes every step once. Any other worker skips and rehearses up to the run's snapshot.
"""

from __future__ import annotations

from anabranch.engines.job_worker.lockstep import LockstepWorker
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.schedules import Schedules
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.state.records import StepRecords
from anabranch.frontends.share_loop.step import LoopStep

SLACK_STEPS = 2  # steps by which a marked step may be trained before or after the job's
RECORDS_PER_JOB = 64  # in a loop that has neither epochs nor marked steps
MIN_INTERVAL = 8  # steps between them


class StepSelector:
    """Decides which of the job's steps and epochs a worker's `share` loop runs, skips or repeats.

    `LaunchedLoop` calls `next_step`, and after the script's pass `pass_step` and `record_step`. In a loop by epochs,
    it also calls `skips_epoch` before each epoch and `record_epoch` after it.

    Attributes:
        passed: The number of steps that lie behind this worker.
    """

    def __init__(
        self,
        setup: ShareSetup,
        worker: LockstepWorker,
        schedules: Schedules,
        settings: SettingsGuard,
        records: StepRecords,
    ) -> None:
        self._setup = setup
        self._worker = worker
        self._schedules = schedules
        self._settings = settings
        self._records = records
        self.passed = setup.start
        self._expected_next = setup.start  # the number after that of the last pass
        self._repeated_last: int | None = None  # the step that this worker repeats until the job ends
        self._by_steps = False
        self._interval = 0  # between the records of ordinary steps

    def go_by_steps(self) -> None:
        """Prepare for a loop over steps, which is recorded at its marked steps or else at a regular interval."""
        self._by_steps = True
        if self._setup.every:
            self._interval = 0
        else:
            self._interval = max(MIN_INTERVAL, self._setup.steps // RECORDS_PER_JOB)

    @property
    def end(self) -> int:
        """The job's length, which is less after an early stop."""
        if self._worker.complete:
            return self._worker.step
        return self._setup.steps

    @property
    def _is_in_lockstep(self) -> bool:
        return self._worker.is_lockstep and not self._worker.complete

    def _is_marked(self, number: int) -> bool:
        """Scripts test their counter either before or after they increase it."""
        every = self._setup.every
        return every is not None and number % every in (0, every - 1)

    def _may_skip(self) -> bool:
        return self._schedules.are_known or self._only_watches

    @property
    def _only_watches(self) -> bool:
        """A worker that has come after the job needs no epoch for which nobody has left a record."""
        return self._worker.complete and not self._worker.has_trained

    # --- steps --------------------------------------------------------------------------------------------

    def next_step(self, micro_batches: int, stop: int, *, needed: bool) -> LoopStep | None:
        """Choose a step before `stop`, given the `micro_batches` that are reserved. One may be `needed`."""
        if self._is_in_lockstep:
            return self._step_in_lockstep(micro_batches)
        worker = self._worker
        last = self._setup.steps - 1
        # A loop by steps may save before it trains. Its last step then needs the final model from the beginning.
        is_near_end = max(self.passed, worker.step) >= last - 1
        if self._by_steps and not worker.complete and is_near_end and worker.has_other_workers():
            last = max(self.passed, last - 1)
        max_skipped = stop - 1 if needed else stop
        self._skip_to(min(worker.step, self.end - 1, last, max_skipped))
        number = self.passed
        if number >= min(stop, self.end) and not needed:
            return None
        self._schedules.catch_up(number)
        steps_behind = worker.step - number
        is_marked = self._is_marked(number)
        follows = number == self._expected_next
        if worker.complete or steps_behind > SLACK_STEPS or self._records.files.is_late:
            return LoopStep(
                number, advances=True, is_rehearsal=True, is_marked=is_marked, follows=follows, micro_batches=1
            )
        if number == last:
            self._repeated_last = number
        max_steps_ahead = SLACK_STEPS if is_marked else 0
        advances = number < last and -steps_behind <= max_steps_ahead
        return LoopStep(
            number, advances, is_rehearsal=False, is_marked=is_marked, follows=follows, micro_batches=micro_batches
        )

    def skip_to_snapshot(self, stop: int, *, needed: bool) -> bool:
        """In lockstep, pass over steps before `stop` that the run's model has. Returns whether there were any."""
        before = self.passed
        if self._is_in_lockstep:
            self._skip_to(min(self._worker.snapshot_step, self.end - 1, stop - 1 if needed else stop))
        return self.passed > before

    def _step_in_lockstep(self, pieces: int) -> LoopStep:
        return LoopStep(
            self.passed,
            advances=True,
            is_rehearsal=not pieces,
            is_marked=self._is_marked(self.passed),
            follows=self.passed == self._expected_next,
            micro_batches=pieces or 1,
            is_summed=pieces > 0,
        )

    def _skip_to(self, number: int) -> None:
        """Pass over steps until `number`, or until one that the script must not skip."""
        if self.passed >= number or not self._may_skip():
            return
        lasting_settings = {job_step: arguments for job_step, *arguments in self._settings.published()}
        is_far = 0 < self._interval <= number - self.passed
        while self.passed < number and self._skips_step():
            skipped = self.passed
            self.passed += 1
            if is_far and self.passed % self._interval == 0:
                self._records.apply(self._point_of(skipped), self.passed, self.passed)
            arguments = lasting_settings.get(self._worker.to_job_step(skipped))
            if arguments:
                self._schedules.catch_up(self.passed)
                self._settings.apply(*arguments)

    def _skips_step(self) -> bool:
        """Whether this worker may skip the next step. If it skips a marked one, that step's record is applied."""
        number = self.passed
        worker = self._worker
        if not self._is_marked(number) or number == self._repeated_last:
            return True
        if worker.has_trained and worker.step < number + (self._setup.every or 0):
            return False
        point = self._point_of(number)
        can_skip = self._records.can_skip(point)
        if can_skip is None:
            return self._only_watches
        if can_skip:
            self._records.apply(point, number, number + 1)
        else:
            self._records.pass_late(point)
        return can_skip

    def _point_of(self, number: int) -> str:
        return f"step {self._worker.to_job_step(number)}"

    def pass_step(self, step: LoopStep) -> None:
        """Advance the loop's position past a step that this worker has run."""
        if step.is_probe:
            return
        self._expected_next = step.number + 1
        self.passed = self._expected_next if step.advances else step.number

    def record_step(self, step: LoopStep) -> None:
        is_interval_over = self._interval > 0 and self.passed % self._interval == 0
        if step.advances and (step.is_marked or is_interval_over):
            self._records.record(self._point_of(step.number), step.number + 1, self._schedules.take_calls_of_step())

    # --- epochs -------------------------------------------------------------------------------------------

    def skips_epoch(self, epoch: int, stop: int) -> bool:
        """Pass over the epoch that ends at `stop`, if the job has."""
        worker = self._worker
        reached = worker.snapshot_step if self._is_in_lockstep else worker.step
        if reached < stop or stop >= self.end or not self._may_skip():
            return False
        records = self._records
        point = f"epoch {epoch}"
        can_skip = records.can_skip(point)
        if can_skip is None and not self._only_watches:
            return False
        marked = list(filter(self._is_marked, range(self.passed, stop)))
        if can_skip:
            can_skip = all(records.can_skip(self._point_of(number)) is not False for number in marked)
        if can_skip is False:
            records.pass_late(point)
            return False
        for number in marked:
            records.apply(self._point_of(number), number, number + 1)
        records.apply(point, stop, stop)
        self.passed = stop
        return True

    def record_epoch(self, epoch: int) -> None:
        self._records.record(f"epoch {epoch}", self.passed, self._schedules.take_calls_of_epoch())
