"""`LoopWorker`, one process's part in the job of an unchanged loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch

from anabranch.errors import AnabranchError
from anabranch.frontends.unchanged_loop.advice import Advice, warn_of_a_shared_folder
from anabranch.frontends.unchanged_loop.evidence.examination import Examination
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.optimizer_checks import OptimizerChecks
from anabranch.frontends.unchanged_loop.guards import Guards
from anabranch.frontends.unchanged_loop.membership import ending
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.arrivals import Arrivals
from anabranch.frontends.unchanged_loop.membership.catching_up import CatchUp
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.moving import HostMove
from anabranch.frontends.unchanged_loop.membership.pacing import Pacing
from anabranch.frontends.unchanged_loop.membership.pauses import Pauses, writing_weights
from anabranch.frontends.unchanged_loop.membership.rehearsal import Rehearsal
from anabranch.frontends.unchanged_loop.membership.sync_triggers import (
    EVALUATING,
    OUTSIDE_STEPS,
    EvaluationPass,
    SyncPredictor,
    TriggerFilter,
)
from anabranch.frontends.unchanged_loop.membership.time_account import TimeAccount
from anabranch.frontends.unchanged_loop.past.copies import find_copies
from anabranch.frontends.unchanged_loop.past.job_past import JobPast
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass, script_thread
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.patches.triggers import SyncTrigger, watch_triggers
from anabranch.frontends.unchanged_loop.repetition.replay import Replay
from anabranch.frontends.unchanged_loop.slicing.choice import SliceChoice
from anabranch.frontends.unchanged_loop.slicing.saves import SaveHistory
from anabranch.frontends.unchanged_loop.slicing.slice_check import SliceCheck, SliceObstacle
from anabranch.frontends.unchanged_loop.states import LoopEvent, StepState, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.decisions import share_plateau_metrics
from anabranch.frontends.unchanged_loop.stepping.gradient_hooks import GradientHooks
from anabranch.frontends.unchanged_loop.stepping.passes import BackwardPasses
from anabranch.frontends.unchanged_loop.stepping.steps import ScaledSteps
from anabranch.frontends.unchanged_loop.tracking.batches import BatchTracker
from anabranch.frontends.unchanged_loop.tracking.modes import ScriptMode
from anabranch.frontends.unchanged_loop.tracking.registry import Trained, parameters_of
from anabranch.frontends.unchanged_loop.turns.draws import RandomStates
from anabranch.frontends.unchanged_loop.turns.running_statistics import RunningStatistics
from anabranch.frontends.unchanged_loop.turns.turn_taking import TurnTaking
from anabranch.job.optimizer.rate_checks import LeadRateComparison
from anabranch.launch.hook.options import launched, note_lead
from anabranch.workers.model.comparison import allowed

MAX_HELD_STEPS = 16  # Updates are exchanged after so many steps, even if the script may still hold a graph.


class LoopSetup(NamedTuple):
    """What is known about a loop at its first step.

    Attributes:
        loss: "mean" or "sum" if its batches may be sliced, and otherwise "".
        is_known_tool: Whether that comes from `tools.py`, and not from the user.
        accumulated_passes: The independent backward passes of that step, or 0.
        is_first_job: Whether the script has had no other.
        modules: Returns all modules of the script.
    """

    trained: Trained
    batches: BatchTracker
    catch_up: CatchUp
    loss: str
    is_known_tool: bool
    accumulated_passes: int
    is_first_job: bool
    modules: Callable[[], list[torch.nn.Module]]


class LoopWorker:
    """Trains this worker's share of an unchanged loop. `hooks.py` reports the script's actions in this order:

    1. `before_batch`, `deliver` and `after_batch`, when the script takes a batch from a loader. `choose` has seen its
       indices then or earlier.
    2. `before_backward`, `complete_backward` and `after_backward`, once or several times.
    3. `before_step` and `after_step`, for each optimizer. The step then ends, and updates are exchanged. A script
       with several steps per batch, such as a GAN, may still hold a graph, so that waits for its next batch.

    `on_trigger` interrupts the steps for an evaluation or a save. `finish` or `abandon` ends this worker's part.

    Attributes:
        thread: The thread that trains. Others may call only `choose`.
        steps: The number of steps so far. Several on one batch count as one.
        must_restart: Whether the script has loaded other weights, from which only a new job can continue.
    """

    def __init__(self, admitted: Admitted, loop: LoopSetup, post_hook: Callable[..., None]) -> None:
        """`post_hook` is added to the optimizers, after those that scale their steps."""
        self.thread = script_thread()
        self.steps = 0
        self.must_restart = False
        self._admitted = admitted
        self._link = admitted.link
        self._batches = loop.batches
        self._catch_up = loop.catch_up
        self._catch_up.begin_job()
        self._stack = ExitStack()
        self._position = loop.batches.position - len(loop.batches.step_batches)  # at the end of the last step
        source = loop.batches.source
        epoch_batches = source.expected_batches if source else 0
        self._account = TimeAccount(self._position, admitted.link.clock, epoch_batches=epoch_batches)
        self._evidence = Evidence()
        self._has_paused = False  # since the last step
        self._is_lead = False
        self._has_several_steps_per_batch = len(loop.trained.optimizers) > 1
        self._held_steps = 0  # These have ended without an exchange of updates.
        self.mode = ScriptMode(loop.trained.roots, loop.batches)
        self._attach_to_steps(loop, post_hook)
        self._attach_to_pauses(loop)
        self._prepare_slices(loop)
        self.ending = ending.JobEnding(
            admitted, self._catch_up, self._pauses, self._course, self._follow_host_at_end, self._stack
        )
        self._host_move = HostMove(admitted, self._stack)
        self._advice = Advice(admitted.limits)
        self._advice.announce(admitted.session.name, loop.loss)
        warn_of_a_shared_folder(self._stack)
        note_lead(is_lead=False)

    def _attach_to_steps(self, loop: LoopSetup, post_hook: Callable[..., None]) -> None:
        admitted = self._admitted
        trained = loop.trained
        stack = self._stack
        store = admitted.controls.store
        assert store is not None
        self._store = store
        self.optimizers = ScaledSteps(
            trained.optimizers, admitted.responses, store.parameters, stack, scales_clipping=admitted.scales_clipping
        )
        for optimizer in trained.optimizers:
            stack.enter_context(optimizer.register_step_post_hook(post_hook))
        self._pacing = Pacing(
            admitted.link, admitted.limits, self.optimizers, loop.catch_up, self._account, store.accelerators
        )
        self.draws = RandomStates(admitted.seed, admitted.session.data_seed, stack, store.accelerators)
        on_inference = partial(self.on_trigger, SyncTrigger.INFERENCE)
        optimized = [one for optimizer in trained.optimizers for one in parameters_of(optimizer)]
        self._examination = Examination(self._evidence, optimized, admitted.limits.batch, stack)
        self.optimizer_checks = OptimizerChecks(self._evidence)
        self._gradient_hooks = GradientHooks(self._evidence, optimized)
        parts = set(map(id, trained.parts))
        self.replay = Replay(self.draws, self._examination, parts, self.mode.may_train_now, on_inference, stack)
        statistics = RunningStatistics(trained.model)
        stack.callback(statistics.restore)
        self._turns = TurnTaking(
            admitted.link,
            loop.batches,
            self.mode,
            self.replay,
            self._examination,
            statistics,
            accumulated_passes=loop.accumulated_passes,
        )
        self._passes = BackwardPasses(trained.optimizers, self.optimizers, self._examination, loop.loss)
        admitted.controls.weight_checks.accept_small_writes()
        options = launched()
        if options is not None and options.obstacle:
            self._evidence.refuse(Obstacle[options.obstacle])

    def _attach_to_pauses(self, loop: LoopSetup) -> None:
        admitted = self._admitted
        swaps_weights = any(callable(getattr(optimizer, "eval", None)) for optimizer in loop.trained.optimizers)
        self._pauses = Pauses(
            admitted.controls,
            admitted.link,
            self._account,
            self._follow_host,
            lambda: self.ending.leave_as_asked(),
            swaps_weights=swaps_weights,
        )
        self._rehearsal = Rehearsal(admitted, self._pauses)
        self._course = Course(admitted.link, admitted.facts, loop.batches, is_first_job=loop.is_first_job)
        copies = find_copies(loop.modules, loop.trained.holders, self._store.tensors)
        self._past = JobPast(
            admitted, copies, self._pauses, loop.catch_up, self._course, self._follow_host, self._stack
        )
        self._arrivals = Arrivals(admitted.link, loop.catch_up.expected_workers)
        self._trigger_filter = TriggerFilter()
        self._evaluation = EvaluationPass()
        self._sync_predictor = SyncPredictor(self._position)
        self._rate_check = LeadRateComparison(admitted.facts)
        watch_triggers(set(map(id, loop.trained.holders)), set(map(id, loop.trained.parts)), self, self._stack)
        share_plateau_metrics(
            admitted.facts, self.optimizers.knows, loop.catch_up, self.mode, self._evidence, self._stack
        )

    def _prepare_slices(self, loop: LoopSetup) -> None:
        admitted = self._admitted
        loss = loop.loss if admitted.limits.least < admitted.limits.batch else ""
        self._guards = Guards(admitted.facts, loop.batches, loss)
        check = SliceCheck(admitted.facts, loop.trained.model, loss, is_known_tool=loop.is_known_tool)
        self._slices = SliceChoice(admitted.limits, check, loop.batches, self._examination)
        self._saves = SaveHistory(self._position)
        self._watches_saves = bool(loss) and not loop.is_known_tool  # These tools choose by their validations.
        if loop.trained.has_plateau_scheduler and not loop.is_known_tool:
            check.refuse(SliceObstacle.PLATEAU_SCHEDULER)

    @property
    def is_open(self) -> bool:
        return self.ending.is_open

    # --- batches ------------------------------------------------------------------------------------------

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch) -> Any:
        """Return the indices to load, and note in `batch` what this worker does with it."""
        if not self.mode.is_training_batch(source):
            return indices
        status = self._link.status
        if not status.part or status.turns is not None:
            return self._turns.choose(source, indices, batch)
        return self._slices.choose(source, indices, batch, status)

    def before_batch(self, source: LoaderPass) -> None:
        self.optimizers.end_failed_step()
        if not self._batches.is_for_training(source) or not self.mode.may_train_now():
            self._evaluation.before_batch(source)
            self.on_trigger(SyncTrigger.OTHER_LOADER)
            return
        if self.mode.is_undecided(source):
            self._turns.before_batch()
            return
        self.mode.note_training()
        self._end_pending_step()
        self._turns.before_batch()
        if self._pauses.is_paused and not self._pauses.has_other_weights():
            self._resume()
        if self._held_steps and not (self._pauses.is_paused or self.must_restart or self.optimizers.is_stepping):
            self._exchange_updates()
            self._keep_pace()
            self._pacing.begin_step()
        self.draws.use_own()

    def deliver(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets for a batch."""
        self._link.set_loading(is_loading=False)
        if not self.mode.is_training_batch(source):
            return data
        return self._turns.deliver(source, batch, data)

    def after_batch(self, source: LoaderPass) -> None:
        if self.mode.is_training_batch(source):
            self._turns.after_batch(source)

    def after_pass(self, source: LoaderPass) -> None:
        self.after_batch(source)
        if self._batches.is_for_training(source) and not source.unused:
            self.draws.use_common()
            self.mode.is_after_pass = not self._has_paused

    def begin_pass(self, source: LoaderPass) -> None:
        self._link.set_loading(is_loading=source.processes > 0)
        self._guards.check_skipped_slices()
        if self._batches.is_for_training(source):
            self._examination.begin_pass()

    # --- backward passes ----------------------------------------------------------------------------------

    def end_failed_step(self) -> None:
        """Call this before a backward pass is counted. On other workers, that step was suppressed and has ended."""
        if self.optimizers.end_failed_step() and self.optimizers.is_complete:
            self._end_step(is_between_batches=False, holds_graph=True)

    def before_backward(self, backward: BackwardPass, loaded: list[TrackedBatch]) -> float:
        """Return the factor on the loss. `loaded` has the batches that it uses first."""
        if not self.replay.repeated_calls and self.mode.is_evaluation(loaded):
            return 1.0
        self.mode.note_training()
        self.draws.use_own()
        is_first = not self._turns.has_used_batch
        begins_step = not self._turns.step_batches
        batch = self._turns.before_backward(backward, loaded)
        if is_first:
            self.mode.note_first_backward()
        if batch.is_own:
            self._slices.check.before_backward(batch, backward, is_first=is_first)
        factor = self._passes.begin(backward, batch, is_first=is_first, begins_step=begins_step)
        self._act_on_harm()
        return factor

    def complete_backward(self, backward: BackwardPass) -> None:
        """This may run the script's hooks, whose steps must be reported as usual."""
        if self.replay.repeated_calls:
            self._gradient_hooks.call_bypassed(backward.roots)

    def after_backward(self, backward: BackwardPass) -> None:
        batch = self._turns.batch
        has_stepped = self._gradient_hooks.end_pass()
        if self.mode.is_evaluating or batch is None:
            return
        may_be_repeated = self._turns.needs_record or not self._examination.is_complete
        self._passes.end(backward, batch, may_be_repeated=may_be_repeated, has_stepped=has_stepped)
        self._turns.after_backward()
        if has_stepped:
            self.ending.interruptions.watch()
            self._end_complete_step()

    def _act_on_harm(self) -> None:
        harm = self._evidence.harm
        self._evidence.harm = None
        if harm is not None and not allowed(False) and self._course.ask_to_start_again(harm):
            self.ending.start_again_if_asked()
        elif harm is not None:
            self._guards.stop_if_harmed(harm)

    # --- steps --------------------------------------------------------------------------------------------

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare an optimizer's step. Check `must_restart` afterwards."""
        self.mode.note_training()
        if self.optimizers.has_stepped(optimizer):
            self._end_step(is_between_batches=False)
        if self._pauses.has_other_weights() or self.optimizers.trains_further_parameters(optimizer):
            self.must_restart = True
        if self.must_restart:
            return
        if self._pauses.is_paused:
            self._resume()
        batches = self._turns.batches_of_step()
        if self._gradient_hooks.are_running:
            self._gradient_hooks.note_step(optimizer)
        else:
            batches = self._passes.slower_optimizers.batches_of(optimizer, batches)
        self.optimizer_checks.before_step(optimizer)
        trained = next((batch for batch in reversed(batches) if batch.is_own), None)
        event = self._step_event(has_gradients=trained is not None)
        if event is not LoopEvent.SUPPRESS:
            self._passes.stand_ins.remove()
            if self.optimizers.state is StepState.SUPPRESSED:  # This optimizer has an earlier batch's gradient.
                self._end_step(is_between_batches=False)
        if event is LoopEvent.REHEARSE:
            with writing_weights(self._store.tensors):
                self._rehearsal.before_step()
        if trained is None or event is not LoopEvent.TRAIN:
            self.optimizers.leave_out(event)
            return
        if self.optimizers.state is StepState.EMPTY:
            self.optimizers.begin(trained)
        self.optimizers.set_stride(optimizer, trained.share, len(batches))

    def _step_event(self, *, has_gradients: bool) -> LoopEvent:
        status = self._link.status
        if self._rehearsal.has_own_copy:
            return LoopEvent.REHEARSE
        if not has_gradients or not self._link.has_weights:
            return LoopEvent.SUPPRESS
        if not status.part or self._past.is_retracing(self._batches.position):
            return LoopEvent.SUPPRESS if self._evidence.obstacle is None else LoopEvent.REHEARSE
        is_done_by_others = bool(status.others) and self._batches.position < status.position
        return LoopEvent.SUPPRESS if is_done_by_others else LoopEvent.TRAIN

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizers.strides.after_step(optimizer)
        self.optimizer_checks.after_step(optimizer)
        if not self._gradient_hooks.are_running:  # The rest of that pass needs the weights as they are.
            self._end_complete_step()

    def _end_complete_step(self) -> None:
        if self.optimizers.is_complete:
            self._end_step()

    def _end_pending_step(self) -> None:
        if self.optimizers.has_stepped() and not self.optimizers.is_stepping:
            self._end_step(is_between_batches=self._batches.has_loader)

    def _end_step(self, *, is_between_batches: bool = True, holds_graph: bool = False) -> None:
        has_new_batch = bool(self._batches.end_step()) or not self._batches.has_loader
        self._has_several_steps_per_batch |= not has_new_batch
        batches = self._turns.end_step()
        has_trained = self.optimizers.state is StepState.TRAINING
        self.optimizers.end(len(batches))
        self._link.set_loading(is_loading=False)  # Another thread may read the loader.
        self.steps += has_new_batch
        if self._admitted.controls.weight_checks.step_began_with_loaded_weights:
            self.must_restart = True
        if self.must_restart:
            return
        position = self._batches.position
        self._pacing.end_step(batches, position - self._position, has_trained=has_trained)
        self._saves.after_step(position, batches)
        self._position = position
        count = partial(self._count_step, [one for one in batches if one.is_own]) if has_trained else self._pass_step
        if holds_graph or self._may_hold_graph(is_between_batches=is_between_batches):
            self._held_steps += 1
            with self._admitted.controls.holding_weights():
                count()
            self._report()
        else:
            with writing_weights(self._store.tensors) if self._has_several_steps_per_batch else nullcontext():
                count()
                self._keep_pace()
        source = self._batches.source
        if source is not None and source.is_exhausted and not source.unused and self._batches.takes_one_at_a_time:
            self.draws.use_common()  # A loader that reads ahead has ended before this step.
        self._turns.begin_step(is_between_batches=is_between_batches)
        self._pacing.begin_step()

    def _may_hold_graph(self, *, is_between_batches: bool) -> bool:
        """Whether a later backward pass may still need the current weights, as a GAN's generator does."""
        if not self._has_several_steps_per_batch or self._held_steps >= MAX_HELD_STEPS:
            return False
        return self._batches.has_batch_boundaries or not is_between_batches

    def _count_step(self, trained: list[TrackedBatch]) -> None:
        self._catch_up.rejoin()
        self._link.set_idle(is_idle=False)
        self._admitted.session.step(max(1, sum(batch.size for batch in trained)), self._passes.last_loss)
        self._guards.schedule_check.observe(trained, self.optimizers.rates())
        self._advice.after_training(self._link.status, self._pacing.speed)

    def _pass_step(self) -> None:
        """Let the model follow the global one, after a step that has changed nothing."""
        status = self._link.status
        self._link.set_idle(is_idle=not status.part)
        if status.part:
            self._admitted.controls.count_passed_step()
        self._exchange_updates()
        self._admitted.controls.weight_checks.after_adoption()
        if self._link.is_resting:
            self._catch_up.note_rest(self._position)
        if not status.part:
            self._advice.after_passing(self._position, status)

    def _exchange_updates(self) -> None:
        if not (self._rehearsal.has_own_copy or self._past.retracing.is_active):
            self._admitted.session.skip()

    def _report(self) -> None:
        can_repeat = self._evidence.obstacle is None
        self._pacing.report(self._batches.position, can_slice=self._slices.is_allowed, can_repeat=can_repeat)
        self._host_move.weights.update(self._batches.position)

    def _exchange_findings(self) -> None:
        self._slices.exchange()
        self._evidence.exchange(self._admitted.facts, can_slice=self._slices.is_allowed)
        self._course.after_step()
        self.ending.start_again_if_asked()
        self._guards.stop_if_harmed()

    def _keep_pace(self) -> None:
        """Report the position, wait for slower workers, and act on the job's status. The weights may change."""
        position = self._position
        self._held_steps = 0
        self._exchange_findings()
        self._report()
        self._compare_rates(position)
        self._await_others(position)
        if self._follow_host():
            self._await_others(position)
        self._rehearsal.after_step()
        self._past.after_step(position)
        self._account.note_step(position, is_catching_up=self._catch_up.is_behind)
        self._arrivals.note_workers()
        status = self._link.status
        reason = self.ending.reason_to_leave(position)
        if reason:
            self._leave(reason)
        if status.is_lead != self._is_lead:
            self._is_lead = status.is_lead
            note_lead(is_lead=status.is_lead)
        self._guards.after_step(status)
        # After skipped batches, the predicted position may lie beyond the end of another worker's script.
        expects_pause = self._sync_predictor.expects_pause(position) and not self._course.has_skipped_batches
        if expects_pause and not (self.ending.signal_name or self._past.retracing.is_active):
            # The script may still update its moving average before it pauses, and then evaluates and saves that.
            self._await_spares(position)
            self._pauses.begin(position, exact=False)
            self._pauses.end()

    def _await_others(self, position: int) -> None:
        with self._rehearsal.keeping_copy():
            self._pacing.await_others(
                position, self._course.awaits_our_end, rehearses=self._evidence.obstacle is not None
            )

    def _await_spares(self, position: int) -> None:
        self._arrivals.wait(position)
        if self._evidence.obstacle is not None:
            self._arrivals.await_rehearsals(position, self._pacing.speed.batch_s)

    def _compare_rates(self, position: int) -> None:
        is_lead = self._link.status.is_lead
        self._rate_check.note_step(self.optimizers.rates(), self.optimizers.skipped + self._batches.skipped)
        if self._has_paused or self._rate_check.is_due(position):
            self._rate_check.sample(position, self.optimizers.rates(), is_lead=is_lead)
        self._has_paused = False
        difference = self._rate_check.difference()
        if difference and not is_lead:
            self.ending.leave_other_course(difference, contribute=self._may_contribute)

    # --- pauses -------------------------------------------------------------------------------------------

    def on_trigger(self, trigger: SyncTrigger) -> None:
        """Pause if the script is about to evaluate or save. Any thread may call this, but only one can pause."""
        if trigger is SyncTrigger.NO_GRAD and not self.mode.is_after_pass:
            return
        if not self.is_open or threading.current_thread() is not self.thread or is_in_backward():
            return
        with unobserved():
            self._pause_if_due(trigger)

    def _pause_if_due(self, trigger: SyncTrigger) -> None:
        if trigger in OUTSIDE_STEPS:
            self.optimizers.end_failed_step()
        if self.optimizers.is_stepping:
            return
        self.mode.note_trigger()
        self._end_pending_step()
        if self._trigger_filter.counts(trigger, self.steps) and not self.ending.signal_name:
            if not self._pauses.is_paused:
                self._await_spares(self._batches.position)
            if self._evaluation.is_continued_by(trigger) and (self._pauses.is_merged or self._pauses.is_retraced):
                self.mode.note_pause()
                self._turns.pause()
            else:
                self._pause(exact=True)
            if trigger is SyncTrigger.STATE_DICT:
                self._saves.note_save()
                self._past.note_save()
            elif trigger in EVALUATING:
                self._catch_up.note_evaluation(self._batches.position, is_missed=self._pauses.is_missed)

    def on_train_mode(self) -> None:
        self.mode.note_train_call()

    def before_save(self, file: Any) -> None:
        self.on_trigger(SyncTrigger.SAVE)
        self._saves.note_save(file)
        self._course.note_save()
        self._past.note_save()
        self._catch_up.before_save(file)

    def _pause(self, *, exact: bool, is_last: bool = False) -> None:
        self._guards.check_skipped_slices()
        self._has_paused = True
        self.mode.note_pause()
        self._turns.pause()
        self._sync_predictor.note_pause(self._batches.position)
        self._pacing.discard_step_time()
        self._course.before_pause()
        self._report()
        if not self.must_restart:
            self._past.pause(self._batches.position, exact=exact, is_last=is_last)
            self._report()  # The host may decide by this wait that the worker should not train on.
        if self._catch_up.has_gap and not (self._pauses.is_missed or self._pauses.is_retraced):
            self._check_loaded_weights()
        if self._link.status.part:
            self._advice.after_pause(self._pauses.waited_s)
        if self._link.pauses_without_merge and not (self._pauses.is_merged or self._pauses.is_retraced or is_last):
            self._advice.after_pause_without_merge()

    def _check_loaded_weights(self) -> None:
        is_replaced = not self._pauses.is_merged or self._pauses.has_other_weights()
        if is_replaced and self._catch_up.is_doubtful(self._pauses.checksum()):
            self._leave(
                "it has gone back to weights that it kept while this worker caught up, as for a best checkpoint. "
                "Those may not be the weights that it has at that point alone"
            )

    def _resume(self) -> None:
        self._past.resume()
        self._pacing.discard_step_time()

    # --- a lost host --------------------------------------------------------------------------------------

    def _follow_host(self) -> bool:
        """Move to the new host if the former one is lost, and return whether it has. The weights may change."""
        if not self._link.is_host_lost:
            return False
        with writing_weights(self._store.tensors):
            if self._rehearsal.has_own_copy:
                self._rehearsal.drop_copy()
            self._past.retracing.show_present()
            self._report()
            try:
                has_moved = self._host_move.follow(self._batches.position)
            except AnabranchError as error:
                self.ending.leave(f"its host is lost, and {error}", contribute=False)
        self._course.after_move()
        self._pacing.discard_step_time()
        return has_moved

    def _follow_host_at_end(self) -> bool:
        """The script may have loaded other weights by now, which must stay in its model for any next job."""
        if not self._link.is_host_lost:
            return False
        store = self._admitted.controls.store
        assert store is not None
        # Without its merge, the base lacks the last steps, so the model's own weights stand for the job.
        weights = store.restoring_weights() if self._link.has_unmerged_work else store.global_weights()
        with writing_weights(self._store.tensors), weights:
            return self._follow_host()

    # --- the end ------------------------------------------------------------------------------------------

    def finish(self, *, continues: bool) -> None:
        """End the job after the script's last step. If the script `continues`, it needs the exact model.

        Raises:
            SystemExit: This script does not have the job's result.
        """
        self.mode.note_trigger()
        self.optimizers.end_failed_step()
        self._end_pending_step()
        self._guards.check_skipped_slices(is_last_chance=True)
        has_seen_result = self._has_paused or continues
        if continues or self._evidence.obstacle is not None:
            self._await_spares(self._batches.position)
        self._pause(exact=continues, is_last=True)
        problem = self._saves.problem() if self._watches_saves else ""
        self._guards.stop_if_harmed()
        source = self._batches.source
        is_after_pass = source is not None and source.is_exhausted and self._batches.takes_one_at_a_time
        # A suppressed step leaves the loss as it is too, as in a late worker's first batches.
        is_suppressed = self.optimizers.last_state is StepState.SUPPRESSED and not self._turns.step_batches
        is_at_repetition = (self.replay.has_answered_last or is_suppressed) and not is_after_pass
        self._course.note_end(0 if self._batches.has_batch_boundaries else len(self._turns.step_batches))
        self.ending.finish(
            self._batches.position,
            self._move_to,
            has_seen_result=has_seen_result,
            is_at_repetition=is_at_repetition,
            problem_of_files=problem or self._catch_up.problem_of_rest(self._batches.position),
        )

    def _move_to(self, position: int) -> None:
        if position != self._batches.position:
            self._batches.position = position
            self._report()

    def abandon(self, reason: str, *, may_be_misled: bool) -> None:
        """Leave after an error or a signal. A step may be half done, so nothing more is sent."""
        if may_be_misled and self.replay.repeated_calls and not (self.ending.signal_name or self._link.is_resting):
            self._course.ask_to_start_again(Obstacle.OTHER_COURSE)
            self.ending.start_again_if_asked()
        self.ending.abandon(reason, self._turns.batch, is_repeating=self.replay.repeated_calls > 0)

    def _leave(self, reason: str) -> NoReturn:
        self.ending.leave(reason, contribute=self._may_contribute)

    @property
    def _may_contribute(self) -> bool:
        return not (self._pauses.is_paused or self.must_restart or self._past.retracing.is_active)
