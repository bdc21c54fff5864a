"""Lets a `share` loop make the script's own steps together with the other workers.

A plain loop cannot train another part of a step that it has begun. No replica may therefore cause a new deal while
another one is within a step, and so all of them wait for snapshots after the same steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any

from anabranch.engines.job_worker.lockstep import LockstepWorker
from anabranch.engines.lockstep.holders import LoopOptimizer
from anabranch.engines.lockstep.pieces import Piece
from anabranch.frontends.share_loop.guards.settings import SettingsGuard
from anabranch.frontends.share_loop.share_setup import ShareSetup
from anabranch.frontends.share_loop.step import LoopStep
from anabranch.frontends.unchanged_loop.patches.backward import watch_passes
from anabranch.frontends.unchanged_loop.stepping.summed_gradients import SummedGradients
from anabranch.identity.script import Script
from anabranch.workers.session.participation import Participation

SNAPSHOT_STEPS = 16  # Of the epochs or intervals that end within so many steps, only the first gets a snapshot.
UNEQUAL_LABELS = "their examples have unequal numbers of labels"


def new_worker(session: Participation, script: Script, stack: ExitStack) -> LockstepWorker:
    """Join the job, in lockstep if that is possible."""
    obstacle = "" if script.draws is None else "draws its batches with a function"
    worker = LockstepWorker(session, script, stack, [], obstacle=obstacle, can_repeat=False)
    worker.needs_a_batch = True
    return worker


def gets_snapshot(step: int, interval: int) -> bool:
    """Whether the replicas wait for a snapshot after this step, which ends an epoch or interval of that length."""
    return step // SNAPSHOT_STEPS > (step - interval) // SNAPSHOT_STEPS


class LoopReplica:
    """Chooses and weighs the micro-batches of a `share` loop in lockstep, and waits for its snapshots.

    The loop calls `await_step` before it waits for work, `begin_step` for each step that this worker makes, and
    `end_step` and `end_epoch` for all that it passes.

    Attributes:
        gradients: Follows the script through the step that `begin_step` has begun.
    """

    def __init__(self, setup: ShareSetup, worker: LockstepWorker, settings: SettingsGuard, stack: ExitStack) -> None:
        self._setup = setup
        self._worker = worker
        self._place = ""  # where the script is, if it publishes or loads a snapshot now
        self._reports: list[tuple[int, Any, Any]] = []  # that wait for the end of the step
        self.gradients = SummedGradients(worker, stack, seems_complete=lambda: False)
        watch_passes(self.gradients, stack)
        for optimizer in worker.optimizer_step.optimizers:
            worker.holders.append(LoopOptimizer(optimizer, lambda: self._place, settings.own))
        worker.holders.append(worker.scalers)
        self._label_counts: set[float] = set()  # per example
        self._compare_labels_of_rows(worker.sample)

    # --- a step -------------------------------------------------------------------------------------------

    def await_step(self) -> None:
        self._place = "before a step"

    def begin_step(self, step: LoopStep, size: int, treatment: str, on_dropped: Callable[[], None]) -> list[Any]:
        """Return this worker's batches of a step that has `size` alone. `normalization.py` gives the `treatment`.

        Unless the script is known to divide each loss by a constant, it also gets the other workers' micro-batches,
        with the weight 0. That saves no time, but any count of the step's tokens is then the one that it has alone.
        """
        worker = self._worker
        self._place = "within a step"
        self._compare_labels_of_pieces()
        count = worker.epoch_position(step.number).micro_batches
        is_filled = size > 1 and treatment != "scale"
        pieces = worker.take_all_micro_batches(count) if is_filled else worker.take_pieces()
        factor = 1.0
        if treatment != "keep":  # A loop by steps expects `size` micro-batches even where the job's epoch has ended.
            factor = size / count
            if is_filled:
                pieces += [Piece(worker.sample_batch(), [], number, weight=0.0) for number in range(count, size)]
        worker.optimizer_step.begin()  # Rehearsals may have come since the deal.
        self.gradients.begin([factor * piece.weight for piece in pieces], on_dropped, shows_loss=size == 1)
        return [piece.batch for piece in pieces]

    def _compare_labels_of_rows(self, batch: Any) -> None:
        """Look at a sample before the first deal, since a deal that has been taken cannot be changed."""
        if (
            isinstance(batch, Mapping)
            and self._worker.tokens.count_labels(batch) is not None
            and batch["labels"].ndim
        ):
            for row in batch["labels"].split(1):
                self._compare_labels({"labels": row}, 1)

    def _compare_labels_of_pieces(self) -> None:
        for piece in self._worker.pieces:
            if piece.is_divided:
                self._compare_labels(piece.batch, len(piece.items))

    def _compare_labels(self, batch: Any, examples: int) -> None:
        """Nothing shows whether the loss is a mean over the examples or over their labels, if those differ."""
        labels = self._worker.tokens.count_labels(batch)
        if labels is not None:
            self._label_counts.add(labels / examples)
        if len(self._label_counts) > 1:
            self._worker.keep_micro_batches_whole(UNEQUAL_LABELS)

    # --- snapshots and evaluations ------------------------------------------------------------------------

    def end_step(self, step: LoopStep) -> None:
        """Give the run the weights that the script may have evaluated or saved in a marked step.

        That cannot happen earlier, since the snapshot needs the gradient scaler's update after the optimizer's step.
        """
        every = self._setup.every
        if every and step.is_marked and step.advances and gets_snapshot((step.number + 1) // every * every, every):
            self._await_snapshot(step.number + 1)
        self._send_reports()

    def end_epoch(self, step: int) -> None:
        """Give the run the weights that the script may now evaluate or save."""
        if gets_snapshot(step, self._setup.epoch_steps):
            self._await_snapshot(step)

    def _await_snapshot(self, step: int) -> None:
        self._place = "at a pause"
        self._worker.await_snapshot(step)

    def report(self, step: int, loss: Any, score: Any, *, is_in_step: bool) -> None:
        """Report an evaluation, once the run has any snapshot that it will get of those weights."""
        self._reports.append((step, loss, score))
        if not is_in_step or step == self._worker.snapshot_step:
            self._send_reports()

    def _send_reports(self) -> None:
        worker = self._worker
        for step, loss, score in self._reports:
            # The run must not rank a checkpoint by the loss of other weights.
            worker.evaluation.begin(step, ranked=worker.finished or step == worker.snapshot_step, waits=False)
            worker.evaluation.report(step, loss, score)
        self._reports.clear()

    def stop(self, step: int, reason: str) -> None:
        """End the job for all workers. A step that has its sum counts, even if the script has left it unfinished."""
        self._worker.stop(max(step, self._worker.held_step or 0), reason)
        self._send_reports()
