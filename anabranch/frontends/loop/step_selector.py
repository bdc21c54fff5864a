"""Decides which of the job's steps and epochs a worker's loop passes through.

A trainer passes through every step at no cost, but a plain loop computes in each. So a worker that is behind the job
skips numbers, and one that is ahead repeats them. Three kinds of points are exempt, because the script acts on them:

- An epoch, and a step that `every` marks, is skipped only if another worker has passed it and left a record
  (`state/records.py`), and the script has created no object there.
- The job's last step is never skipped, and its last pass ends with the final model.
- An epoch that a worker enters has at least one batch.

Where the job has no work left for such a point, the worker rehearses a step.
"""

from __future__ import annotations

from anabranch.frontends.loop.guards.settings import Settings
from anabranch.frontends.loop.plan import LoopPlan
from anabranch.frontends.loop.schedules import Schedules
from anabranch.frontends.loop.state.records import StepRecords
from anabranch.frontends.loop.step import LoopStep
from anabranch.job.worker import JobWorker

SLACK = 2  # steps by which a marked step may be trained before or after the job's
RECORDS = 64  # in a loop that has neither epochs nor marked steps
LEAST_INTERVAL = 8  # steps between them


class StepSelector:
    """`passed` is the number of steps that lie behind this worker."""

    def __init__(
        self, plan: LoopPlan, worker: JobWorker, schedules: Schedules, settings: Settings, records: StepRecords
    ) -> None:
        self._plan = plan
        self._worker = worker
        self._schedules = schedules
        self._settings = settings
        self._records = records
        self.passed = plan.start
        self._made = plan.start  # the number after that of the last pass
        self._held: int | None = None  # the step that this worker repeats until the job ends
        self._by_steps = False
        self._interval = 0  # between the records of ordinary steps

    def go_by_steps(self) -> None:
        self._by_steps = True
        if self._plan.every:
            self._interval = 0
        else:
            self._interval = max(LEAST_INTERVAL, self._plan.steps // RECORDS)

    @property
    def end(self) -> int:
        """The job's length, which is less after an early stop."""
        if self._worker.complete:
            return self._worker.step
        return self._plan.steps

    def _is_marked(self, number: int) -> bool:
        """Scripts test their counter either before or after they increase it."""
        every = self._plan.every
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
        worker = self._worker
        last = self._plan.steps - 1
        # A loop by steps may save before it trains. Its last step then needs the final model from the beginning.
        if (
            self._by_steps
            and not worker.complete
            and max(self.passed, worker.step) >= last - 1
            and worker.has_company()
        ):
            last = max(self.passed, last - 1)
        self._skip_to(min(worker.step, self.end - 1, last, stop - needed))
        number = self.passed
        if number >= min(stop, self.end) and not needed:
            return None
        self._schedules.catch_up(number)
        late = worker.step - number
        is_marked = self._is_marked(number)
        follows = number == self._made
        if worker.complete or late > SLACK or self._records.files.is_late:
            return LoopStep(number, True, True, is_marked, follows, 1)
        if number == last:
            self._held = number
        advances = number < last and late >= -SLACK * is_marked
        return LoopStep(number, advances, False, is_marked, follows, micro_batches)

    def _skip_to(self, number: int) -> None:
        if self.passed < number and self._may_skip():
            lasting = {point: arguments for point, *arguments in self._settings.published()}
            is_far = 0 < self._interval <= number - self.passed
            while self.passed < number and self._skips_step():
                self.passed += 1
                if is_far and self.passed % self._interval == 0:
                    self._records.replay(self._name(self.passed - 1), self.passed, self.passed)
                if lasting and (arguments := lasting.get(self._worker.point(self.passed - 1))):
                    self._schedules.catch_up(self.passed)
                    self._settings.apply(*arguments)

    def _skips_step(self) -> bool:
        number = self.passed
        worker = self._worker
        if not self._is_marked(number) or number == self._held:
            return True
        if worker.has_trained and worker.step < number + (self._plan.every or 0):
            return False
        point = self._name(number)
        can_skip = self._records.can_skip(point)
        if can_skip is None:
            return self._only_watches
        if can_skip:
            self._records.replay(point, number, number + 1)
        else:
            self._records.pass_late(point)
        return can_skip

    def _name(self, number: int) -> str:
        return f"step {self._worker.point(number)}"

    def pass_step(self, step: LoopStep) -> None:
        if not step.is_probe:
            self.passed = step.number + step.advances
            self._made = step.number + 1

    def record_step(self, step: LoopStep) -> None:
        if step.advances and (step.is_marked or (self._interval and self.passed % self._interval == 0)):
            self._records.leave(self._name(step.number), step.number + 1, self._schedules.take_calls_of_step())

    # --- epochs -------------------------------------------------------------------------------------------

    def skips_epoch(self, epoch: int, stop: int) -> bool:
        """Pass over the epoch that ends at `stop`, if the job has."""
        worker = self._worker
        if worker.step < stop or stop >= self.end or not self._may_skip():
            return False
        records = self._records
        point = f"epoch {epoch}"
        can_skip = records.can_skip(point)
        if can_skip is None and not self._only_watches:
            return False
        marked = list(filter(self._is_marked, range(self.passed, stop)))
        if can_skip is False or (can_skip and False in (records.can_skip(self._name(number)) for number in marked)):
            records.pass_late(point)
            return False
        for number in marked:
            records.replay(self._name(number), number, number + 1)
        records.replay(point, stop, stop)
        self.passed = stop
        return True

    def record_epoch(self, epoch: int) -> None:
        self._records.leave(f"epoch {epoch}", self.passed, self._schedules.take_calls_of_epoch())
