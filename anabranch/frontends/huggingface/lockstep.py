"""Lets the `Trainer`'s own loop make every step of a job in lockstep.

The Trainer gets this worker's pieces of a step, padded to its usual number of micro-batches. The last call of
`training_step` leaves the sum of all workers' gradients in the parameters. The Trainer then unscales, clips, steps
and logs as it does alone.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from anabranch.engines.job_worker.lockstep import Backward, LockstepWorker
from anabranch.engines.lockstep.pieces import Piece
from anabranch.frontends.huggingface.micro_steps import MicroSteps, Padding
from anabranch.frontends.huggingface.shared_loop import Emit, SharedLoop
from anabranch.identity.script import Script
from anabranch.workers.session.participation import Participation


def new_worker(trainer: Any, session: Participation, script: Script, stack: ExitStack) -> LockstepWorker:
    """Join the job, in lockstep if that is possible."""

    def counts_tokens(batch: Any) -> bool:
        return trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)[1] is not None

    holders = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler]
    collects_itself = getattr(trainer.get_batch_samples, "__module__", "") != "transformers.trainer"
    optimizer = str(getattr(trainer.args.optim, "value", trainer.args.optim))
    obstacle = ""
    if "lomo" in optimizer or optimizer.endswith("_layerwise"):
        obstacle = "steps its optimizer within the backward pass"
    holders = [one for one in holders if one is not None]
    worker = LockstepWorker(session, script, stack, holders, obstacle=obstacle, counts_tokens=counts_tokens)
    if collects_itself and worker.is_lockstep and not script.whole_steps:
        worker.keep_steps_whole("the trainer collects a step's batches itself, and may compare or reorder them")
    return worker


class _UnloggedLoss:
    """The sum of the losses since the Trainer's last log entry. A joining worker gets it with its snapshot."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._logged_step = 0
        self._counted = 0.0  # by this worker's Trainer
        self._missing = 0.0  # of the steps that it has only passed through

    def _follow_log(self) -> None:
        if self._logged_step != self._trainer._globalstep_last_logged:
            self._logged_step = self._trainer._globalstep_last_logged
            self._counted = 0.0
            self._missing = 0.0

    def count(self, loss: float) -> float:
        """Return what the Trainer must count for a step with this loss."""
        self._follow_log()
        loss += self._missing
        self._missing = 0.0
        self._counted += loss
        return loss

    def state_dict(self) -> dict[str, Any]:
        self._follow_log()
        return {"logged_step": self._logged_step, "sum": self._counted + self._missing}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._follow_log()
        if state["logged_step"] == self._logged_step:
            self._missing = state["sum"] - self._counted


