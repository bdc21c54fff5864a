"""Predicts a job's next pause from its last two, as for a script that evaluates after each epoch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass
class PauseForecast:
    """Predicts a job's next evaluation or save. Positions count an unchanged loop's batches or a trainer's steps.

    Attributes:
        last: The position of the last pause.
        batches: The distance between the last two, or 0 before the first.
    """

    last: int = 0
    batches: int = 0

    def note_pause(self, position: int) -> None:
        if position > self.last:
            self.batches = position - self.last
            self.last = position

    def is_within(self, batches: float, position: float) -> bool:
        """Whether a pause is expected at most so many batches after this position."""
        return self.batches > 0 and 0 <= self.last + self.batches - position <= batches
