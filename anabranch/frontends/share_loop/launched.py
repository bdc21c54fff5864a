"""The loop of a launched script: joins the run, hands out this worker's batches, and leaves with the final model."""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any, NoReturn, cast

from anabranch.engines.history import own_folder
from anabranch.engines.refusal import refuse
from anabranch.engines.selection import join_job
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import accelerate_steps, check_accelerate
from anabranch.frontends.share_loop.data import LoopData
from anabranch.frontends.share_loop.decisions import SharedDecisions
from anabranch.frontends.share_loop.exits import ForStatement, consumer, fatal_errors
from anabranch.frontends.share_loop.guards.own_counts import OwnCounts
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.guards.zipped import make_endless, partners
from anabranch.frontends.share_loop.held_iterator import HeldIterator
from anabranch.frontends.share_loop.interface import Loop
from anabranch.frontends.share_loop.lockstep import LoopReplica, new_worker
from anabranch.frontends.share_loop.samples import preserved
from anabranch.frontends.share_loop.schedules import Schedules
from anabranch.frontends.share_loop.share_setup import ShareSetup, length_of, script_of
from anabranch.frontends.share_loop.state.averages import WeightAverages
from anabranch.frontends.share_loop.state.files import SavedFiles
from anabranch.frontends.share_loop.state.inventory import TensorInventory
from anabranch.frontends.share_loop.state.records import StepRecords, plain_state
from anabranch.frontends.share_loop.state.variables import LoopVariables
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.frontends.share_loop.step_monitor import StepMonitor
from anabranch.frontends.share_loop.step_selector import StepSelector
from anabranch.hook import earlier_files
from anabranch.hook.options import connected, launched, writes_for_its_machine
from anabranch.identity.disclosure.keys import script_key
from anabranch.identity.disclosure.references import References
from anabranch.identity.script import Script
from anabranch.workers.common.notes import show
from anabranch.workers.session.generators import training_draws

INVENTORY_INTERVAL = 256  # steps between two looks at the tensors beside the model, after more frequent ones at first
WAITING_SHARE = 0.1  # of its time that a worker may spend waiting for merges at the ends of epochs
LEFT_THE_LOOP = "the script has left its loop"

_open_notebook_loops: set[LaunchedLoop] = set()  # the loops that are open


def abandon_open_loops() -> None:
    """A script's exit ends its loop, but a cell's failure may not."""
    for loop in list(_open_notebook_loops):
        loop._abandon(RuntimeError("the notebook has connected anew"))