class LockstepSteps(MicroSteps):
    """The `MicroSteps` of a job in lockstep. It acts as its base class does once the job has local steps.

    Attributes:
        on_abandoned: Called if this worker must pass through a step after it has begun it.
    """

    _worker: LockstepWorker

    def __init__(self, trainer: Any, callback: Any, worker: LockstepWorker, stack: ExitStack) -> None:
        super().__init__(trainer, callback, worker, stack)
        self.on_abandoned: Callable[[], None] = lambda: None
        self._calls_left = 0  # of `training_step`, in the current step
        self._is_own = False
        self._untrained: list[Piece] = []
        self._items: Any = None  # the Trainer's `num_items_in_batch`
        self._last_loss = 0.0
        self._unlogged = _UnloggedLoss(trainer)
        worker.holders.append(self._unlogged)
        if trainer.accelerator.scaler is not None:  # It begins with its first loss, which a worker may never have.
            trainer.accelerator.scaler.scale(self.loss.current)

    @property
    def is_own(self) -> bool:
        return self._is_own if self._worker.is_lockstep else super().is_own

    def reset(self, count_alone: int) -> None:
        super().reset(count_alone)
        self._calls_left = count_alone
        self._is_own = False

    def begin_own(self) -> None:
        """Begin the step for which the worker has its turn."""
        self._is_own = True
        self._untrained = self._worker.weighted_pieces
        if self._untrained:
            self._count_items(self._worker.pieces)
        self.batches = [piece.batch for piece in self._untrained]

    def _training_step(self, original: Callable[..., Any], model: Any, inputs: Any, *more: Any, **named: Any) -> Any:
        """Return the whole step's loss for its last micro-batch, or the previous one in a skipped step."""
        if not self._worker.is_lockstep:
            return super()._training_step(original, model, inputs, *more, **named)
        self.is_in_padding = isinstance(inputs, Padding)
        backward = partial(self._backward, partial(original, model))
        if not self.is_in_padding:
            self._worker.train_piece(self._untrained.pop(0), backward)
        self._calls_left -= 1
        if self._calls_left:
            return torch.zeros_like(self.loss.current)
        if self._is_own:
            self._sum_gradients(backward)
        return torch.full_like(self.loss.current, self._unlogged.count(self._last_loss))

    def _sum_gradients(self, backward: Backward) -> None:
        def prepare(pieces: list[Piece]) -> Backward:
            self._count_items(pieces)
            return backward

        optimizer = self._trainer.optimizer
        if callable(getattr(optimizer, "train", None)):  # A worker without a part never reaches the Trainer's call.
            optimizer.train()
        total = self._worker.sum_trained_pieces(prepare)
        if total is None:
            self._is_own = False
            self.batches = []
            self.on_abandoned()
        else:
            self._last_loss = total.loss
            self.loss.current = torch.full_like(self.loss.current, total.loss)

    def _count_items(self, pieces: list[Piece]) -> None:
        """Move the own pieces to the device, and count the step's tokens as the Trainer does alone."""
        self._callback.begin_step([piece.batch for piece in pieces if piece.is_own])
        loaded = (next(self._on_device([piece.batch])) if piece.is_own else piece.batch for piece in pieces)
        batches, self._items = self._get_batch_samples(loaded, len(pieces), self._trainer.args.device)
        for piece, batch in zip(pieces, batches, strict=True):
            piece.batch = batch

    def _backward(self, training_step: Callable[..., torch.Tensor], piece: Piece) -> torch.Tensor:
        """A loss may be divided by the step's tokens, or be the mean of its own batch.

        A piece gets its weight times those tokens as its divisor, so its weight is the right factor in both cases.
        """
        self._trainer.current_gradient_accumulation_steps = self._count_alone
        items = self._items
        return training_step(piece.batch, items if items is None or piece.weight == 1 else items * piece.weight)


class LockstepLoop(SharedLoop):
    """The `SharedLoop` of a job in lockstep. Until the job has local steps, it skips only those before it joins."""

    _worker: LockstepWorker
    _micro_steps: LockstepSteps

    def _new_micro_steps(self) -> MicroSteps:
        steps = LockstepSteps(self._trainer, self._callback, self._worker, self._stack)
        steps.on_abandoned = self._begin_skipped_step
        return steps

    def _begin_own_step(self) -> Any:
        if not self._worker.is_lockstep:
            return super()._begin_own_step()
        self._micro_steps.begin_own()
        return None

    def _report_step(self) -> None:
        if not self._worker.is_lockstep:  # Otherwise the host has counted the step.
            super()._report_step()

    def _on_step_end(self, emit: Emit) -> Any:
        if not self._worker.is_lockstep:
            return super()._on_step_end(emit)
        control = emit()  # After an overflow, all workers' schedules wait, as the script's does alone.
        self._worker.complete_step()
        return self._adjust(control)

    def _adjust(self, control: Any) -> Any:
        control = super()._adjust(control)
        if self._worker.is_lockstep and (control.should_evaluate or control.should_save):
            self._worker.await_snapshot(self._step)
            self.leave_if_necessary()
        return control
