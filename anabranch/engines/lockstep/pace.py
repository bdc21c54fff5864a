"""Measures where the time of a worker's steps goes in lockstep, for the division of the steps and for the planner."""

from __future__ import annotations

import time
from collections import deque
from statistics import median

from anabranch.queue.protocol.messages import Deal

SAMPLES = 5
MIN_SAMPLES = 3  # so that a median outvotes one slow step
LONG_PART_S = 3.0  # No short disturbance distorts such a part, and waiting for two more would cost many seconds.
UNSEEN_SLOWDOWN = 2.0  # The later examples of a step may be longer than its first ones.
FIRST_IDLE_STEPS = 8  # A worker without a part forgets its speed after so many steps, and then after twice as many.


class StepPace:
    """Times a worker's steps. Call `await_deal`, `begin_part`, `end_part` and `end_exchange` in each of them.

    A step has three stretches: the *part* gives the gradient, the *exchange* ends with the sum, and in the *rest*,
    the script clips, steps and logs. Medians leave out the steps with an evaluation, a compilation or a failure.
    """

    def __init__(self, batch: int, micro_batch: int) -> None:
        self._batch = batch
        self._micro_batch = micro_batch
        self._since = time.monotonic()  # the beginning of the current stretch
        self._is_in_rest = False
        self._parts = 0  # that had examples
        self._examples = 0  # of the last part
        self._speeds: deque[float] = deque(maxlen=SAMPLES)  # of the parts alone, in examples per second
        self._largest = 0, 0.0  # the most examples that it has trained at once, and their best speed
        self._rests_s: deque[float] = deque(maxlen=SAMPLES)
        self._exchanges_s: deque[float] = deque(maxlen=SAMPLES)
        self._exchange_kind: object = None
        self._idle_steps = 0
        self._max_idle_steps = FIRST_IDLE_STEPS

    def _end_stretch(self) -> float:
        began = self._since
        self._since = time.monotonic()
        return max(self._since - began, 1e-6)

    def await_deal(self) -> None:
        if self._is_in_rest:
            self._rests_s.append(self._end_stretch())
        self._is_in_rest = False

    def note_pause(self) -> None:
        """The script evaluates or saves before its next step."""
        self._is_in_rest = False

    def begin_part(self, deal: Deal) -> None:
        self._end_stretch()
        kind = deal.replicas, deal.codec, deal.parts  # With other parts, another worker waits for the last one.
        if self._exchange_kind != kind:
            self._exchange_kind = kind
            self._exchanges_s.clear()

    @property
    def has_timed_a_part(self) -> bool:
        return self._parts > 0

    def first_estimate(self, trained: int) -> float:
        """Return a cautious speed with the whole batch, once the device has `trained` examples of the first part.

        The host may give up lockstep for good because of it, so the other examples count as slower than these.
        """
        example_s = max(time.monotonic() - self._since, 1e-6) / trained
        return self._batch / (example_s * (trained + UNSEEN_SLOWDOWN * max(0, self._batch - trained)))

    def end_part(self, examples: int) -> None:
        """The caller has waited for its device. The first part may have compiled, so the second replaces it."""
        seconds = self._end_stretch()
        if examples:
            self._parts += 1
            if self._parts == 2:
                self._speeds.clear()
            self._examples = examples
            self._speeds.append(examples / seconds)
            self._largest = max(self._largest, (min(examples, self._micro_batch), examples / seconds))
        self._idle_steps = 0 if examples else self._idle_steps + 1
        if self._idle_steps >= self._max_idle_steps:  # Its machine may have been busy. It then counts as average.
            self._max_idle_steps *= 2
            self._speeds.clear()

    def end_exchange(self) -> None:
        self._exchanges_s.append(self._end_stretch())
        self._is_in_rest = True

    @property
    def exchange_s(self) -> float:
        """The usual time from this worker's gradient to the sum, or 0 if that is not known yet."""
        return median(self._exchanges_s) if len(self._exchanges_s) >= MIN_SAMPLES else 0.0

    def speeds(self) -> tuple[float, float]:
        """Return the examples per second with the present part and with the whole batch. Each is 0 while unknown.

        The first needs more evidence: a worker that seems slow may get no part, and could then not show its speed.
        """
        if not self._speeds:
            return 0.0, 0.0
        speed = median(self._speeds)
        size, best = self._largest
        # A GPU may need no longer for a larger piece. Beyond that, the machine has slowed down since.
        whole = max(speed, min(best, speed * size / self._examples))
        rest_s = median(self._rests_s or [0.0])
        part_s = self._examples / speed
        is_known = len(self._speeds) >= MIN_SAMPLES or (self._parts > 1 and part_s >= LONG_PART_S)
        with_part = self._examples / (rest_s + part_s) if is_known else 0.0
        return with_part, self._batch / (rest_s + self._batch / whole)
