"""Finds the step at which a falling learning rate will reach zero, whichever code sets it.

Only a line or a cosine points to an end. An exponential decay begins like a line, but its apparent end recedes by
half a step with each step. So an end counts once it has stayed in place while the fall has doubled in length.
"""

from __future__ import annotations

import math
from typing import NamedTuple

MAX_LINEAR_SHIFT = 0.2  # of a line's end, per step
MAX_COSINE_SHIFT = 0.1  # of a cosine's length, with each doubling
MIN_FALL = 1e-7  # A smaller share of the peak may be rounding.
CAUTION = 0.9  # Many schedules end at a tenth of their peak.


class _Lengths(NamedTuple):
    """The length of a learning-rate decay if it is linear and if it is a cosine, estimated after `steps` of it."""

    steps: int
    linear: float
    cosine: float


class DecayEnd:
    """Predicts the step at which a decaying learning rate reaches zero. Call `observe` after each step.

    Attributes:
        steps_left: Until the expected end. It is at most 0 if none is known.
    """

    def __init__(self) -> None:
        self.steps_left = 0.0
        self._peak = 0.0
        self._rate = 0.0
        self._steps: int | None = None  # since the rate has left its peak
        self._earlier: _Lengths | None = None

    def observe(self, rate: float) -> None:
        """Only changes of the rate are compared, so that a schedule by epochs has the same shape as one by steps."""
        self.steps_left -= 1
        if self._steps is not None:
            self._steps += 1
        if rate > self._rate:
            self._peak = rate
            self._steps = None
            self._earlier = None
        elif rate < self._rate:
            self._note_fall()
        self._rate = rate

    def _note_fall(self) -> None:
        """Extrapolate the rate's fall as a line and as a cosine, and trust the one whose end has stayed in place."""
        if self._steps is None:
            self._steps = 0
            return
        steps = self._steps
        earlier = self._earlier
        fall = 1 - self._rate / self._peak
        if fall < MIN_FALL or (earlier is not None and steps < 2 * earlier.steps):
            return
        lengths = _Lengths(steps, steps / fall, steps * math.pi / math.acos(1 - 2 * fall))
        self._earlier = lengths
        if earlier is None:
            return
        if abs(lengths.linear - earlier.linear) < MAX_LINEAR_SHIFT * (steps - earlier.steps):
            self._expect(CAUTION * lengths.linear - steps)
        elif abs(lengths.cosine / earlier.cosine - 1) < MAX_COSINE_SHIFT:
            self._expect(CAUTION * lengths.cosine - steps)

    def _expect(self, steps_left: float) -> None:
        """The end of a cosine seems to recede as the rate nears a floor above zero."""
        if self.steps_left <= 0 or steps_left < self.steps_left:
            self.steps_left = steps_left