class LaunchedLoop(Loop):
    """The training loop that `anabranch.share` returns in a run. The constructor joins the job.

    The script's outer `for` statement drives `_own_epochs` or `_own_steps`, and its inner one `_epoch_batches` or
    `_step_batches`. Every step then has these stages:

    1. `_next_step` waits for work, and the `StepSelector` decides which of the job's steps the script passes.
    2. `_begin_step` moves the schedulers and the script's variables to that step, and takes its micro-batches.
    3. The script's own code runs, under the `StepMonitor`. Its `optimizer.step()` ends in `_after_optimizer_step`.
    4. `_end_step` records what the script has changed, and reports the step to the run.

    In lockstep, a `LoopReplica` chooses the micro-batches instead, and the sum arrives within the script's own code.

    The loop ends in one of four ways: `_end` with the final model, `_stop` after a `break`, `_leave` after a signal
    or when the run has stopped, and `_abandon` after an exception.
    """

    def __init__(self, setup: ShareSetup, options: dict[str, Any], *, divisible: bool) -> None:
        super().__init__(setup)
        check_accelerate(setup.optimizers, setup.accumulation)
        self._variables = LoopVariables(setup, consumer(inspect.currentframe()))
        self._own_counts = OwnCounts(self._variables)
        self._data = LoopData(setup)
        self._inventory = TensorInventory(setup, self._variables)
        plain_state(setup, self._inventory.holders())  # A `state` that cannot be sent fails before the worker joins.
        self._stack = ExitStack()
        self._pause = ExitStack()
        self._held_iterator = HeldIterator(self._on_loop_left, self._stack)
        self._epoch: range | None = None  # the steps of the current epoch, in a loop by epochs
        self._last_seen_step = setup.start  # the job's step at this worker's last turn
        self._may_zip = True  # until an epoch has shown that the script does not
        self._is_open = True
        self._next_wait_at = 0.0  # from which the end of an epoch may wait for merges again
        self._passes = 0  # through the body of a step
        self._is_final_writer = False  # the value of `is_writer` after the loop
        script = script_of(setup, self._data.loader, divisible=divisible)
        self._note_how_to_restart()
        session = join_job(None, setup.model, setup.optimizers, script, step=setup.start, **options)
        self._session = session
        if connected:
            _open_notebook_loops.add(self)
        try:
            self._enter(script)
        except BaseException as error:
            self._abandon(error)
            raise
        if session.stopped:
            show(f"not training: {session.stopped}")
        else:
            show(f"joined the run as {session.name}")
        if self._worker.must_leave:
            self._leave()

    def _enter(self, script: Script) -> None:
        """Join the job, and build the parts that follow the loop."""
        setup = self._setup
        session = self._session
        stack = self._stack
        stack.callback(self._variables.release)
        stack.enter_context(session.notice.heeded())
        stack.enter_context(session.notice.watching())
        worker = new_worker(session, script, stack)
        self._worker = worker
        worker.outlive_host(stack)
        stack.enter_context(training_draws(session.data_seed, own_data=script.own_data))
        self._data.begin()
        inventory = self._inventory
        self._decisions = SharedDecisions(worker)
        inventory.copies.synchronized = worker.synchronized_names()
        inventory.joined()
        settings = SettingsGuard(setup, worker)
        self._settings = settings
        schedules = Schedules(setup, worker, self._decisions, settings, stack)
        self._schedules = schedules
        variables = self._variables
        references = References(script_key(), lambda: variables.names.literals, variables.dictionary_keys)
        files = SavedFiles(worker, references, lambda: self.step, self._is_in_skippable_step, stack)
        self._records = StepRecords(setup, worker, schedules, settings, variables, inventory, references, files)
        self._handover = self._records.handover
        self._averages = WeightAverages(worker, inventory, references, self._handover.gap)
        self._selector = StepSelector(setup, worker, schedules, settings, self._records)
        self._replica = LoopReplica(setup, worker, settings, stack) if worker.is_lockstep else None
        self._monitor = StepMonitor(
            setup, session, worker, schedules, settings, inventory, self._replica, self._after_optimizer_step, stack
        )

    def _note_how_to_restart(self) -> None:
        """Only the script's own checkpoint may have its averages and kept weights, which the host lacks."""
        if own_folder():
            earlier_files.note_needs(own_folder(), needs_own_files=bool(self._inventory.entries))

    @property
    def _lockstep(self) -> LoopReplica | None:
        """The replica, unless the job has local steps. It may change to those whenever this worker awaits work."""
        return self._replica if self._worker.is_lockstep else None

    def _report(self, loss: Any, score: Any) -> None:
        if not self._is_open:
            raise UsageError("the job's loop is over: call job.report inside it, such as at the end of each epoch")
        if self._records.files.is_late:
            return
        if self._lockstep is not None:
            self._lockstep.report(self.step, loss, score, is_in_step=self._schedules.step is not None)
        else:
            # A global update must not arrive now, since the script may have swapped its average in.
            self._worker.evaluation.begin(self.step, waits=False)
            self._worker.evaluation.report(self.step, loss, score)

    def agree[T](self, value: T) -> T:
        if self._is_open:
            return cast("T", self._decisions.agree("agree", value))
        return value

    @property
    def is_writer(self) -> bool:
        launch = launched()
        if launch is not None and launch.own_folder:
            return writes_for_its_machine(launch)
        if not self._is_open:
            return self._is_final_writer
        is_writer = self._decisions.is_writer(self._session.name)
        if self._worker.tracked is not None:
            self._worker.tracked.scripts_choice = is_writer
        return is_writer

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
        """Yield the numbers of the outer loop, and end this worker's part as the script ends the loop."""
        self._variables.frame = consumer(inspect.currentframe())
        self._held_iterator.watch(self._variables.frame, created_at)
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
            self._await_end_of_lockstep()  # A `break` may have ended the last step.
            self._end()
        except GeneratorExit:
            self._on_loop_left(self._is_open and statement.was_left_on_purpose(inspect.currentframe()))
            raise
        except BaseException as error:
            self._abandon(error)
            raise

    def _on_loop_left(self, on_purpose: bool) -> None:
        if on_purpose:
            with fatal_errors():
                self._stop()
        elif not sys.is_finalizing():
            self._abandon(RuntimeError("an exception has ended the training loop"))

    def _own_epochs(self, first: int) -> Iterator[int]:
        """Yield the numbers of the epochs that this worker passes through, and record each at its end."""
        setup = self._setup
        selector = self._selector
        if self._data.is_stream:
            raise UsageError("a job cannot tell the epochs of a stream in advance: iterate over job.steps()")
        self._schedules.take_calls_of_epoch()  # Every worker has made the calls before the loop.
        for epoch in range(selector.passed // setup.epoch_steps, setup.epochs.stop):
            self._epoch = range(epoch * setup.epoch_steps, min((epoch + 1) * setup.epoch_steps, setup.steps))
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
            self._note_how_to_restart()

    def _check_between_epochs(self) -> None:
        if not self._worker.finished:
            self._monitor.weights.check_between_epochs(self.step)
            self._monitor.optimizers.parameters.check()

    def _own_steps(self) -> Iterator[int]:
        self._schedules.find(self._variables.find(), self._selector.passed)
        self._selector.go_by_steps()
        while (chosen := self._next_step(self.total_steps, needed=False)) is not None:
            for step in self._with_probes(chosen, self._setup.accumulation):
                self._begin_step(step, self._setup.accumulation, 0)
                yield step.number
                self._end_step(step)

    def _move_to(self, point: str, step: int) -> None:
        """Bring the counter, the schedulers and the received tensors to this point of the loop."""
        self.step = step
        self._decisions.move_to(point)
        if step < self.total_steps:
            self._schedules.catch_up(step)
        self._records.before_script_continues()

    # --- the inner loop -----------------------------------------------------------------------------------

    def _batches(self, *, numbered: bool, draws: bool) -> Iterator[tuple[int, Any]]:
        setup = self._setup
        if setup.accumulation > 1 and not numbered and accelerate_steps(setup.optimizers) == 1:
            raise UsageError(
                f"accumulation = {setup.accumulation}: a worker may get fewer micro-batches per step, so take their "
                "indices from job.batches(numbered=True), and make the optimizer step by that index"
            )
        if self._epoch is not None:
            return self._epoch_batches(self._epoch)
        if setup.draws and draws:
            return ((index, setup.data()) for index, _ in self._step_batches())
        return self._step_batches()

    def _step_batches(self) -> Iterator[tuple[int, Any]]:
        self._held_iterator.pause()
        try:
            yield from self._monitor.batches()
        finally:
            self._held_iterator.resume()

    def _epoch_batches(self, epoch: range) -> Iterator[tuple[int, Any]]:
        """Yield this worker's micro-batches within an epoch's steps, and then wait for the merged model."""
        worker = self._worker
        accumulation = self._setup.accumulation
        needed = True
        self._begin_epoch()
        while (chosen := self._next_step(epoch.stop, needed=needed)) is not None:
            position = worker.epoch_position(chosen.number)
            needed = False
            if chosen.micro_batches > position.micro_batches:  # The epoch's last step is too short for them.
                chosen.advances = False
                position = worker.epoch_position(chosen.number - 1)
            for step in self._with_probes(chosen, position.micro_batches):
                self._begin_step(
                    step, position.micro_batches, position.index * accumulation, ends_epoch=position.is_last
                )
                try:
                    yield from self._step_batches()
                finally:  # After `break`, the script's end of the epoch follows at once.
                    self._monitor.close()
                self._end_step(step)
        if not worker.complete:  # A stateful dataset is read to its end before the script can rewind it.
            worker.epoch_position(epoch.stop - 1)
        self._records.note_changes_of_steps(self.step)
        self._move_to(f"the end of epoch {epoch.start // self._setup.epoch_steps}", self._selector.passed)
        self._schedules.end_epoch()
        self._await_merges()
        self._monitor.weights.note(thoroughly=True)
        self._pause.enter_context(worker.paused())
        worker.suspect_shared_folder()

    def _begin_epoch(self) -> None:
        """Take note of what the script has done since the epoch began."""
        setup = self._setup
        self._worker.begin_epoch()
        if self._lockstep is not None:
            self._worker.reload_pieces()
        length = length_of(setup.data)
        if length != setup.epoch_batches:
            refuse(
                f"the loader had {setup.epoch_batches:,} batches when the job began, and has {length:,} now. A job's "
                "epochs have one length: keep it, or call share once for each length, as a stage of its own"
            )
        self._check_between_epochs()
        frame = consumer(inspect.currentframe())
        found = self._variables.find(frame)
        self._records.note_changes(self.step, {path: value for path, value in found.items() if path[0] != "inner"})
        self._schedules.find(found, self._selector.passed)
        if self._may_zip and any("zip" in caller.f_code.co_names for caller in (frame, self._variables.frame)):
            others = partners(self._iterator())
        else:
            others = []
        self._may_zip = bool(others)
        for other in others:
            make_endless(other, found.values(), setup.epoch_batches)

    def _await_merges(self) -> None:
        """Let the script evaluate and save the global model, unless its epochs are too short for that wait."""
        began = time.monotonic()
        if self._lockstep is not None:
            self._lockstep.end_epoch(self.step)
        elif self._worker.on_rank_0(lambda: began >= self._next_wait_at):
            self._worker.evaluation.begin(self.step, ranked=False)
            self._next_wait_at = began + (time.monotonic() - began) / WAITING_SHARE

    # --- a step -------------------------------------------------------------------------------------------

    def _await_work(self) -> int:
        """Return the number of micro-batches in this worker's next step.

        It is 0 once the worker has the final model, and in lockstep also while it is behind the run's snapshot.
        """
        worker = self._worker
        passed = self._selector.passed
        if self._lockstep is not None and passed < self.total_steps:
            self._schedules.catch_up(passed)  # A snapshot has the rates of this step.
            self._lockstep.await_step()
        count = worker.await_step(passed)
        if worker.must_leave:
            self._leave()
        if not worker.finished:
            self._handover.skipped(self._last_seen_step, worker.step)
            self._last_seen_step = max(worker.step, self._selector.passed)
            if worker.complete:
                worker.finish()
                self._unify_averages()
        self._handover.serve(self._last_seen_step)
        return count

    def _await_end_of_lockstep(self) -> None:
        """A replica's last step has given it the final weights, so its script may finish that step first."""
        if self._lockstep is not None and self._selector.passed == self.total_steps and not self._worker.finished:
            self._await_work()

    def _unify_averages(self) -> None:
        self._records.note_changes_of_steps(self.step)
        self._handover.serve(self._last_seen_step)
        self._handover.unify(moving=True)
        self._monitor.weights.note()

    def _with_probes(self, step: LoopStep, size: int) -> Iterator[LoopStep]:
        """Yield the step, with the rehearsals before and after it that examine the script."""
        yield from self._monitor.probes(step, size)
        yield step
        may_repeat = step.number < self.total_steps - 1 and not self._worker.finished
        while may_repeat and (self._settings.wants_probe or self._own_counts.wants_probe):
            yield replace(step, advances=False, is_rehearsal=True, micro_batches=min(2, size), repeats=True)

    def _next_step(self, stop: int, *, needed: bool) -> LoopStep | None:
        while self._selector.passed < stop:
            micro_batches = self._await_work()
            if not self._selector.skip_to_snapshot(stop, needed=needed):
                return self._selector.next_step(micro_batches, stop, needed=needed)
        return None

    def _begin_step(self, step: LoopStep, size: int, index: int, *, ends_epoch: bool = False) -> None:
        """Choose the batches of a step that has `size` micro-batches alone, the first of them at `index`."""
        self._move_to(f"step {self._worker.to_job_step(step.number)}", step.number)
        self._passes += 1
        worker = self._worker
        self._records.begin_step(step)
        every = self._setup.every
        if step.is_marked and every:
            # The run must know a checkpoint even if this worker dies right after saving it.
            next_multiple = (step.number // every + 1) * every
            for saved in (step.number, step.number + 1, next_multiple):
                worker.note_checkpoint(saved)
            worker.mark_step()
            worker.suspect_shared_folder()
        if step.is_probe:
            batches = [worker.sample_batch() for _ in range(step.micro_batches)]
        elif step.is_rehearsal:  # It needs a step's first index too, at which a script may set its rate.
            batches = [worker.sample_batch() for _ in range(min(2, size))]
        elif step.is_summed:
            batches = self._monitor.take_pieces(step, size)
        else:
            batches = worker.take()
        self._averages.begin(step)
        self._monitor.begin(step, self._data.finish(batches), range(index, index + size), ends_epoch=ends_epoch)

    def _is_in_skippable_step(self) -> bool:
        step = self._schedules.step
        return step is not None and not step.is_marked and 0 < step.number < self.total_steps - 1

    def _after_optimizer_step(self, step: LoopStep) -> None:
        """Runs at the end of the script's `optimizer.step()`, after which its last step may save the model."""
        if step.number == self.total_steps - 1 and not (step.is_rehearsal or step.is_summed):
            self._monitor.count()
            if not self._await_work():
                step.advances = True
                self._monitor.freeze()
            self._monitor.weights.note()
        self._held_iterator.resume()
        self._selector.pass_step(step)
        self.step = self._selector.passed

    def _end_step(self, step: LoopStep) -> None:
        self._monitor.end()
        self._averages.end(step)
        self._selector.pass_step(step)
        self.step = self._selector.passed
        self._selector.record_step(step)
        if self._passes.bit_count() == 1 or self._passes % INVENTORY_INTERVAL == 0:
            self._records.note_changes_of_steps(self.step)
            self._note_how_to_restart()
        self._check_own_counts(step)
        self._monitor.count()
        if self._lockstep is not None and not step.is_probe:
            self._await_end_of_lockstep()
            self._lockstep.end_step(step)

    def _check_own_counts(self, step: LoopStep) -> None:
        """In lockstep without an accumulation, a replica makes the same passes as the script alone."""
        counts = self._own_counts
        if step.repeats:
            counts.after_repeat()
        elif not (step.is_rehearsal or self._worker.script.own_data):
            counts.after_step(may_repeat=not step.is_marked)
        if counts.found and (self._lockstep is None or self._setup.accumulation > 1):
            self._worker.note_counter(counts.found)
            counts.found = ""

    # --- the end ------------------------------------------------------------------------------------------

    def _check_own_counter(self) -> None:
        """Refuse a script that leaves its loop because it has counted its own steps up to the job's length."""
        total = self.total_steps
        if total <= self._selector.passed + 1:
            return
        if self._setup.start + self._passes == total or self._records.has_counted_to(total):
            raise UsageError(
                f"the script has left its loop after {self.total_steps:,} steps of its own, but the job is at step "
                f"{self.step:,}: replace the script's step counter by job.step"
            )

    def _stop(self) -> None:
        """Stop the job for all workers, after `break`."""
        worker = self._worker
        self._pause.close()
        self._monitor.close()
        self._records.note_changes(self.step)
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
        """Stop the job for all workers after the script's `break`, and keep any weights that it has loaded."""
        worker = self._worker
        model = self._setup.model
        # Early stopping often loads the best weights before it breaks.
        has_loaded = worker.on_rank_0(self._monitor.weights.differ)
        restore = None
        if has_loaded:
            restore = preserved([*model.parameters(), *model.buffers()])
        self._monitor.count()
        if self._lockstep is not None:
            self._lockstep.stop(self.step, LEFT_THE_LOOP)
        else:
            worker.stop(self.step, LEFT_THE_LOOP)
        if worker.finished:
            self._unify_averages()
        if restore is not None:
            restore()
            show("this worker keeps the weights that its script loaded before `break`; the others have the run's")

    def _end(self) -> None:
        """Give this worker the job's final state and close its session, or leave if the job is unfinished."""
        worker = self._worker
        if not worker.finished or self._session.notice.reason is not None:  # A signal must still end the script.
            self._leave()
        self._handover.unify(moving=False, has_loaded=self._monitor.weights.differ())
        self._records.agree_on_state()
        self._records.files.announce()
        self._decisions.move_to("the end")
        launch = launched()
        if launch is None or not launch.own_folder:
            self._is_final_writer = self.is_writer
        self.step = worker.step
        worker.announce_end(self.step)
        self._release()
        self._session.close(self._session.stopped or "done")

    def _leave(self) -> NoReturn:
        self._records.note_changes_of_steps(self.step)
        self._handover.leave(self._last_seen_step)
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
        _open_notebook_loops.discard(self)
        self._pause.close()
        self._stack.close()
