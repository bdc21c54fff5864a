"""Scales the `Trainer`'s counts of tokens and operations from one worker's steps to the whole job's."""

from __future__ import annotations

from typing import Any


class Totals:
    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._before = self._read()
        self._own = [0.0, 0.0]
        self._added = [0.0, 0.0]
        self._parts = 0.0
        self._steps = 0

    def _read(self) -> list[float]:
        return [self._trainer.state.num_input_tokens_seen, self._trainer.current_flos]

    def begin_step(self) -> None:
        self._before = self._read()

    def end_step(self, part: float) -> None:
        """Count a step of the job, of which this worker has trained this `part`."""
        self._parts = self._parts + part
        self._steps = self._steps + 1
        self._own = [
            own + now - before for own, now, before in zip(self._own, self._read(), self._before, strict=True)
        ]
        others = [round(own * (self._steps / self._parts - 1)) if self._parts else 0 for own in self._own]
        self._trainer.state.num_input_tokens_seen += int(others[0] - self._added[0])
        self._trainer.current_flos += others[1] - self._added[1]
        self._added = [float(total) for total in others]
