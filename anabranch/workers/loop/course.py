"""Decides which of the job's steps and epochs a worker's loop passes through.

A trainer passes through every step at no cost, but a plain loop computes in each. So a worker that is behind the job
skips numbers, and one that is ahead repeats them. Three kinds of points are exempt, because the script acts on them:

- An epoch, and a step that `every` marks, is skipped only if another worker has passed it and left a record.
- The job's last step is never skipped, and its last pass ends with the final model.
- An epoch that a worker enters has at least one batch.

Where the job has no work left for such a point, the worker rehearses a step.
"""

from __future__ import annotations

from typing import Any

from anabranch.workers.job.share import Share
from anabranch.workers.loop.decisions import storable
from anabranch.workers.loop.plan import Plan
from anabranch.workers.loop.schedules import Schedules
from anabranch.workers.loop.step import Step

SLACK = 2  # steps by which a marked step may be trained before or after the job's


class Course:
    """`passed` is the number of steps that lie behind this worker."""

    def __init__(self, plan: Plan, share: Share, schedules: Schedules) -> None:
        self._plan, self._share, self._schedules = plan, share, schedules
        self.passed = plan.start
        self._made = plan.start  # the number after that of the last pass
        self._held: int | None = None  # the step that this worker repeats until the job ends

    @property
    def end(self) -> int:
        """The job's length, which is less after an early stop."""
        return self._share.step if self._share.complete else self._plan.steps

    def _is_marked(self, number: int) -> bool:
        """Scripts test their counter either before or after they increase it."""
        return (every := self._plan.every) is not None and number % every in (0, every - 1)

    def _may_skip(self) -> bool:
        return self._schedules.are_known or self._only_watches

    @property
    def _only_watches(self) -> bool:
        """A worker that has come after the job may find a stopped run, which has no records."""
        return self._share.complete and not self._share.has_trained

    # --- steps --------------------------------------------------------------------------------------------

    def next_step(self, micro_batches: int, stop: int, *, needed: bool, by_steps: bool) -> Step | None:
        """Choose a step before `stop`, given the `micro_batches` that are reserved. One may be `needed`."""
        share, last = self._share, self._plan.steps - 1
        # A loop by steps may save before it trains. Its last step then needs the final model from the beginning.
        if by_steps and not share.complete and max(self.passed, share.step) >= last - 1 and share.has_company():
            last = max(self.passed, last - 1)
        self._skip_to(min(share.step, self.end - 1, last, stop - needed))
        if (number := self.passed) >= min(stop, self.end) and not needed:
            return None
        self._schedules.catch_up(number)
        late, is_marked, follows = share.step - number, self._is_marked(number), number == self._made
        if share.complete or late > SLACK:
            return Step(number, True, True, is_marked, follows, 1)
        if number == last:
            self._held = number
        advances = number < last and late >= -SLACK * is_marked
        return Step(number, advances, False, is_marked, follows, micro_batches)

    def _skip_to(self, number: int) -> None:
        if self.passed < number and self._may_skip():
            while self.passed < number and self._skips_step():
                self.passed += 1

    def _skips_step(self) -> bool:
        number, share = self.passed, self._share
        if not self._is_marked(number) or number == self._held:
            return True
        if share.has_trained and share.step < number + (self._plan.every or 0):
            return False
        return self._replay(f"step {share.point(number)}", number) or self._only_watches

    def pass_step(self, step: Step) -> None:
        self.passed = step.number + step.advances
        self._made = step.number + 1

    def record_step(self, step: Step) -> None:
        if step.is_marked and step.advances:
            self._record(f"step {self._share.point(step.number)}", self._schedules.take_calls_of_step())

    # --- epochs -------------------------------------------------------------------------------------------

    def skips_epoch(self, epoch: int, stop: int) -> bool:
        """Pass over the epoch that ends at `stop`, if the job has."""
        share = self._share
        if share.step < stop or stop >= self.end or not self._may_skip():
            return False
        if share.known(f"passed epoch {epoch}") is None and not self._only_watches:
            return False
        for number in filter(self._is_marked, range(self.passed, stop)):
            self._replay(f"step {share.point(number)}", number)
        self._replay(f"epoch {epoch}", stop)
        self.passed = stop
        return True

    def record_epoch(self, epoch: int) -> None:
        self._record(f"epoch {epoch}", self._schedules.take_calls_of_epoch())

    def _record(self, point: str, calls: list[Any]) -> None:
        self._share.propose(f"passed {point}", [calls, storable("state", self._plan.state)])

    def _replay(self, point: str, step: int) -> bool:
        record: Any = self._share.known(f"passed {point}")
        if record is not None:
            self._schedules.catch_up(step)
            self._schedules.replay(record[0])
            self._plan.state.update(record[1])
        return record is not None
