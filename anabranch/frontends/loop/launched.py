"""The loop of a launched script: joins the run, hands out this worker's batches, and leaves with the final model."""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NoReturn, TypeVar, cast

from anabranch.errors import UsageError
from anabranch.frontends.loop.accumulation import accelerate_steps, check_accelerate
from anabranch.frontends.loop.data import LoopData
from anabranch.frontends.loop.decisions import SharedDecisions
from anabranch.frontends.loop.exits import ForStatement, consumer, fatal_errors
from anabranch.frontends.loop.guards.carried_state import CarriedState
from anabranch.frontends.loop.guards.settings import Settings
from anabranch.frontends.loop.guards.zipped import make_endless, partners
from anabranch.frontends.loop.held_iterator import HeldIterator
from anabranch.frontends.loop.interface import Loop
from anabranch.frontends.loop.plan import LoopPlan, length_of
from anabranch.frontends.loop.samples import preserved
from anabranch.frontends.loop.schedules import Schedules
from anabranch.frontends.loop.script import script_of
from anabranch.frontends.loop.state.averages import WeightAverages
from anabranch.frontends.loop.state.files import Files
from anabranch.frontends.loop.state.inventory import Inventory
from anabranch.frontends.loop.state.records import StepRecords, plain_state
from anabranch.frontends.loop.state.variables import Variables
from anabranch.frontends.loop.step import LoopStep
from anabranch.frontends.loop.step_monitor import StepMonitor
from anabranch.frontends.loop.step_selector import StepSelector
from anabranch.identity.disclosure.keys import script_key
from anabranch.identity.disclosure.references import References
from anabranch.identity.script import Script
from anabranch.job.refusal import refuse
from anabranch.job.selection import join_job
from anabranch.job.worker import JobWorker
from anabranch.launch.hook.options import LaunchOptions, connected, launched, writes_for_its_machine
from anabranch.workers.common.notes import show
from anabranch.workers.session.generators import training_draws

T = TypeVar("T")

LOOK_EVERY = 256  # steps between two looks at the tensors beside the model, after more frequent ones at first
WAITING_SHARE = 0.1  # of its time that a worker may spend waiting for merges at the ends of epochs

_in_notebook: set[LaunchedLoop] = set()  # the loops that are open


def abandon_open_loops() -> None:
    """A script's exit ends its loop, but a cell's failure may not."""
    for loop in list(_in_notebook):
        loop._abandon(RuntimeError("the notebook has connected anew"))


