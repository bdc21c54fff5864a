"""`LoopMember`, a worker's duties to the run between its script's steps."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any, NoReturn

import torch

from anabranch.engines.history import own_folder
from anabranch.engines.optimizer.rate_checks import LeadRateComparison
from anabranch.engines.refusal import skips_guards
from anabranch.engines.time_account import TimeAccount
from anabranch.errors import AnabranchError
from anabranch.frontends.unchanged_loop.advice import Advice, warn_of_a_shared_folder
from anabranch.frontends.unchanged_loop.evidence.obstacles import Obstacle
from anabranch.frontends.unchanged_loop.length.estimate import LengthEstimate
from anabranch.frontends.unchanged_loop.membership import ending
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.frontends.unchanged_loop.membership.arrivals import Arrivals
from anabranch.frontends.unchanged_loop.membership.brief_partner import BriefPartner
from anabranch.frontends.unchanged_loop.membership.course import Course
from anabranch.frontends.unchanged_loop.membership.data_check import DataCheck
from anabranch.frontends.unchanged_loop.membership.moving import HostMove
from anabranch.frontends.unchanged_loop.membership.pacing import Pacing
from anabranch.frontends.unchanged_loop.membership.pauses import Pauses, writing_weights
from anabranch.frontends.unchanged_loop.membership.rehearsal import Rehearsal
from anabranch.frontends.unchanged_loop.membership.sync_triggers import (
    EVALUATING,
    EvaluationPass,
    SyncPredictor,
    TriggerFilter,
)
from anabranch.frontends.unchanged_loop.parts import LoopParts, LoopSetup
from anabranch.frontends.unchanged_loop.past.copies import find_copies
from anabranch.frontends.unchanged_loop.past.job_past import JobPast
from anabranch.frontends.unchanged_loop.patches.triggers import SyncTrigger
from anabranch.frontends.unchanged_loop.slicing.saves import SaveHistory
from anabranch.frontends.unchanged_loop.states import LoopEvent, StepState, TrackedBatch
from anabranch.frontends.unchanged_loop.stepping.decisions import share_plateau_metrics
from anabranch.hook import earlier_files
from anabranch.hook.brief import brief_run
from anabranch.hook.options import note_lead
from anabranch.hook.trackers.runs import script_runs

ARRIVAL_STEPS = 3  # A loop with whole steps in lockstep waits for its other workers before so many.


class LoopMember:
    """An unchanged loop's membership in a job: it counts steps, keeps pace, pauses with the others, and ends the job.

    Attributes:
        steps: The number of steps so far. Several on one batch count as one.
        held_steps: The last steps, which have ended without an exchange of updates.
        has_paused: Whether the script has paused since its last step.
        must_restart: Whether the script has loaded other weights, from which only a new job can continue.
    """

    def __init__(self, admitted: Admitted, loop: LoopSetup, parts: LoopParts) -> None:
        self.steps = 0
        self.held_steps = 0
        self.has_paused = False
        self.must_restart = False
        self._admitted = admitted
        self._link = admitted.link
        self._parts = parts
        self._evidence = parts.evidence
        self._lockstep = parts.lockstep
        self._batches = loop.batches
        self._catch_up = loop.catch_up
        self._catch_up.begin_job()
        self._is_lead = False
        self._doubt = ""  # why the script needs its own steps
        self._position = loop.batches.position - len(loop.batches.step_batches)  # at the end of the last step
        source = loop.batches.source
        epoch_batches = source.expected_batches if source else 0
        self._account = TimeAccount(self._position, admitted.link.clock, epoch_batches=epoch_batches)
        self._length = LengthEstimate(self._position, epoch_batches, loop.schedulers)
        self._pacing = Pacing(
            admitted.link,
            admitted.limits,
            parts.optimizers,
            loop.batches,
            loop.catch_up,
            self._account,
            parts.store.accelerators,
        )
        admitted.controls.weight_checks.accept_small_writes()
        self._data_check = DataCheck(admitted, source)
        parts.repeater.on_training = admitted.recipe_check.observe
        self._attach_to_pauses(loop)
        self.ending = ending.JobEnding(
            admitted, self._catch_up, self._pauses, self._course, self._follow_host_at_end, self._parts.stack
        )
        self._host_move = HostMove(admitted, self._lockstep.leave_host, self._parts.stack)
        self._brief_partner = BriefPartner(admitted.link, admitted.limits) if brief_run.current() else None
        self._advice = Advice(admitted.limits)
        self._advice.announce(
            admitted.session.name, loop.loss, admitted.lockstep, admitted.grain, divides_calls=admitted.divides_calls
        )
        warn_of_a_shared_folder(self._parts.stack)
        note_lead(is_lead=False)
        if own_folder():
            earlier_files.note_needs(own_folder(), needs_own_files=True, only_without_peer=source is not None)

    def _attach_to_pauses(self, loop: LoopSetup) -> None:
        admitted = self._admitted
        swaps_weights = any(callable(getattr(optimizer, "eval", None)) for optimizer in loop.trained.optimizers)
        self._pauses = Pauses(
            admitted.controls,
            admitted.link,
            self._account,
            self._lockstep,
            self._follow_host,
            lambda: self.ending.leave_as_asked(),
            swaps_weights=swaps_weights,
        )
        self._rehearsal = Rehearsal(admitted, self._pauses)
        self._course = Course(admitted.link, admitted.facts, loop.batches, is_first_job=loop.is_first_job)
        copies = find_copies(loop.modules, loop.trained.holders, self._parts.store.tensors)
        self._past = JobPast(
            admitted, copies, self._pauses, loop.catch_up, self._course, self._follow_host, self._parts.stack
        )
        self._lockstep.before_loading = self._past.retracing.show_present
        self._arrivals = Arrivals(admitted.link, loop.catch_up.expected_workers)
        self._trigger_filter = TriggerFilter()
        self.evaluation = EvaluationPass()
        self._sync_predictor = SyncPredictor(self._position)
        self._rate_check = LeadRateComparison(admitted.facts)
        self._saves = SaveHistory(self._position)
        share_plateau_metrics(
            admitted.facts,
            self._parts.optimizers.knows,
            loop.catch_up,
            self._parts.mode,
            self._evidence,
            self._parts.stack,
        )

    # --- steps ----------------------------------------------------------------------------------------------

    def before_training_batch(self) -> None:
        """The script is done with its last batch, so the weights may change."""
        if self._pauses.is_paused and not self._pauses.has_other_weights():
            self._resume()
        if self.held_steps and not (
            self._pauses.is_paused or self.must_restart or self._parts.optimizers.is_stepping
        ):
            self._exchange_updates()
            self._keep_pace()
            self._pacing.begin_step()
        if self.await_deal() and self._batches.has_batch_boundaries:  # Otherwise the step has begun already.
            self._pacing.begin_step()

    def await_deal(self) -> bool:
        """In lockstep, wait for the deal of the current step, and return whether it has. The weights may change."""
        if self.must_restart or not self._lockstep.lacks_deal:
            return False
        # Such a script may keep masks or decide by its outputs, which a worker cannot do in a step that it misses.
        needs_all = self.steps <= ARRIVAL_STEPS and self._admitted.has_whole_steps
        self._lockstep.await_deal(lambda replicas: not needs_all or self._arrivals.are_all_among(replicas))
        self._follow_host()
        return True

    def after_backward(self, batch: TrackedBatch) -> None:
        self._pacing.timing.end_pass(is_own=batch.is_own)

    def act_on_harm(self) -> None:
        harm = self._evidence.harm
        self._evidence.harm = None
        if harm is not None and not skips_guards() and self._course.ask_to_start_again(harm):
            self.ending.start_again_if_asked()
        elif harm is not None:
            self._parts.guards.stop_if_harmed(harm)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        if self._pauses.has_other_weights() or self._parts.optimizers.trains_further_parameters(optimizer):
            self.must_restart = True
        if self._pauses.is_paused and not self.must_restart:
            self._resume()

    def step_event(self, *, has_gradients: bool) -> LoopEvent:
        status = self._link.status
        if self._lockstep.is_active:
            return LoopEvent.TRAIN if self._lockstep.makes_step else LoopEvent.SUPPRESS
        if self._rehearsal.has_own_copy:
            return LoopEvent.REHEARSE
        if not has_gradients or not self._link.has_weights:
            return LoopEvent.SUPPRESS
        if not status.part or self._past.is_retracing(self._batches.position):
            return LoopEvent.SUPPRESS if self._evidence.obstacle is None else LoopEvent.REHEARSE
        is_done_by_others = bool(status.others) and self._batches.position < status.position
        return LoopEvent.SUPPRESS if is_done_by_others else LoopEvent.TRAIN

    def before_rehearsal(self) -> None:
        with writing_weights(self._parts.store.tensors):
            self._rehearsal.before_step()

    def end_step(self, batches: list[TrackedBatch], *, has_trained: bool, holds_weights: bool) -> None:
        """Count the step. Unless the script `holds_weights` in a graph, exchange updates too."""
        if self._admitted.controls.weight_checks.step_began_with_loaded_weights:
            self.must_restart = True
        if self.must_restart:
            return
        position = self._batches.position
        computed = self._lockstep.as_computed(batches)
        self._pacing.end_step(
            computed, position - self._position, self._lockstep.exchanged_s, has_trained=has_trained
        )
        self._length.observe(position, self._parts.optimizers.rates())
        if self._brief_partner is not None:
            self._brief_partner.after_step(
                position,
                self._length.revealed_batches,
                can_slice=self._parts.slices.is_allowed,
                can_repeat=self._evidence.obstacle is None,
            )
        self._saves.after_step(position, batches)
        self._position = position
        with self._admitted.controls.holding_weights() if holds_weights else nullcontext():
            if self._lockstep.is_active:
                self._end_step_in_lockstep(batches, has_trained=has_trained)
            elif has_trained:
                self._count_step([batch for batch in batches if batch.is_own])
            else:
                self._pass_step()
        if holds_weights:
            self.held_steps += 1
            self._report()
        else:
            self._keep_pace()

    def begin_step(self) -> None:
        self._pacing.begin_step()

    def _end_step_in_lockstep(self, batches: list[TrackedBatch], *, has_trained: bool) -> None:
        self._lockstep.end_step()
        self._link.set_idle(is_idle=False)
        if has_trained:
            self._catch_up.rejoin()
            self._admitted.controls.weight_checks.after_step()
            self._parts.guards.schedule_check.observe(batches, self._parts.optimizers.rates())
        else:
            self._admitted.controls.weight_checks.after_adoption()

    def _count_step(self, trained: list[TrackedBatch]) -> None:
        self._catch_up.rejoin()
        self._link.set_idle(is_idle=False)
        self._admitted.session.step(max(1, sum(batch.size for batch in trained)), self._parts.passes.step_loss)
        self._parts.guards.schedule_check.observe(trained, self._parts.optimizers.rates())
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
        can_slice = self._parts.slices.is_allowed
        pretraining = self._admitted.recipe_check.pretraining
        source = self._batches.source
        if source is not None and 0 < source.expected_batches < self._batches.position:  # Many epochs may follow.
            pretraining.note_repetition()
        self._pacing.report(
            self._batches.position,
            self._length,
            self._doubt,
            pretraining.finding,
            can_slice=can_slice,
            can_repeat=can_repeat,
        )
        self._host_move.weights.update(self._batches.position)

    def _exchange_findings(self) -> None:
        if self._lockstep.is_active and self._lockstep.has_diverged:
            self._evidence.refuse(Obstacle.DIVERGENCE)
        self._data_check.after_step(self._parts.repeater.first_inputs)
        self._check_recipe()
        whole_step_reason = self._parts.optimizers.whole_step_reason
        self._parts.slices.exchange(whole_step_reason)
        can_slice = self._parts.slices.is_allowed and (self._lockstep.is_active or not self._doubt)
        divides_calls = self._lockstep.is_active and self._admitted.divides_calls
        self._evidence.exchange(self._admitted.facts, can_slice=can_slice, divides_calls=divides_calls)
        divides_steps = self._parts.turns.divides_steps and self._link.status.turns is not None
        self._parts.accounts.exchange(self._admitted.facts, whole_step_reason if divides_steps else "")
        if problem := self._parts.turns.make_up_for_skipped():
            self._leave(problem)
        if self._lockstep.is_active and (obstacle := self._obstacle_to_lockstep()):
            self._lockstep.demand_local_steps(obstacle)
        self._course.after_step()
        if self._admitted.may_start_in_lockstep and self._course.has_evaluated_elsewhere:
            self._course.ask_to_start_again(Obstacle.OWN_COURSE)
        self.ending.start_again_if_asked()
        self._parts.guards.stop_if_harmed()

    def _check_recipe(self) -> None:
        """Unless lockstep divides them, each worker computes all batches of a script that needs its own steps.

        If that shows only under local steps, a young job starts again in lockstep, whose workers are all equal.
        """
        is_new = not self._doubt
        self._doubt = self._admitted.recipe_check.doubt()
        if self._doubt and (self._admitted.has_whole_steps or not self._lockstep.is_active):
            if is_new and self.steps > 1 and self._could_have_lockstep:
                self._course.ask_to_start_again(Obstacle.OWN_STEPS)
            self._evidence.refuse(Obstacle.OWN_STEPS, f"it {self._doubt}")

    @property
    def _could_have_lockstep(self) -> bool:
        """Whether the job has had local steps from its start only because they seemed to suit its script."""
        admitted = self._admitted
        fits = admitted.may_start_in_lockstep and admitted.has_whole_steps and self._evidence.obstacle is None
        return fits and admitted.lockstep is None

    def _obstacle_to_lockstep(self) -> str:
        if self._admitted.has_whole_steps:  # One worker's gradient counts, whatever the script does with it.
            if self._lockstep.has_diverged:
                return Obstacle.DIVERGENCE.value
            return "" if self._batches.source is None else self._parts.turns.lockstep_obstacle
        has_slices = self._lockstep.dealer.divides_batches
        if self._evidence.obstacle is not None and not (has_slices and self._evidence.allows_slices):
            return self._evidence.obstacle.value
        if self._parts.optimizers.edits.has_own_factor:
            return "changes its gradients itself, perhaps by a count of its tokens"
        return self._parts.turns.lockstep_obstacle or (self._parts.slices.lockstep_obstacle if has_slices else "")

    def _keep_pace(self) -> None:
        """Report the position, wait for slower workers, and act on the job's status. The weights may change."""
        position = self._position
        self.held_steps = 0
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
        script_runs.choose_sender()
        self._parts.guards.after_step(status)
        # After skipped batches, the predicted position may lie beyond the end of another worker's script.
        expects_pause = self._sync_predictor.expects_pause(position) and not self._course.has_skipped_batches
        if expects_pause and not (self.ending.signal_name or self._past.retracing.is_active):
            # The script may still update its moving average before it pauses, and then evaluates and saves that.
            if not self._lockstep.is_active:
                self._await_spares(position)
            self._pauses.begin(position, exact=False)
            self._pauses.end()

    def _await_others(self, position: int) -> None:
        if self._lockstep.is_active:
            return
        with self._rehearsal.keeping_copy():
            self._pacing.await_others(
                position, self._course.awaits_our_end, rehearses=self._evidence.obstacle is not None
            )

    def _await_spares(self, position: int) -> None:
        self._arrivals.wait(position, self._lockstep.give_snapshot)
        if self._evidence.obstacle is not None:
            self._arrivals.await_rehearsals(position, self._pacing.speed.batch_s)

    def _compare_rates(self, position: int) -> None:
        is_lead = self._link.status.is_lead
        self._rate_check.note_step(
            self._parts.optimizers.rates(), self._parts.optimizers.skipped + self._batches.skipped
        )
        if self.has_paused or self._rate_check.is_due(position):
            self._rate_check.sample(position, self._parts.optimizers.rates(), is_lead=is_lead)
        self.has_paused = False
        difference = self._rate_check.difference()
        if difference and not is_lead:
            self.ending.leave_other_course(difference, contribute=self._may_contribute)

    # --- pauses ---------------------------------------------------------------------------------------------

    def pause_if_due(self, trigger: SyncTrigger) -> None:
        """Pause for the merged weights, if this action of the script begins an evaluation or a save."""
        if self._trigger_filter.counts(trigger, self.steps) and not self.ending.signal_name:
            if not self._pauses.is_paused:
                self._batches.count_skipped_rest()
                self._await_spares(self._batches.position)
            if self.evaluation.is_continued_by(trigger) and (self._pauses.is_merged or self._pauses.is_retraced):
                self._parts.mode.note_pause()
                self._parts.turns.pause()
            else:
                self._pause(exact=True)
            if trigger is SyncTrigger.STATE_DICT:
                self._saves.note_save()
                self._past.note_save()
            elif trigger in EVALUATING:
                self._catch_up.note_evaluation(self._batches.position, is_missed=self._pauses.is_missed)
                self._course.note_evaluation(may_be_random=self._parts.turns.may_act_at_random)

    def before_save(self, file: Any) -> None:
        self._saves.note_save(file)
        self._course.note_save()
        self._past.note_save()
        self._catch_up.before_save(file)

    def _pause(self, *, exact: bool, is_last: bool = False) -> None:
        self._parts.guards.check_skipped_slices()
        self.has_paused = True
        self._parts.mode.note_pause()
        self._parts.turns.pause()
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

    # --- a lost host ----------------------------------------------------------------------------------------

    def _follow_host(self) -> bool:
        """Move to the new host if the former one is lost, and return whether it has. The weights may change."""
        if not self._link.is_host_lost:
            return False
        with writing_weights(self._parts.store.tensors):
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
        store = self._parts.store
        # Without its merge, the base lacks the last steps, so the model's own weights stand for the job.
        weights = store.restoring_weights() if self._link.has_unmerged_work else store.global_weights()
        with writing_weights(self._parts.store.tensors), weights:
            return self._follow_host()

    # --- the end --------------------------------------------------------------------------------------------

    def finish(self, *, continues: bool) -> None:
        """End this worker's training with a last pause. If the script `continues`, it needs the exact weights."""
        brief_run.halt(has_ended=True)
        self._parts.guards.check_skipped_slices(is_last_chance=True)
        self._batches.count_skipped_rest()
        has_seen_result = self.has_paused or continues
        if continues or self._evidence.obstacle is not None:
            self._await_spares(self._batches.position)
        self._pause(exact=continues, is_last=True)
        problem = self._saves.problem() if self._parts.watches_saves else ""
        self._parts.guards.stop_if_harmed()
        source = self._batches.source
        is_after_pass = source is not None and source.is_exhausted and self._batches.takes_one_at_a_time
        # A suppressed step leaves the loss as it is too, as in a late worker's first batches.
        is_suppressed = (
            self._parts.optimizers.last_state is StepState.SUPPRESSED and not self._parts.turns.step_batches
        )
        is_at_repetition = (self._parts.repeater.has_answered_last or is_suppressed) and not is_after_pass
        self._course.note_end(0 if self._batches.has_batch_boundaries else len(self._parts.turns.step_batches))
        self.ending.finish(
            self._batches.position,
            self._move_to,
            has_seen_result=has_seen_result,
            is_at_repetition=is_at_repetition,
            continues=continues,
            problem_of_files=problem or self._problem_of_spare(),
            saves=0 if self._admitted.resumed_steps else self._saves.count,
        )

    def _problem_of_spare(self) -> str:
        """Say why the files of a worker that has not trained may be wrong, or return ""."""
        is_spare = not (self._lockstep.is_active or self._link.status.part)
        if is_spare and self._admitted.controls.weight_checks.own_writes():
            return (
                "the script changes its model outside its optimizer's step, and the merged weights of this spare may "
                "lack those changes. The worker that has trained has the script's own"
            )
        return self._catch_up.problem_of_rest(self._batches.position)

    def _move_to(self, position: int) -> None:
        self._lockstep.give_snapshot()  # A server that has restarted may have lost the last one.
        if position != self._batches.position:
            self._batches.position = position
            self._report()

    def abandon(self, reason: str, *, may_be_misled: bool) -> None:
        """Leave after an error or a signal. A step may be half done, so nothing more is sent."""
        if (
            may_be_misled
            and self._parts.repeater.repeated_calls
            and not (self.ending.signal_name or self._link.is_resting)
        ):
            self._course.ask_to_start_again(Obstacle.OTHER_COURSE)
            self.ending.start_again_if_asked()
        self.ending.abandon(reason, self._parts.turns.batch, is_repeating=self._parts.repeater.repeated_calls > 0)

    def _leave(self, reason: str) -> NoReturn:
        self._lockstep.hand_over()
        self.ending.leave(reason, contribute=self._may_contribute)

    @property
    def _may_contribute(self) -> bool:
        return not (self._pauses.is_paused or self.must_restart or self._past.retracing.is_active)
