"""Scales the `Trainer`'s counts of tokens and operations from one worker's steps to the whole job's."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any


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
