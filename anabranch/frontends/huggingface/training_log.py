"""Gives the `Trainer`'s log its losses and totals also for the steps that this worker has only passed through."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from anabranch.engines.job_worker.log_history import LogHistory
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.frontends.huggingface.micro_steps import LoggedLoss
from anabranch.workers.common.patching import wrap


class TrainingLog:
    """Patches the Trainer's `log` until `stack` closes, to add the losses of steps that other workers trained.

    Call `prepare` whenever a callback asks for an entry.
    """

    def __init__(self, trainer: Any, worker: JobWorker, loss: LoggedLoss, stack: ExitStack) -> None:
        self._trainer = trainer
        self._worker = worker
        self._loss = loss
        is_by_steps = trainer.args.logging_strategy == "steps"
        self._history = LogHistory(worker, "step", trainer.state.logging_steps if is_by_steps else worker.epoch_steps)
        self._step = 0  # of the entry that is due
        self._covered_steps = 0  # by that entry, or 0 if none is due
        self._others_entry: dict[str, Any] | None = None  # that replaces it
        wrap(stack, trainer, "log", self._log)

    def prepare(self, step: int) -> bool:
        """Return whether the Trainer can log an entry after this step of the job."""
        worker = self._worker
        covered_steps = self._trainer.state.global_step - self._trainer._globalstep_last_logged
        self._others_entry = None
        if covered_steps > 0 and not self._loss.is_new:
            self._others_entry = self._history.get(step)
            if self._others_entry is None and worker.step - step < covered_steps:
                # The others are only about to log it, so this worker's last loss, or else theirs, is recent.
                self._others_entry = {} if worker.has_trained else self._history.get(step - covered_steps)
        can_log = covered_steps > 0 and (self._loss.is_new or self._others_entry is not None)
        self._step = step
        self._covered_steps = covered_steps if can_log else 0
        self._loss.is_new = False
        return can_log

    def _log(self, original: Callable[..., None], logs: dict[str, Any], *args: Any, **named: Any) -> None:
        """Log the training loss. Share this worker's own entry, or use another worker's if it has none."""
        from transformers.trainer import Trainer

        trainer = self._trainer
        covered_steps = self._covered_steps
        if not covered_steps or "loss" not in logs:
            original(logs, *args, **named)
            return
        self._covered_steps = 0
        if self._others_entry is None:
            length = len(trainer.state.log_history)
            original(logs, *args, **named)
            for entry in trainer.state.log_history[length : length + 1]:
                metrics = {name: value for name, value in entry.items() if name not in ("step", "epoch")}
                self._history.add(self._step, metrics)
            return
        entry = self._others_entry or logs
        trainer._total_loss_scalar += (entry.get("loss", logs["loss"]) - logs["loss"]) * covered_steps
        self._loss.unknown_steps = 0
        Trainer.log(trainer, entry, *args, **named)  # A subclass would average the outputs of its own batches.


@dataclass
class _Total:
    """A Trainer's count of tokens or operations, split into this worker's part and an estimate of the others'."""

    before_step: float
    own: float = 0.0  # counted by the Trainer in this worker's steps
    of_others: int = 0  # added by us, as an estimate of the other workers' steps

    def estimate(self, now: float, others_per_own: float) -> int:
        """Return what to add to the counter, which has the value `now` after a step."""
        self.own = self.own + now - self.before_step
        previous = self.of_others
        self.of_others = round(self.own * others_per_own)
        return self.of_others - previous


class Totals:
    """Scales a Trainer's token and FLOP counts to the whole job. It must see every step, whoever trains it."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._tokens = _Total(trainer.state.num_input_tokens_seen)
        self._operations = _Total(trainer.current_flos)
        self._own_steps = 0.0
        self._steps = 0

    def begin_step(self) -> None:
        self._tokens.before_step = self._trainer.state.num_input_tokens_seen
        self._operations.before_step = self._trainer.current_flos

    def end_step(self, share: float) -> None:
        """Count a step of the job, of which this worker has trained this `share`."""
        self._own_steps += share
        self._steps += 1
        others_per_own = 0.0
        if self._own_steps:
            others_per_own = self._steps / self._own_steps - 1
        trainer = self._trainer
        state = trainer.state
        state.num_input_tokens_seen += self._tokens.estimate(state.num_input_tokens_seen, others_per_own)
        trainer.current_flos += float(self._operations.estimate(trainer.current_flos, others_per_own))
