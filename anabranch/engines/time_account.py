"""Measures where a worker's time goes, so that the host can compare the job with one machine."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from statistics import fmean

from anabranch.queue.protocol.messages import LoopTimes

RECENT_PAUSES = 4  # So many give the time of an evaluation.


class TimeAccount:
    """Measures how a worker's time divides into training, evaluating and waiting for the merged weights.

    Call `begin_wait` and `end_wait` around each wait for the merged weights, and `end_pause` before the next step.
    Positions count the batches of an unchanged loop, or else the job's steps.
    """

    def __init__(self, position: int, clock: Callable[[], float] = time.monotonic, *, epoch_batches: int = 0) -> None:
        """Until the first pause, one is expected after `epoch_batches`."""
        self._clock = clock
        self._began_at = clock()
        self._first_position = position
        self._script_s = 0.0  # of the evaluations and saves that have ended
        self._script_since: float | None = None  # when the script began its current one
        self._pause_position = position  # of the last pause
        self._pause_batches = epoch_batches  # between the last two
        self._wait_s = 0.0
        self._is_late = True
        self._saved_s = 0.0
        self._pauses = 0
        self._ended_position: int | None = None  # of the last pause that has ended
        self._recent_s: deque[float] = deque(maxlen=RECENT_PAUSES + 1)  # what the last ones would take alone
        self._open_s: float | None = None  # the same for the present pause, so far

    def note_step(self, position: int, *, is_catching_up: bool) -> None:
        """A late worker's count begins where it reaches the job. Its quick way there would look like a speed-up."""
        self._is_late = self._is_late and is_catching_up
        if self._is_late:
            self._began_at = self._clock()
            self._first_position = position
            self._script_s = 0.0
            self._saved_s = 0.0
            self._pauses = 0

    def begin_wait(self) -> None:
        self._count_script_time()

    def end_wait(self, position: int, waited_s: float, *, is_training: bool) -> None:
        """The script may pause several times at one position, as for an evaluation and then for a save."""
        if position != self._pause_position:
            self._pause_batches = position - self._pause_position
            self._pause_position = position
            if is_training:
                self._wait_s = 0.0
        if is_training:  # A spare keeps its last measurement, which says what its return would cost.
            self._wait_s += waited_s
        self._script_since = self._clock()

    def note_saving(self, seconds: float) -> None:
        """Other workers have computed batches of this pause, for which this one would have needed so long."""
        self._saved_s += seconds
        self._open_s = (self._open_s or 0.0) + seconds

    def note_script_time(self, seconds: float) -> None:
        self._script_s += seconds
        self._open_s = (self._open_s or 0.0) + seconds

    def end_pause(self) -> None:
        self._count_script_time()
        if self._open_s is None:
            return
        if self._ended_position != self._pause_position:
            self._ended_position = self._pause_position
            self._pauses += 1
            self._recent_s.append(0.0)
        self._recent_s[-1] += self._open_s
        self._open_s = None

    def _count_script_time(self) -> None:
        if self._script_since is not None:
            self.note_script_time(self._clock() - self._script_since)
            self._script_since = None

    def times(self, position: int) -> LoopTimes:
        """Return the report for a worker that has reached this position."""
        script_s = self._script_s
        if self._script_since is not None:
            script_s += self._clock() - self._script_since
        ended_s = list(self._recent_s)
        pauses = self._pauses
        if position == self._ended_position:  # The script may pause here again, as after a predicted pause.
            ended_s.pop()
            pauses = max(0, pauses - 1)
        return LoopTimes(
            batches=max(0, position - self._first_position),
            elapsed_s=max(0.0, self._clock() - self._began_at),
            script_s=script_s,
            wait_s=self._wait_s,
            pause_batches=max(self._pause_batches, position - self._pause_position, 1),
            saved_s=self._saved_s,
            pauses=pauses,
            evaluation_s=fmean(ended_s[-RECENT_PAUSES:] or [0.0]),
        )
