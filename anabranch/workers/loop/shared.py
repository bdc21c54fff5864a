"""The loop of a launched script: joins the run, hands out this worker's batches, and leaves with the final model."""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any, NoReturn, TypeVar, cast

import torch

from anabranch.errors import UsageError
from anabranch.workers.data_order import own_seeds
from anabranch.workers.job.admission import Script
from anabranch.workers.job.choice import join_job
from anabranch.workers.job.notes import show
from anabranch.workers.job.share import Share
from anabranch.workers.launch.options import with_launch_options
from anabranch.workers.loop.accumulation import accelerate_steps, check_accelerate
from anabranch.workers.loop.averages import Averages, preserved
from anabranch.workers.loop.body import Body
from anabranch.workers.loop.course import Course
from anabranch.workers.loop.data import LoopData
from anabranch.workers.loop.decisions import Decisions, storable
from anabranch.workers.loop.exits import ForStatement, fatal_errors
from anabranch.workers.loop.forgotten import check_nothing_is_forgotten
from anabranch.workers.loop.interface import Loop
from anabranch.workers.loop.plan import Plan
from anabranch.workers.loop.schedules import Schedules
from anabranch.workers.loop.step import Step
from anabranch.workers.model.tensors import is_sharded

T = TypeVar("T")

WAITING_SHARE = 0.1  # of its time that a worker may spend waiting for merges at the ends of epochs