class LaunchedLoop(Loop):
    def __init__(self, plan: LoopPlan, options: dict[str, Any], *, divisible: bool) -> None:
        super().__init__(plan)
        check_accelerate(plan.optimizers, plan.accumulation)
        self._variables = Variables(plan, consumer(inspect.currentframe()))
        self._data, self._inventory = LoopData(plan), Inventory(plan, self._variables)
        plain_state(plan, self._inventory.holders())
        self._stack = ExitStack()
        self._pause = ExitStack()
        self._held = HeldIterator(self._left, self._stack)
        self._epoch: range | None = None  # its steps
        self._seen = plan.start  # the job's step at this worker's last turn
        self._may_zip = True  # until an epoch has shown that the script does not
        self._is_open = True
        self._wait_at = 0.0
        self._passes = 0
        self._writes_last = False  # after the loop
        script = script_of(plan, self._data.loader, divisible=divisible)
        session = join_job(None, plan.model, plan.optimizers, script, step=plan.start, **options)
        self._session = session
        if connected:
            _in_notebook.add(self)
        try:
            self._enter(script)
        except BaseException as error:
            self._abandon(error)
            raise
        show(f"not training: {session.stopped}" if session.stopped else f"joined the run as {session.name}")
        if self._worker.must_leave:
            self._leave()

    def _enter(self, script: Script) -> None:
        plan = self._plan
        session = self._session
        stack = self._stack
        stack.callback(self._variables.release)
        stack.enter_context(session.notice.heeded())
        stack.enter_context(session.notice.watching())
        worker = JobWorker(session, script, stack)
        self._worker = worker
        stack.enter_context(training_draws(session.data_seed, own_data=script.own_data))
        self._data.begin()
        inventory = self._inventory
        self._decisions = SharedDecisions(worker)
        inventory.copies.synchronized = worker.synchronized()
        inventory.joined()
        settings = Settings(plan, worker)
        self._settings = settings
        schedules = Schedules(plan, worker, self._decisions, settings, stack)
        self._schedules = schedules
        variables = self._variables
        references = References(script_key(), lambda: variables.names.literals, variables.dictionary_keys)
        files = Files(worker, references, lambda: self.step, self._is_in_skippable_step, stack)
        self._records = StepRecords(plan, worker, schedules, settings, variables, inventory, references, files)
        self._carried = CarriedState(plan.model, worker, session.name, stack)
        self._handover = self._records.handover
        self._averages = WeightAverages(worker, inventory, references, self._handover.gap)
        self._selector = StepSelector(plan, worker, schedules, settings, self._records)
        self._monitor = StepMonitor(plan, session, worker, schedules, settings, inventory, self._stepped, stack)

    def _report(self, loss: Any, score: Any) -> None:
        if not self._is_open:
            raise UsageError("the job's loop is over: call job.report inside it, such as at the end of each epoch")
        if not self._records.files.is_late:
            # A global update must not arrive now, since the script may have swapped its average in.
            self._worker.begin_evaluation(self.step, waits=False)
            self._worker.report(self.step, loss, score)

    def agree(self, value: T) -> T:
        if self._is_open:
            return cast("T", self._decisions.agree("agree", value))
        return value

    @property
    def is_writer(self) -> bool:
        launch = launched()
        if launch is not None and launch.own_folder:
            return writes_for_its_machine(launch)
        if self._is_open:
            return self._decisions.is_writer(self._session.name)
        return self._writes_last

    # --- the outer loop -----------------------------------------------------------------------------------

    def _epochs(self, first: int) -> Iterator[int]:
        return self._outer(self._own_epochs(first))

    def _steps(self) -> Iterator[int]:
        return self._outer(self._own_steps())

    def _note_loop(self) -> None:
        """The caller of `epochs` or `steps` has the loop's variables, even if it is a generator."""
        caller = consumer(inspect.currentframe(), skips_generators=False)
        if caller is not consumer(caller):
            self._variables.generator = caller

    def _outer(self, numbers: Iterator[int]) -> Iterator[int]:
        creator = consumer(inspect.currentframe())
        return self._guarded(numbers, (creator.f_code.co_filename, creator.f_lineno))

    def _guarded(self, numbers: Iterator[int], created_at: tuple[str, int]) -> Iterator[int]:
        self._variables.frame = consumer(inspect.currentframe())
        self._held.watch(self._variables.frame, created_at)
        statement = ForStatement(inspect.currentframe())
        try:
            self._selector.passed = self._records.begin()
            # A checkpoint of the last step may belong to a job that has work left.
            if self._selector.passed == self.total_steps and self._await_work():
                self._selector.passed -= 1
            for number in numbers:
                self._has_batches = True
                yield number
                if not self._is_open:
                    raise UsageError("the script has left the job's loop, which cannot continue: use a single loop")
            self._end()
        except GeneratorExit:
            self._left(self._is_open and statement.was_left_on_purpose(inspect.currentframe()))
            raise
        except BaseException as error:
            self._abandon(error)
            raise

    def _left(self, on_purpose: bool) -> None:
        if on_purpose:
            with fatal_errors():
                self._stop()
        elif not sys.is_finalizing():
            self._abandon(RuntimeError("an exception has ended the training loop"))

    def _own_epochs(self, first: int) -> Iterator[int]:
        plan = self._plan
        selector = self._selector
        if self._data.is_stream:
            raise UsageError("a job cannot tell the epochs of a stream in advance: iterate over job.steps()")
        self._schedules.take_calls_of_epoch()  # Every worker has made the calls before the loop.
        for epoch in range(selector.passed // plan.epoch_steps, plan.epochs.stop):
            self._epoch = range(epoch * plan.epoch_steps, min((epoch + 1) * plan.epoch_steps, plan.steps))
            self._await_work()
            if selector.passed >= selector.end:
                return
            if selector.skips_epoch(epoch, self._epoch.stop):
                continue
            self._move_to(f"the start of epoch {epoch}", selector.passed)
            self._worker.note_checkpoint(self._epoch.stop)
            self._monitor.weights.note(thoroughly=True)
            yield first + epoch
            self._pause.close()
            if selector.passed < min(self._epoch.stop, selector.end):
                self._check_own_counter()
                raise UsageError(
                    f"the script has left epoch {first + epoch} at step {self.step:,}, before its end, and continues "
                    "with the next. A job cannot follow that: shorten the loader, or break out of both loops"
                )
            self._check_between_epochs()
            selector.record_epoch(epoch)

    def _check_between_epochs(self) -> None:
        if not self._worker.finished:
            self._monitor.weights.check_between_epochs(self.step)
            self._monitor.optimizers.check_parameters()

    def _own_steps(self) -> Iterator[int]:
        self._schedules.find(self._variables.find(), self._selector.passed)
        self._selector.go_by_steps()
        while (chosen := self._next_step(self.total_steps, needed=False)) is not None:
            for step in self._with_probes(chosen, self._plan.accumulation):
                self._begin_step(step, self._plan.accumulation, 0)
                yield step.number
                self._end_step(step)

    def _move_to(self, point: str, step: int) -> None:
        self.step = step
        self._decisions.move_to(point)
        if step < self.total_steps:
            self._schedules.catch_up(step)
        self._records.settle()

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
        return ((index, plan.data() if plan.draws and draws else batch) for index, batch in self._step_batches())

    def _step_batches(self) -> Iterator[tuple[int, Any]]:
        self._held.pause()
        try:
            yield from self._monitor.batches()
        finally:
            self._held.resume()

    def _epoch_batches(self, epoch: range) -> Iterator[tuple[int, Any]]:
        worker = self._worker
        accumulation = self._plan.accumulation
        needed = True
        self._begin_epoch()
        while (chosen := self._next_step(epoch.stop, needed=needed)) is not None:
            place = worker.place(chosen.number)
            needed = False
            if chosen.micro_batches > place.size:  # They do not fit into the epoch's last step, which is short.
                chosen.advances, place = False, worker.place(chosen.number - 1)
            for step in self._with_probes(chosen, place.size):
                self._begin_step(step, place.size, place.index * accumulation, ends_epoch=place.is_last)
                try:
                    yield from self._step_batches()
                finally:  # After `break`, the script's end of the epoch follows at once.
                    self._monitor.close()
                self._end_step(step)
        self._records.end_steps(self.step)
        self._move_to(f"the end of epoch {epoch.start // self._plan.epoch_steps}", self._selector.passed)
        self._schedules.end_epoch()
        self._await_merges()
        self._monitor.weights.note(thoroughly=True)
        self._pause.enter_context(worker.paused())
        worker.suspect_shared_folder()

    def _begin_epoch(self) -> None:
        """Take note of what the script has done since the epoch began."""
        plan = self._plan
        self._worker.begin_epoch()
        length = length_of(plan.data)
        if length != plan.epoch_batches:
            refuse(
                f"the loader had {plan.epoch_batches:,} batches when the job began, and has {length:,} now. A job's "
                "epochs have one length: keep it, or call share once for each length, as a stage of its own"
            )
        self._check_between_epochs()
        frame = consumer(inspect.currentframe())
        found = self._variables.find(frame)
        self._records.look(self.step, {path: value for path, value in found.items() if path[0] != "inner"})
        self._schedules.find(found, self._selector.passed)
        if self._may_zip and any("zip" in caller.f_code.co_names for caller in (frame, self._variables.frame)):
            others = partners(self._iterator())
        else:
            others = []
        self._may_zip = bool(others)
        for other in others:
            make_endless(other, found.values(), plan.epoch_batches)

    def _await_merges(self) -> None:
        """Let the script evaluate and save the global model, unless its epochs are too short for that wait."""
        began = time.monotonic()
        if self._worker.on_rank_0(lambda: began >= self._wait_at):
            self._worker.begin_evaluation(self.step, ranked=False)
            self._wait_at = began + (time.monotonic() - began) / WAITING_SHARE

    # --- a step -------------------------------------------------------------------------------------------

    def _await_work(self) -> int:
        """Return the number of micro-batches in this worker's next step, or 0 once it has the final model."""
        worker = self._worker
        count = worker.await_step(self._selector.passed)
        if worker.must_leave:
            self._leave()
        if not worker.finished:
            self._handover.skipped(self._seen, worker.step)
            self._seen = max(worker.step, self._selector.passed)
            if worker.complete:
                worker.finish()
                self._unify_averages()
        self._handover.serve(self._seen)
        return count

    def _unify_averages(self) -> None:
        self._records.end_steps(self.step)
        self._handover.serve(self._seen)
        self._handover.unify(moving=True)
        self._monitor.weights.note()

    def _with_probes(self, step: LoopStep, size: int) -> Iterator[LoopStep]:
        yield from self._monitor.probes(step, size)
        yield step
        if self._settings.wants_probe and step.number < self.total_steps - 1 and not self._worker.finished:
            yield replace(step, advances=False, is_rehearsal=True, micro_batches=min(2, size), repeats=True)

    def _next_step(self, stop: int, *, needed: bool) -> LoopStep | None:
        if self._selector.passed >= stop:
            return None
        return self._selector.next_step(self._await_work(), stop, needed=needed)

    def _begin_step(self, step: LoopStep, size: int, index: int, *, ends_epoch: bool = False) -> None:
        self._move_to(f"step {self._worker.point(step.number)}", step.number)
        self._passes += 1
        worker = self._worker
        self._records.begin_step(step)
        if step.is_marked and (every := self._plan.every):
            # The run must know a checkpoint even if this worker dies right after saving it.
            for saved in (step.number, step.number + 1, (step.number // every + 1) * every):
                worker.note_checkpoint(saved)
            worker.suspect_shared_folder()
        # A rehearsal needs a step's first index too, at which a script may set its rate.
        count = step.micro_batches if step.is_probe else min(2, size)
        if step.is_rehearsal:
            batches = [worker.sample() for _ in range(count)]
        else:
            batches = worker.take()
        self._averages.begin(step)
        self._monitor.begin(step, self._data.finish(batches), range(index, index + size), ends_epoch=ends_epoch)

    def _is_in_skippable_step(self) -> bool:
        step = self._schedules.step
        return step is not None and not step.is_marked and 0 < step.number < self.total_steps - 1

    def _stepped(self, step: LoopStep) -> None:
        """Runs at the end of the script's `optimizer.step()`, after which its last step may save the model."""
        if step.number == self.total_steps - 1 and not step.is_rehearsal:
            self._monitor.count()
            if not self._await_work():
                step.advances = True
                self._monitor.freeze()
            self._monitor.weights.note()
        self._held.resume()
        self._selector.pass_step(step)
        self.step = self._selector.passed

    def _end_step(self, step: LoopStep) -> None:
        self._monitor.end()
        if not step.is_probe:
            self._carried.end_step()
        self._averages.end(step)
        self._selector.pass_step(step)
        self.step = self._selector.passed
        self._selector.record_step(step)
        if self._passes.bit_count() == 1 or self._passes % LOOK_EVERY == 0:
            self._records.end_steps(self.step)
        self._monitor.count()

    # --- the end ------------------------------------------------------------------------------------------

    def _check_own_counter(self) -> None:
        total = self.total_steps
        if total > self._selector.passed + 1 and (
            self._plan.start + self._passes == total or self._records.has_counted_to(total)
        ):
            raise UsageError(
                f"the script has left its loop after {self.total_steps:,} steps of its own, but the job is at step "
                f"{self.step:,}: replace the script's step counter by job.step"
            )

    def _stop(self) -> None:
        """Stop the job for all workers, after `break`."""
        worker = self._worker
        self._pause.close()
        self._monitor.close()
        self._records.look(self.step)
        if not worker.finished:
            if worker.is_signalled:
                self._leave()
            try:
                self._check_own_counter()
            except UsageError as error:
                self._abandon(error)
                raise
            self._stop_the_job()
        self._end()

    def _stop_the_job(self) -> None:
        worker = self._worker
        model = self._plan.model
        # Early stopping often loads the best weights before it breaks.
        has_loaded = worker.on_rank_0(self._monitor.weights.differ)
        if has_loaded:
            restore = preserved([*model.parameters(), *model.buffers()])
        else:
            restore = None
        self._monitor.count()
        worker.stop(self.step, "the script has left its loop")
        if worker.finished:
            self._unify_averages()
        if restore is not None:
            restore()
            show("this worker keeps the weights that its script loaded before `break`; the others have the run's")

    def _end(self) -> None:
        worker = self._worker
        if not worker.finished or self._session.notice.reason is not None:  # A signal must still end the script.
            self._leave()
        self._handover.unify(moving=False, has_loaded=self._monitor.weights.differ())
        self._records.agree_on_state()
        self._records.files.announce()
        self._decisions.move_to("the end")
        if not (launched() or LaunchOptions("")).own_folder:
            self._writes_last = self.is_writer
        self.step = worker.step
        worker.announce_end(self.step)
        self._release()
        self._session.close(self._session.stopped or "done")

    def _leave(self) -> NoReturn:
        self._records.end_steps(self.step)
        self._handover.leave(self._seen)
        self._release()
        self._worker.leave()

    def _abandon(self, error: BaseException) -> None:
        """Leave without a last contribution, since a step may be half done."""
        if self._is_open:
            self._release()
            show("this worker leaves the job after an error, and its model does not have the final weights")
            self._session.__exit__(type(error), error, None)

    def _release(self) -> None:
        self._is_open = False
        self._has_batches = False
        _in_notebook.discard(self)
        self._pause.close()
        self._stack.close()
