"""`LoopWorker`, which follows a script through its batches, backward passes and steps."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.member import LoopMember
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.pauses import writing_weights
from anabranch.frontends.unchanged_loop.membership.sync_triggers import OUTSIDE_STEPS
from anabranch.frontends.unchanged_loop.parts import LoopParts, LoopSetup
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass, script_thread
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.frontends.unchanged_loop.patches.loaders import LoaderPass
from anabranch.frontends.unchanged_loop.patches.operations import unobserved
from anabranch.frontends.unchanged_loop.patches.triggers import SyncTrigger, watch_exports, watch_triggers
from anabranch.frontends.unchanged_loop.states import LoopEvent, StepState, TrackedBatch, count_turns

MAX_HELD_STEPS = 16  # Updates are exchanged after so many steps, even if the script may still hold a graph.


class LoopWorker:
    """Trains this worker's share of an unmodified PyTorch loop. `hooks.py` reports its actions in this order:

    1. `before_batch`, `deliver` and `after_batch`, when the script takes a batch from a loader. `choose` has seen its
       indices then or earlier.
    2. `prepare_backward`, `before_backward`, `complete_backward` and `after_backward`, once or several times.
    3. `before_step` and `after_step`, for each optimizer. The step then ends, and updates are exchanged. A script
       with several steps per batch, such as a GAN, may still hold a graph, so that waits for its next batch.

    `on_trigger` interrupts the steps for an evaluation or a save. `finish` ends this worker's part.

    Attributes:
        thread: The thread that trains. Others may call only `choose`.
        member: Its duties to the run.
    """

    def __init__(self, admitted: Admitted, loop: LoopSetup, post_hook: Callable[..., None]) -> None:
        """`post_hook` is added to the optimizers, after those that scale their steps."""
        parts = LoopParts(admitted, loop, partial(self.on_trigger, SyncTrigger.INFERENCE))
        self.thread = script_thread()
        self.parts = parts
        self.member = LoopMember(admitted, loop, parts)
        self.ending = self.member.ending
        self.mode = parts.mode
        self.optimizers = parts.optimizers
        self._turns = parts.turns
        self._lockstep = parts.lockstep
        self._link = admitted.link
        self._batches = loop.batches
        self._has_several_steps_per_batch = len(loop.trained.optimizers) > 1
        for optimizer in loop.trained.optimizers:
            parts.stack.enter_context(optimizer.register_step_post_hook(post_hook))
        watch_triggers(set(map(id, loop.trained.holders)), set(map(id, loop.trained.parts)), self, parts.stack)
        watch_exports(parts.store.parameters, self, parts.stack)

    @property
    def is_open(self) -> bool:
        return self.ending.is_open

    # --- batches --------------------------------------------------------------------------------------------

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch) -> Any:
        """Return the indices to load, and note in `batch` what this worker does with it."""
        if not self.mode.is_training_batch(source):
            return indices
        source.try_dataset()
        status = self._link.status
        if self._lockstep.dealer.divides_batches:
            can_be_sliced = self.parts.slices.fits_a_deal(source, batch)
            indices = self._lockstep.dealer.deal_slice(batch, indices, self.member.steps, can_be_sliced=can_be_sliced)
            return indices if batch.is_own else self._turns.choose(source, indices, batch)
        if not status.part or status.turns is not None or source.is_stateful or self._lockstep.is_active:
            return self._turns.choose(source, indices, batch)
        return self.parts.slices.choose(source, indices, batch, status)

    def before_batch(self, source: LoaderPass) -> None:
        """Prepare for a loader's next batch. One that is not for training may begin an evaluation."""
        self.optimizers.end_failed_step()
        if self.optimizers.is_stepping:  # Whether the step counts was decided by the batch before.
            self.parts.evidence.refuse(Obstacle.LOADING_CLOSURE)
        is_for_training = self._batches.is_for_training(source)
        if not is_for_training and source in self._batches.further_sources and self.mode.may_train_now():
            self._end_pending_step()
            return
        if not is_for_training or not self.mode.may_train_now():
            self.member.evaluation.before_batch(source)
            self.on_trigger(SyncTrigger.OTHER_LOADER)
            return
        if self.mode.is_undecided(source):
            self._turns.before_batch(source)
            return
        self.mode.note_training()
        self._end_pending_step()
        self._turns.before_batch(source)
        self.member.before_training_batch()
        self.parts.draws.use_own()
        self.parts.share_draws(1 + len(source.unused))

    def deliver(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets for a batch."""
        self._link.set_loading(is_loading=False)
        if self._batches.is_for_training(source):
            self._batches.further_sources.note_training_batch()
        elif self.mode.may_train_now():
            self._batches.further_sources.note_other_batch(source)
        if not self.mode.is_training_batch(source):
            return data
        return self._turns.deliver(source, batch, data)

    def after_batch(self, source: LoaderPass) -> None:
        if self.mode.is_training_batch(source):
            self._turns.after_batch(source)

    def after_pass(self, source: LoaderPass) -> None:
        self.after_batch(source)
        if self._batches.is_for_training(source) and not source.unused:
            self.parts.draws.use_common()
            if self._lockstep.is_active:
                self._lockstep.end_epoch()
            self.mode.is_after_pass = not self.member.has_paused

    def begin_pass(self, source: LoaderPass) -> None:
        self._link.set_loading(is_loading=source.processes > 0)
        self.parts.guards.check_skipped_slices()
        if self._batches.is_for_training(source):
            self.parts.examination.begin_pass()

    # --- backward passes ------------------------------------------------------------------------------------

    def prepare_backward(self, backward: BackwardPass) -> None:
        """Call this before a backward pass is matched with its batch."""
        # On other workers, a step that has failed here was suppressed and has ended.
        if self.optimizers.end_failed_step() and self.optimizers.is_complete:
            self._end_step(is_between_batches=False, holds_graph=True)
        self._batches.further_sources.before_backward(backward.roots)
        self._turns.observe_read_ahead()

    def before_backward(self, backward: BackwardPass, loaded: list[TrackedBatch]) -> float:
        """Return the factor on the loss. `loaded` has the batches that it uses first."""
        if not self.parts.repeater.repeated_calls and self.mode.is_evaluation(loaded):
            return self._lockstep.weigh_common_pass() if self._lockstep.is_active else 1.0
        self.mode.note_training()
        self.parts.draws.use_own()
        self.member.await_deal()
        is_first = not self._turns.has_used_batch
        begins_step = not self._turns.step_batches
        batch = self._turns.before_backward(backward, loaded)
        if is_first:
            self.mode.note_first_backward()
        if batch.is_own:
            self.parts.slices.check.before_backward(batch, backward, is_first=is_first)
        factor = self.parts.passes.begin(
            backward, batch, is_first=is_first, begins_step=begins_step, is_lockstep=self._lockstep.is_active
        )
        if batch.is_own and self._link.status.turns is not None and self._turns.divides_steps:
            self.parts.accounts.before_backward(is_first=is_first)
        if self._lockstep.is_active:
            factor *= self._lockstep.before_backward(backward, batch, is_first=is_first)
        self.member.act_on_harm()
        return factor

    def complete_backward(self, backward: BackwardPass) -> None:
        """This may run the script's hooks, whose steps must be reported as usual."""
        if self.parts.repeater.repeated_calls:
            self.parts.gradient_hooks.call_bypassed(backward.roots)

    def after_backward(self, backward: BackwardPass) -> None:
        batch = self._turns.batch
        has_stepped = self.parts.gradient_hooks.end_pass()
        if self.mode.is_evaluating or batch is None:
            return
        self.parts.accounts.after_backward()
        may_be_repeated = self._turns.needs_record or not self.parts.examination.is_complete
        may_be_repeated &= not self._lockstep.has_weightless_batch
        self.parts.passes.end(backward, batch, may_be_repeated=may_be_repeated, has_stepped=has_stepped)
        self._turns.after_backward()
        self.member.after_backward(batch)
        if self._lockstep.is_active:
            self._lockstep.after_backward(backward)
        if has_stepped:
            self.ending.interruptions.watch()
            self._end_complete_step()

    # --- steps ----------------------------------------------------------------------------------------------

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare an optimizer's step. Check `member.must_restart` afterwards."""
        self.mode.note_training()
        if self.optimizers.has_stepped(optimizer):
            self._end_step(is_between_batches=False)
        if self._lockstep.is_active and self._lockstep.has_only_common_passes:
            self.member.await_deal()
        if self._lockstep.is_active:
            self._lockstep.before_optimizer()
        self.member.before_step(optimizer)
        if self.member.must_restart:
            return
        batches = self._turns.batches_of_step()
        if self.parts.gradient_hooks.are_running:
            self.parts.gradient_hooks.note_step(optimizer)
        else:
            batches = self.parts.passes.slower_optimizers.batches_of(optimizer, batches)
        self.parts.optimizer_checks.before_step(optimizer)
        trained = next((batch for batch in reversed(batches) if batch.is_own), None)
        if self._lockstep.is_active:  # The gradients are those of the whole step.
            trained = TrackedBatch(batches[-1].whole, batches[-1].whole)
        event = self.member.step_event(has_gradients=trained is not None)
        if event is not LoopEvent.SUPPRESS:
            self.parts.passes.stand_ins.remove()
            if self.optimizers.state is StepState.SUPPRESSED:  # This optimizer has an earlier batch's gradient.
                self._end_step(is_between_batches=False)
        if event is LoopEvent.REHEARSE:
            self.member.before_rehearsal()
        repayment = self._enter_in_accounts(optimizer, batches)
        if trained is None or event is not LoopEvent.TRAIN:
            self.optimizers.leave_out(event)
            return
        if self.optimizers.state is StepState.EMPTY:
            self.optimizers.begin(trained)
        self.optimizers.set_stride(optimizer, trained.share, count_turns(batches), repayment)

    def _enter_in_accounts(self, optimizer: torch.optim.Optimizer, batches: list[TrackedBatch]) -> float:
        """Return the factor on the stride. A batch that was dealt to a spare is no debt."""
        share = batches[-1].share
        if self._link.status.turns is None or not 0 < share < 1 or batches[0].share != share:
            return 1.0
        own = [batch for batch in batches if batch.is_own]
        return self.parts.accounts.note_step(optimizer, share, count_turns(batches), count_turns(own))

    def after_step(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizers.strides.after_step(optimizer)
        self.parts.optimizer_checks.after_step(optimizer)
        if self._lockstep.is_active:
            self._lockstep.after_optimizer()
        if not self.parts.gradient_hooks.are_running:  # The rest of that pass needs the weights as they are.
            self._end_complete_step()

    def _end_complete_step(self) -> None:
        if self.optimizers.is_complete:
            self._end_step()

    def _end_pending_step(self) -> None:
        if self.optimizers.has_stepped() and not self.optimizers.is_stepping:
            self._end_step(is_between_batches=self._batches.has_loader)

    def _end_step(self, *, is_between_batches: bool = True, holds_graph: bool = False) -> None:
        """Close a step in all parts, let the member synchronize, and begin the next step."""
        has_new_batch = bool(self._batches.end_step()) or not self._batches.has_loader
        self._has_several_steps_per_batch |= not has_new_batch
        batches = self._turns.end_step()
        has_trained = self.optimizers.state is StepState.TRAINING
        self.optimizers.end(count_turns(batches))
        self._link.set_loading(is_loading=False)  # Another thread may read the loader.
        self.member.steps += has_new_batch
        holds_weights = holds_graph or self._may_hold_graph(is_between_batches=is_between_batches)
        hides_writes = self._has_several_steps_per_batch and not holds_weights
        with writing_weights(self.parts.store.tensors) if hides_writes else nullcontext():
            self.member.end_step(batches, has_trained=has_trained, holds_weights=holds_weights)
        if self.member.must_restart:
            return
        source = self._batches.source
        if source is not None and source.is_exhausted and not source.unused and self._batches.takes_one_at_a_time:
            self.parts.draws.use_common()  # A loader that reads ahead has ended before this step.
        if len(batches) > 1 and not batches[0].is_own and not self._batches.takes_one_at_a_time:
            self.parts.draws.renew()  # The script may draw a whole step's data within its first batch.
        self._turns.begin_step(is_between_batches=is_between_batches)
        self.member.begin_step()

    def _may_hold_graph(self, *, is_between_batches: bool) -> bool:
        """Whether a later backward pass may still need the current weights, as a GAN's generator does."""
        if not self._has_several_steps_per_batch or self.member.held_steps >= MAX_HELD_STEPS:
            return False
        return self._batches.has_batch_boundaries or not is_between_batches

    # --- pauses and the end ---------------------------------------------------------------------------------

    def on_trigger(self, trigger: SyncTrigger) -> None:
        """Pause if the script is about to evaluate or save. Any thread may call this, but only one can pause."""
        if self._lockstep.is_serving or (trigger is SyncTrigger.NO_GRAD and not self.mode.is_after_pass):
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
        self.member.pause_if_due(trigger)

    def on_train_mode(self) -> None:
        self.mode.note_train_call()

    def before_save(self, file: Any) -> None:
        if self._lockstep.is_serving:
            return
        self.on_trigger(SyncTrigger.SAVE)
        self.member.before_save(file)

    def finish(self, *, continues: bool) -> None:
        """End the job after the script's last step. If the script `continues`, it needs the exact model.

        Raises:
            SystemExit: This script does not have the job's result.
        """
        self.mode.note_trigger()
        self.optimizers.end_failed_step()
        self._end_pending_step()
        self.member.finish(continues=continues)