class Shared(Loop):
    def __init__(self, plan: Plan, options: dict[str, Any], *, divisible: bool) -> None:
        super().__init__(plan)
        check_accelerate(plan.optimizers, plan.accumulation)
        check_nothing_is_forgotten(plan)
        storable("state", plan.state)
        self._data, self._averages = LoopData(plan), Averages(plan.averages or (), plan.model)
        self._stack, self._pause = ExitStack(), ExitStack()
        self._epoch: range | None = None  # its steps
        self._averages_epochs = False  # The script updates an average between epochs, as SWA does.
        self._is_open, self._wait_at, self._passes = True, 0.0, 0
        script = self._script(divisible)
        self._session = session = join_job(None, plan.model, plan.optimizers, script, step=plan.start, **options)
        try:
            self._enter(script)
        except BaseException as error:
            self._abandon(error)
            raise
        show(f"not training: {session.stopped}" if session.stopped else f"joined the run as {session.name}")
        if self._share.must_leave:
            self._leave()

    def _script(self, divisible: bool) -> Script:
        plan, seed = self._plan, torch.initial_seed()
        return Script(
            self._data.loader,
            plan.steps,
            min(plan.accumulation, plan.epoch_batches or plan.accumulation),
            divisible=divisible and not plan.draws,
            # The gradients of a sharded model bypass the hooks that make up for missing micro-batches.
            whole_steps=plan.accumulation > 1 and any(map(is_sharded, plan.model.parameters())),
            own_data=with_launch_options(own_data=False)["own_data"],
            seed=seed % 2**31,
            is_seeded=seed < 2**32,  # Unless the script sets it, torch draws one of 64 bits.
            start=plan.start,
            strict=True,
        )

    def _enter(self, script: Script) -> None:
        plan, session, stack = self._plan, self._session, self._stack
        stack.enter_context(session.notice.heeded())
        stack.enter_context(session.notice.watching())
        self._share = share = Share(session, script, stack)
        stack.enter_context(own_seeds(session.data_seed))
        self._data.begin()
        self._averages.begin()
        self._decisions = Decisions(share)
        self._schedules = Schedules(plan.schedulers or (), plan.start, share, self._decisions, stack)
        self._course = Course(plan, share, self._schedules)
        self._body = Body(plan, session, share, self._schedules, self._averages, self._stepped, stack)

    def agree(self, value: T) -> T:
        return cast("T", self._decisions.agree("agree", value)) if self._is_open else value

    # --- the outer loop -----------------------------------------------------------------------------------

    def _epochs(self, first: int) -> Iterator[int]:
        return self._guarded(self._own_epochs(first))

    def _steps(self) -> Iterator[int]:
        return self._guarded(self._own_steps())

    def _guarded(self, numbers: Iterator[int]) -> Iterator[int]:
        statement = ForStatement(inspect.currentframe())
        try:
            # A checkpoint of the last step may belong to a job that has work left.
            if self._course.passed == self.total_steps and self._await_work():
                self._course.passed -= 1
            for number in numbers:
                self._has_batches = True
                yield number
            self._end()
        except GeneratorExit:
            if self._is_open and statement.was_left_on_purpose(inspect.currentframe()):
                with fatal_errors():
                    self._stop()
            elif not sys.is_finalizing():
                self._abandon(RuntimeError("an exception has ended the training loop"))
            raise
        except BaseException as error:
            self._abandon(error)
            raise

    def _own_epochs(self, first: int) -> Iterator[int]:
        plan, course = self._plan, self._course
        if self._data.is_stream:
            raise UsageError("a job cannot tell the epochs of a stream in advance: iterate over job.steps()")
        self._schedules.take_calls_of_epoch()  # Every worker has made the calls before the loop.
        for epoch in plan.epochs:
            self._epoch = range(epoch * plan.epoch_steps, min((epoch + 1) * plan.epoch_steps, plan.steps))
            self._await_work()
            if course.passed >= course.end:
                return
            if course.skips_epoch(epoch, self._epoch.stop):
                continue
            self._move_to(f"the start of epoch {epoch}", course.passed)
            self._body.note_weights()
            yield first + epoch
            self._pause.close()
            if course.passed < min(self._epoch.stop, course.end):
                self._check_own_counter()
                raise UsageError(
                    f"the script has left epoch {first + epoch} at step {self.step:,}, before its end, and continues "
                    "with the next. A job cannot follow that: shorten the loader, or break out of both loops"
                )
            course.record_epoch(epoch)

    def _own_steps(self) -> Iterator[int]:
        while (step := self._next_step(self.total_steps, needed=False)) is not None:
            self._begin_step(step, self._plan.accumulation, 0)
            yield step.number
            self._end_step(step)

    def _move_to(self, point: str, step: int) -> None:
        self.step = step
        self._decisions.move_to(point)
        if step < self.total_steps:
            self._schedules.catch_up(step)

    # --- the inner loop -----------------------------------------------------------------------------------

    def _batches(self, *, numbered: bool, draws: bool) -> Iterator[tuple[int, Any]]:
        plan = self._plan
        if plan.accumulation > 1 and not numbered and accelerate_steps(plan.optimizers) == 1:
            raise UsageError(
                f"accumulation = {plan.accumulation}: a worker may get fewer micro-batches per step, so take their "
                "indices from job.batches(numbered=True), and make the optimizer step by that index"
            )
        if self._epoch is not None:
            return self._epoch_batches(self._epoch)
        return ((index, plan.data() if plan.draws and draws else batch) for index, batch in self._body.batches())

    def _epoch_batches(self, epoch: range) -> Iterator[tuple[int, Any]]:
        share, accumulation, needed = self._share, self._plan.accumulation, True
        share.begin_epoch()
        while (step := self._next_step(epoch.stop, needed=needed)) is not None:
            place, needed = share.place(step.number), False
            if step.micro_batches > place.size:  # They do not fit into the epoch's last step, which is short.
                step.advances, place = False, share.place(step.number - 1)
            self._begin_step(step, place.size, place.index * accumulation, ends_epoch=place.is_last)
            try:
                yield from self._body.batches()
            finally:  # After `break`, the script's end of the epoch follows at once.
                self._body.close()
            self._end_step(step)
        self._move_to(f"the end of epoch {epoch.start // self._plan.epoch_steps}", self._course.passed)
        self._await_merges()
        self._body.note_weights()
        self._pause.enter_context(share.paused())
        self._pause.callback(self._note_averaging, self._averages.checksum())

    def _note_averaging(self, before: list[str]) -> None:
        self._averages_epochs |= self._averages.checksum() != before

    def _await_merges(self) -> None:
        """Let the script evaluate and save the global model, unless its epochs are too short for that wait."""
        began = time.monotonic()
        if self._share.on_rank_0(lambda: began >= self._wait_at):
            self._share.begin_evaluation(self.step, ranked=False)
            self._wait_at = began + (time.monotonic() - began) / WAITING_SHARE

    # --- a step -------------------------------------------------------------------------------------------

    def _await_work(self) -> int:
        """Return the number of micro-batches in this worker's next step, or 0 once it has the final model."""
        share = self._share
        count = share.await_step(self._course.passed)
        if share.must_leave:
            self._leave()
        if share.complete and not share.finished:
            share.finish()
            self._averages.unify(share)
        return count

    def _next_step(self, stop: int, *, needed: bool) -> Step | None:
        if self._course.passed >= stop:
            return None
        return self._course.next_step(self._await_work(), stop, needed=needed, by_steps=self._epoch is None)

    def _begin_step(self, step: Step, size: int, index: int, *, ends_epoch: bool = False) -> None:
        self._move_to(f"step {self._share.point(step.number)}", step.number)
        self._passes += 1
        batches = [self._share.sample()] if step.is_rehearsal else self._share.take()
        self._body.begin(step, self._data.finish(batches), range(index, index + size), ends_epoch=ends_epoch)

    def _stepped(self, step: Step) -> None:
        """Runs at the end of the script's `optimizer.step()`, after which its last step may save the model."""
        if step.number == self.total_steps - 1 and not step.is_rehearsal:
            self._body.count()
            if not self._await_work():
                step.advances = True
                self._body.freeze()
        self._body.note_weights()
        self._course.pass_step(step)
        self.step = self._course.passed

    def _end_step(self, step: Step) -> None:
        self._body.end()
        self._course.pass_step(step)
        self._course.record_step(step)
        self.step = self._course.passed

    # --- the end ------------------------------------------------------------------------------------------

    def _check_own_counter(self) -> None:
        if self._plan.start + self._passes == self.total_steps > self._course.passed + 1:
            raise UsageError(
                f"the script has left its loop after {self.total_steps:,} steps of its own, but the job is at step "
                f"{self.step:,}: replace the script's step counter by job.step"
            )

    def _stop(self) -> None:
        """Stop the job for all workers, after `break`."""
        share = self._share
        self._pause.close()
        self._body.close()
        if not share.finished:
            if share.is_signalled:
                self._leave()
            try:
                self._check_own_counter()
            except UsageError as error:
                self._abandon(error)
                raise
            self._stop_the_job()
        self._end()

    def _stop_the_job(self) -> None:
        share, model = self._share, self._plan.model
        # Early stopping often loads the best weights before it breaks.
        restore = preserved([*model.parameters(), *model.buffers()]) if self._body.has_other_weights() else None
        self._body.count()
        share.stop(self.step, "the script has left its loop")
        if share.finished:
            self._averages.unify(share)
        if restore is not None:
            restore()
            show("this worker keeps the weights that its script loaded before `break`; the others have the run's")

    def _end(self) -> None:
        share = self._share
        if not share.finished or self._session.notice.reason is not None:  # A signal must still end the script.
            self._leave()
        if share.on_rank_0(lambda: self._averages_epochs):  # Workers differ in the epochs that they have ended since.
            self._averages.unify(share, "average of epochs")
        self.step = share.step
        share.announce_end(self.step)
        self._release()
        self._session.close(self._session.stopped or "done")

    def _leave(self) -> NoReturn:
        self._release()
        self._share.leave()

    def _abandon(self, error: BaseException) -> None:
        """Leave without a last contribution, since a step may be half done."""
        if self._is_open:
            self._release()
            show("this worker leaves the job after an error, and its model does not have the final weights")
            self._session.__exit__(type(error), error, None)

    def _release(self) -> None:
        self._is_open = self._has_batches = False
        self._pause.close()
        self._stack.close()
