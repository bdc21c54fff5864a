"""`SliceWorker`, one process's part in the job of an unchanged loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, NoReturn

import torch

from anabranch.frontends.every_step import ending
from anabranch.frontends.every_step.admission import Admitted
from anabranch.frontends.every_step.advice import Advice, warn_of_a_shared_folder
from anabranch.frontends.every_step.backward import BackwardPass
from anabranch.frontends.every_step.batches import BatchTracker
from anabranch.frontends.every_step.decisions import RateCheck, share_plateau_metrics
from anabranch.frontends.every_step.draws import RandomStates
from anabranch.frontends.every_step.guards import Guards
from anabranch.frontends.every_step.link import JobNews
from anabranch.frontends.every_step.loaders import LoaderPass, TrackedBatch
from anabranch.frontends.every_step.pacing import Pacing
from anabranch.frontends.every_step.pauses import Pauses
from anabranch.frontends.every_step.registry import Trained, parameters_of
from anabranch.frontends.every_step.replay import Replay
from anabranch.frontends.every_step.signs import SAVING_SIGNS, Habits, Rhythm, Sign, watch_signs
from anabranch.frontends.every_step.slices import Slicer
from anabranch.frontends.every_step.steps import SlicedSteps
from anabranch.frontends.every_step.turn_taking import TurnTaking
from anabranch.frontends.every_step.zero_gradients import ZeroGradients
from anabranch.job.departure import UNFINISHED
from anabranch.job.selection import note_finish
from anabranch.launch.hook.options import note_decider, note_unfinished
from anabranch.workers.common.notes import show

MAX_FINAL_LAG = 8  # batches that a worker still makes after the job has ended


class SliceWorker:
    """`hooks.py` reports the script's actions, which come in this order for each step:

    1. `before_batch`, `deliver` and `after_batch`, when the script takes a batch from a loader. `choose` has seen its
       indices then or earlier.
    2. `before_backward` and `after_backward`, once or several times.
    3. `before_step` and `after_step`, for each optimizer. The step then ends, and updates are exchanged.

    `notice` interrupts the steps for an evaluation or a save. `finish` or `leave` ends this worker's part.

    Attributes:
        thread: The thread that trains. Others may call only `choose` and `is_training_batch`.
        steps: The number of steps so far.
        must_restart: Whether the script has loaded other weights, from which only a new job can continue.
    """

    def __init__(
        self,
        admitted: Admitted,
        trained: Trained,
        batches: BatchTracker,
        loss: str,
        post_hook: Callable[..., None],
        *,
        accumulated_passes: int,
    ) -> None:
        """`post_hook` is added to the optimizers, after those that scale their steps. `TurnTaking` explains
        `accumulated_passes`."""
        session = admitted.session
        controls = admitted.controls
        assert controls.store is not None
        self.thread = threading.current_thread()
        self.loss = loss
        self.steps = 0
        self.must_restart = False
        self.is_open = True
        self._admitted = admitted
        self._link = admitted.link
        self._batches = batches
        self._trained = trained
        self._stack = ExitStack()
        self._slicer = Slicer(admitted.limits)
        self._guards = Guards(admitted.facts, batches, loss)
        self._pauses = Pauses(controls, admitted.link)
        self._habits = Habits()
        self._rhythm = Rhythm(batches.position - len(batches.step_batches))
        self._rate_check = RateCheck(admitted.facts)
        self._advice = Advice(admitted.limits)
        self._last_loss: torch.Tensor | None = None
        self._trains_in_eval_mode = False
        self._has_paused = False  # since the last step
        self._is_after_pass = False  # Nothing has followed the end of a pass yet.
        self._is_evaluating = False  # The script has paused, and has not trained a batch since.
        self._position = batches.position - len(batches.step_batches)  # at the end of the last step
        self._decides = False
        self.optimizers = SlicedSteps(
            trained.optimizers,
            admitted.responses,
            controls.store.parameters,
            self._stack,
            scales_clipping=admitted.scales_clipping,
        )
        for optimizer in trained.optimizers:
            self._stack.enter_context(optimizer.register_step_post_hook(post_hook))
        self._pacing = Pacing(admitted.link, admitted.limits, self.optimizers, controls.store.accelerators)
        self.draws = RandomStates(admitted.seed, session.data_seed, self._stack, controls.store.accelerators)
        on_inference = partial(self.notice, Sign.INFERENCE)
        self.replay = Replay(self.draws, set(map(id, trained.parts)), self.may_train_now, on_inference, self._stack)
        self._turns = TurnTaking(
            admitted.link, batches, self.replay, trained.model, self._stack, accumulated_passes=accumulated_passes
        )
        self._zeros = ZeroGradients(one for optimizer in trained.optimizers for one in parameters_of(optimizer))
        self.interruptions = ending.Interruptions(session.notice, self._stack)
        watch_signs(trained, self.notice, self._stack)
        share_plateau_metrics(admitted.facts, self.optimizers.knows, self._stack)
        self._advice.announce(session.name, loss)
        warn_of_a_shared_folder(self._stack)
        self._note_mode()
        note_decider(decides=False)

    # --- batches ------------------------------------------------------------------------------------------

    def is_training_batch(self, source: LoaderPass) -> bool:
        """The script may also evaluate on its training loader, in evaluation mode or without gradients."""
        return self._batches.is_for_training(source) and self.may_train_now()

    def may_train_now(self) -> bool:
        if not torch.is_grad_enabled():
            return False
        return self._trains_in_eval_mode or any(root.training for root in self._trained.roots)

    def _note_mode(self) -> None:
        self._trains_in_eval_mode = not any(root.training for root in self._trained.roots)

    def choose(self, source: LoaderPass, indices: Any, batch: TrackedBatch) -> Any:
        """Return the indices to load, and note in `batch` what this worker does with it."""
        if not self.is_training_batch(source):
            return indices
        news = self._link.news
        if not news.part or news.turns is not None:
            return self._turns.choose(source, indices, batch)
        batch.share = 1.0
        if not news.others or not self._may_slice(source, batch) or self._guards.loss_check.wants_whole_batch():
            return indices
        own = indices[self._slicer.slice_of(batch.whole, news.offset, news.part)]
        batch.size = len(own)
        return own

    def _may_slice(self, source: LoaderPass, batch: TrackedBatch) -> bool:
        limits = self._admitted.limits
        if limits.least == limits.batch or not source.has_indices or not self._batches.may_slice:
            return False
        # An epoch's short last batch stays whole, because each of its slices would be another shape.
        is_short = source.batch_size not in (None, batch.whole)
        return not is_short and (limits.splits_own_batches or not source.has_own_batches)

    def before_batch(self, source: LoaderPass) -> None:
        if not self.is_training_batch(source):
            self.notice(Sign.OTHER_LOADER)
            return
        self._is_after_pass = False
        self._is_evaluating = False
        self._end_pending_step()
        self._turns.before_batch()
        if self._pauses.is_paused and not self._pauses.has_other_weights():
            self._resume()
        self.draws.use_own()

    def deliver(self, source: LoaderPass, batch: TrackedBatch, data: Any) -> Any:
        """Return what the script gets for a batch that was loaded."""
        if not self.is_training_batch(source):
            return data
        return self._turns.deliver(source, batch, data)

    def after_batch(self, source: LoaderPass) -> None:
        if self.is_training_batch(source):
            self._turns.after_batch(source)

    def after_pass(self, source: LoaderPass) -> None:
        self.after_batch(source)
        if self._batches.is_for_training(source) and not source.unused:
            self.draws.use_common()
            self._is_after_pass = not self._has_paused

    def check_skipped_slices(self) -> None:
        self._guards.check_skipped_slices()

    # --- steps --------------------------------------------------------------------------------------------

    def before_backward(self, backward: BackwardPass, loaded: list[TrackedBatch]) -> float:
        """Return the factor on the loss, or 0 to skip the pass. `loaded` has the batches that it uses first."""
        if self._is_evaluation(loaded):
            return 1.0
        self._is_after_pass = False
        self._is_evaluating = False
        self.draws.use_own()
        is_first = not self._turns.has_used_batch or self._turns.batch is None
        batch = self._turns.before_backward(backward, loaded)
        if is_first:
            self._note_mode()
        if not batch.share:
            self._zeros.fill([*backward.roots, *self.replay.skipped_inputs])
            return 0.0
        if backward.loss is None:  # The gradient that it passes on has the factor already.
            return 1.0
        if is_first:
            self._observe_loss(batch, backward.loss)
        if not self.optimizers.has_begun:
            self.optimizers.begin(batch, self._admitted.session.warmup_factor)
        factor = self.optimizers.gradient_factor(batch.share)
        if self.loss == "sum":  # A slice's sum is scaled up to the whole batch's, since the updates are averaged.
            factor *= batch.whole / batch.size
        return factor

    def _is_evaluation(self, loaded: list[TrackedBatch]) -> bool:
        """An evaluation may need real gradients, as for a saliency map or an attack."""
        if not self._is_evaluating or self.replay.repeated_calls:
            return False
        source = self._batches.source
        if source is not None and self._batches.step_batches and not self._batches.is_for_training(source):
            return True
        is_in_eval_mode = not self._trains_in_eval_mode and not any(root.training for root in self._trained.roots)
        return is_in_eval_mode or (self._batches.has_loader and not loaded and not self._batches.step_batches)

    def _observe_loss(self, batch: TrackedBatch, loss: torch.Tensor) -> None:
        self._last_loss = loss.clone()  # A CUDA graph reuses the memory of its outputs.
        if self.loss == "sum":
            self._last_loss = loss / batch.size
        if self.loss and self._guards.loss_check.is_running:
            self._guards.loss_check.observe(batch, loss)

    def after_backward(self) -> None:
        batch = self._turns.batch
        if self._is_evaluating or batch is None:
            return
        if batch.share:
            self._zeros.after_real_pass()
        self._turns.after_backward()

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Check `must_restart` afterwards."""
        self._is_after_pass = False
        self._is_evaluating = False
        if self.optimizers.has_stepped(optimizer):
            self._end_step(is_between_batches=False)
        if self._pauses.has_other_weights() or self.optimizers.trains_further_parameters(optimizer):
            self.must_restart = True
        if self.must_restart:
            return
        if self._pauses.is_paused:
            self._resume()
        batches = self._turns.batches_of_step()
        trained = next((batch for batch in reversed(batches) if batch.share), None)
        if trained is None or not self._link.news.part or not self._link.has_weights:
            self.optimizers.void(optimizer)
            return
        if not self.optimizers.has_begun:
            self.optimizers.begin(trained, self._admitted.session.warmup_factor)
        self.optimizers.set_stride(optimizer, trained.share or 1.0, len(batches))

    def after_step(self) -> None:
        self.optimizers.after_step()
        if self.optimizers.is_complete:
            self._end_step()

    def _end_pending_step(self) -> None:
        if self.optimizers.has_stepped() and not self.optimizers.is_stepping:
            self._end_step(is_between_batches=self._batches.has_loader)

    def _end_step(self, *, is_between_batches: bool = True) -> None:
        self._batches.end_step()
        batches = self._turns.end_step()
        is_void = self.optimizers.is_void
        self.optimizers.end(len(batches))
        self.steps += 1
        if self._admitted.controls.weight_checks.step_began_with_loaded_weights:
            self.must_restart = True
        if self.must_restart:
            return
        position = self._batches.position
        self._pacing.end_step(batches, position - self._position)
        self._position = position
        if is_void:
            self._pass_step(position)
        else:
            self._count_step([batch for batch in batches if batch.share])
        if self._turns.obstacle is not None:
            self._advice.explain(self._turns.obstacle)
        self._report()
        self._compare_rates(position)
        self._pacing.await_others(position)
        self._follow(self._link.news, position)
        if self._rhythm.expects_pause(position) and not self.interruptions.signal_name:
            # The script may still update its moving average before it pauses, and then evaluates and saves that.
            self._pauses.begin(position, exact=False)
            self._pauses.end()
        source = self._batches.source
        if source is not None and source.is_exhausted and not source.unused and self._batches.takes_one_at_a_time:
            self.draws.use_common()  # A loader that reads ahead has ended before this step.
        self._turns.begin_step(is_between_batches=is_between_batches)
        self._pacing.begin_step()

    def _report(self) -> None:
        self._pacing.report(self._batches.position, can_slice=not self._batches.combines_loaders)

    def _count_step(self, trained: list[TrackedBatch]) -> None:
        self._link.set_idle(is_idle=False)
        self._admitted.session.step(max(1, sum(batch.size for batch in trained)), self._last_loss)
        self._guards.schedule_check.observe(trained, self.optimizers.rates())
        self._advice.after_training(self._link.news, self._pacing.speed)

    def _pass_step(self, position: int) -> None:
        """The model only follows the global one."""
        news = self._link.news
        self._link.set_idle(is_idle=not news.part)
        if news.part:
            self._admitted.controls.count_passed_step()
        self._admitted.session.skip()
        self._admitted.controls.weight_checks.after_adoption()
        if not news.part:
            self._advice.after_passing(position, news)

    def _compare_rates(self, position: int) -> None:
        decides = self._link.news.decides
        if self._has_paused or self._rate_check.is_due(position):
            self._rate_check.sample(position, self.optimizers.rates(), decides=decides)
        self._has_paused = False
        difference = self._rate_check.difference()
        if difference and not decides:
            self.leave(difference)

    def _follow(self, news: JobNews, position: int) -> None:
        """Act on the run's news."""
        if news.stage != "training":
            last = self._admitted.facts.known(ending.LAST_POSITION)
            if last is None or not 0 <= last - position <= MAX_FINAL_LAG:
                self.leave(ending.ended_elsewhere(last))
        elif self._admitted.session.stopped:
            self.leave(self._admitted.session.stopped)
        if news.decides != self._decides:
            self._decides = news.decides
            note_decider(decides=news.decides)
        self._guards.after_step(news)

    # --- pauses -------------------------------------------------------------------------------------------

    def notice(self, sign: Sign) -> None:
        """Any thread may call this, but only the one that trains can pause."""
        if sign is Sign.NO_GRAD and not self._is_after_pass:
            return
        if not self.is_open or threading.current_thread() is not self.thread or self.optimizers.is_stepping:
            return
        self._is_after_pass = False
        self._end_pending_step()
        if self._habits.counts(sign, self.steps) and not self.interruptions.signal_name:
            self._pause(exact=sign in SAVING_SIGNS)

    def _pause(self, *, exact: bool) -> None:
        self.check_skipped_slices()
        self._has_paused = True
        self._is_evaluating = True
        self._turns.pause()
        self._rhythm.note_pause(self._batches.position)
        self._pacing.discard_step_time()
        self._report()
        if not self.must_restart:
            self._pauses.begin(self._batches.position, exact=exact)
        if self._link.news.part:
            self._advice.after_pause(self._pauses.waited_s)

    def _resume(self) -> None:
        self._pauses.end()
        self._pacing.discard_step_time()

    # --- the end ------------------------------------------------------------------------------------------

    def finish(self, *, continues: bool) -> None:
        """The script has made this job's last step. If it `continues`, it needs the exact model.

        Raises:
            SystemExit: The job does not end here, because the script of another worker decides.
        """
        self._is_after_pass = False
        self._end_pending_step()
        self._guards.check_skipped_slices(is_last_chance=True)
        has_seen_result = self._has_paused
        self._pause(exact=continues)
        position = self._batches.position
        problem = ending.await_end(self._link, self._admitted.facts, position)
        if problem:
            self.leave(self._admitted.session.stopped or problem)
        note_decider(decides=self._link.news.decides)
        message = f"the job is finished at batch {position:,}"
        if not has_seen_result and not continues:
            message += ". The script has neither evaluated nor saved its model since its last step"
        if self._pacing.missed > MAX_FINAL_LAG:
            message += (
                f". This worker has not trained {self._pacing.missed:,} of them, so its checkpoints from that time "
                "hold later weights"
            )
        show(message)
        self.close("done", contribute=False)
        note_finish()
        note_unfinished(is_unfinished=False)

    def abandon(self, reason: str) -> None:
        """Leave after an error or a signal. A step may be half done, so nothing more is sent."""
        batch = self._turns.batch
        message = f"this worker leaves the job ({reason})"
        has_failed = not self.interruptions.signal_name
        if has_failed and batch is not None and batch.size < batch.whole:
            message += (
                f". Its last batch had {batch.size:,} of the {batch.whole:,} examples that the script has alone"
            )
        elif has_failed and self.replay.repeated_calls:
            message += (
                ". It was passing through another worker's batch, for which its modules return recorded outputs "
                "and its gradients are zero. If the script cannot do that, use `anabranch.share`"
            )
        self.close(reason, contribute=False)
        show(message)

    def leave(self, reason: str) -> NoReturn:
        show(f"this script ends without the job's result ({reason})")
        self.close(reason, contribute=not self._pauses.is_paused and not self.must_restart)
        raise SystemExit(UNFINISHED)

    def close(self, reason: str, *, contribute: bool) -> None:
        if self.is_open:
            self.is_open = False
            self._stack.close()
            self._admitted.session.close(reason, contribute=contribute, final_s=0)
