"""Measures how long a trainer's workers wait for their links at its evaluations, which `spares.py` weighs.

The waits are counted in transfers of a whole update, so that they also predict those of a group with other links.
"""

from __future__ import annotations

from dataclasses import dataclass

MIN_STEPS = 128  # A single early evaluation says nothing about their frequency.
MAX_INTERVAL_S = 2.0  # After a longer gap, the host does not know what the workers have done.


@dataclass
class EvaluationWaits:
    """Call `observe` regularly while several workers train on slow links, and `interrupt` otherwise."""

    steps: float = 0.0
    transfers: float = 0.0
    waiting_s: float = 0.0
    evaluating_s: float = 0.0
    last: tuple[float, float] | None = None  # the time and the job's step

    @property
    def transfers_per_step(self) -> float:
        """It is 0 if the evaluations are longer than the waits, because dividing them may win that time back."""
        if self.steps < MIN_STEPS or self.evaluating_s > self.waiting_s:
            return 0.0
        return self.transfers / self.steps

    def observe(self, now: float, step: float, update_s: float, *, is_waiting: bool, is_evaluating: bool) -> None:
        last_at, last_step = self.last or (now, step)
        self.last = now, step
        self.steps += step - last_step
        elapsed_s = min(MAX_INTERVAL_S, now - last_at)
        if is_waiting:
            self.waiting_s += elapsed_s
            self.transfers += elapsed_s / update_s
        elif is_evaluating:
            self.evaluating_s += elapsed_s

    def interrupt(self) -> None:
        self.last = None
