"""`SliceWorker`, one process's part in the job of an unchanged loop."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NoReturn

import torch

from anabranch.frontends.every_step import ending
from anabranch.frontends.every_step.admission import Admitted
from anabranch.frontends.every_step.advice import Advice, warn_of_a_shared_folder
from anabranch.frontends.every_step.batches import BatchTracker
from anabranch.frontends.every_step.decisions import RateCheck, share_plateau_metrics
from anabranch.frontends.every_step.draws import RandomStates
from anabranch.frontends.every_step.guards import Guards
from anabranch.frontends.every_step.link import JobNews
from anabranch.frontends.every_step.loaders import LoaderPass, SlicedBatch
from anabranch.frontends.every_step.pacing import Pacing
from anabranch.frontends.every_step.pauses import Pauses
from anabranch.frontends.every_step.registry import Trained
from anabranch.frontends.every_step.signs import SAVING_SIGNS, Habits, Rhythm, Sign, watch_signs
from anabranch.frontends.every_step.slices import Slicer
from anabranch.frontends.every_step.steps import SlicedSteps
from anabranch.job.departure import UNFINISHED
from anabranch.job.selection import note_finish
from anabranch.launch.hook.options import note_decider, note_unfinished
from anabranch.workers.common.notes import show

MAX_FINAL_LAG = 8  # batches that a worker still makes after the job has ended


class SliceWorker:
    """`hooks.py` reports the script's actions, which come in this order for each step:

    1. `before_batch`, when the script asks for a batch. `choose` has sliced its indices then or earlier.
    2. `before_backward`, once or several times.
    3. `before_step` and `after_step`, for each optimizer. The step then ends, and updates are exchanged.

    `notice` interrupts the steps for an evaluation or a save. `finish` or `leave` ends this worker's part.

    Attributes:
        thread: The thread that trains. Others may call only `choose` and `is_training_batch`.
        steps: The number of steps so far.
        must_restart: Whether the script has loaded other weights, from which only a new job can continue.
    """

    def __init__(
        self, admitted: Admitted, trained: Trained, batches: BatchTracker, loss: str, post_hook: Callable[..., None]
    ) -> None:
        """`post_hook` is added to the optimizers, after those that scale their steps."""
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
        self._pacing = Pacing(admitted.link, admitted.limits, controls.store.accelerators)
        self._pauses = Pauses(controls, admitted.link)
        self._habits = Habits()
        self._rhythm = Rhythm(batches.position - len(batches.step_batches))
        self._rate_check = RateCheck(admitted.facts)
        self._advice = Advice(admitted.limits)
        self._last_loss: torch.Tensor | None = None
        self._trains_in_eval_mode = False
        self._has_paused = False  # since the last step
        self._is_after_pass = False  # Nothing has followed the end of a pass yet.
        self._was_void = False  # in the last step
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
        self.draws = RandomStates(admitted.seed, session.data_seed, self._stack)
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

    def choose(self, source: LoaderPass, indices: Any) -> tuple[Any, SlicedBatch]:
        whole = len(indices)
        if not self.is_training_batch(source) or not self._batches.may_slice:
            return indices, SlicedBatch(whole, whole)
        news = self._link.news
        limits = self._admitted.limits
        must_stay_whole = source.has_own_batches and not limits.splits_own_batches
        if not news.part:
            size = whole if must_stay_whole else min(whole, limits.void)
            return indices[:size], SlicedBatch(whole, size, is_void=True)
        # An epoch's short last batch stays whole, because each of its slices would be another shape.
        is_short = source.batch_size not in (None, whole)
        if must_stay_whole or is_short or not news.others or self._guards.loss_check.wants_whole_batch():
            return indices, SlicedBatch(whole, whole)
        own = indices[self._slicer.slice_of(whole, news.offset, news.part)]
        return own, SlicedBatch(whole, len(own))

    def before_batch(self, source: LoaderPass) -> None:
        if not self.is_training_batch(source):
            self.notice(Sign.OTHER_LOADER)
            return
        self._is_after_pass = False
        self._end_pending_step()
        if self._pauses.is_paused and not self._pauses.has_other_weights():
            self._resume()
        self.draws.use_own()

    def after_pass(self, source: LoaderPass) -> None:
        if self._batches.is_for_training(source) and not source.unused:
            self.draws.use_common()
            self._is_after_pass = not self._has_paused

    def check_skipped_slices(self) -> None:
        self._guards.check_skipped_slices()

    # --- steps --------------------------------------------------------------------------------------------

    def before_backward(self, loss: torch.Tensor, *, is_first: bool) -> None:
        """`is_first` says whether this is the first backward pass of the tracker's batch."""
        self._is_after_pass = False
        self.draws.use_own()
        batch = self._batches.batch
        if not is_first or batch is None:
            return
        self._last_loss = loss
        self._note_mode()
        if self._guards.loss_check.is_running:
            self._guards.loss_check.observe(batch, loss)
        if not self.optimizers.has_begun:
            self.optimizers.begin(batch, self._admitted.session.warmup_factor)

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Check `must_restart` afterwards."""
        self._is_after_pass = False
        if self.optimizers.has_stepped(optimizer):
            self._end_step()
        if self._pauses.has_other_weights() or self.optimizers.trains_further_parameters(optimizer):
            self.must_restart = True
        if self.must_restart:
            return
        if self._pauses.is_paused:
            self._resume()
        batch = self._batches.batch
        if not self.optimizers.has_begun and batch is not None:
            self.optimizers.begin(batch, self._admitted.session.warmup_factor)
        is_tiny = any(batch.is_void for batch in self._batches.step_batches)
        if is_tiny or not self._link.news.part or not self._link.has_weights:
            self.optimizers.void()
        elif self._was_void and not self._link.has_unmerged_work:
            self._pauses.show_base()  # The buffers have seen only tiny slices.

    def after_step(self) -> None:
        if self.optimizers.is_complete:
            self._end_step()

    def _end_pending_step(self) -> None:
        if self.optimizers.has_stepped() and not self.optimizers.is_stepping:
            self._end_step()

    def _end_step(self) -> None:
        batches = self._batches.end_step()
        is_void = self.optimizers.is_void
        self.optimizers.end(len(batches))
        self.steps += 1
        if self._admitted.controls.weight_checks.step_began_with_loaded_weights:
            self.must_restart = True
        if self.must_restart:
            return
        position = self._batches.position
        self._pacing.end_step(batches, is_void=is_void)
        if is_void:
            self._pass_step(position)
        else:
            self._count_step(batches)
        self._was_void = is_void
        self._pacing.report(position)
        self._compare_rates(position)
        self._pacing.await_others(position)
        self._follow(self._link.news, position)
        if self._rhythm.expects_pause(position) and not self.interruptions.signal_name:
            # The script may still update its moving average before it pauses, and then evaluates and saves that.
            self._pauses.begin(position, exact=False)
            self._pauses.end()
        source = self._batches.source
        if source is not None and source.is_exhausted and not source.unused and not self._batches.replayed:
            self.draws.use_common()  # A loader that reads ahead has ended before this step.
        self._pacing.begin_step()

    def _count_step(self, batches: list[SlicedBatch]) -> None:
        batch = self._batches.batch or SlicedBatch(1, 1)
        self._link.set_idle(is_idle=False)
        self._admitted.session.step(sum(one.size for one in batches) or batch.size, self._shown_loss(batch))
        self._guards.schedule_check.observe(batches, self.optimizers.rates())
        combines = self._batches.combines_loaders
        self._advice.after_training(batch, self._link.news, self._pacing.speed, combines_loaders=combines)

    def _shown_loss(self, batch: SlicedBatch) -> torch.Tensor | None:
        if self._last_loss is None or self.loss == "mean":
            return self._last_loss
        return self._last_loss / batch.size

    def _pass_step(self, position: int) -> None:
        """The model only follows the global one."""
        self._link.set_idle(is_idle=True)
        self._admitted.session.skip()
        self._admitted.controls.weight_checks.after_adoption()
        self._advice.after_passing(position, self._link.news)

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
        self._rhythm.note_pause(self._batches.position)
        self._pacing.discard_step_time()
        self._pacing.report(self._batches.position)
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
        batch = self._batches.batch
        message = f"this worker leaves the job ({reason})"
        if batch is not None and batch.size < batch.whole and not self.interruptions.signal_name:
            message += (
                f". Its last batch had {batch.size:,} of the {batch.whole:,} examples that the script has alone"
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
