"""Keeps the `TimeAccount` of a trainer or of `share`, whose positions are the steps of the whole job."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from anabranch.engines.time_account import TimeAccount
from anabranch.queue.protocol.messages import LoopTimes


class JobTimes:
    """Measures a job worker's time in training, waiting and evaluating.

    All that the script does between two of this worker's steps is one pause, although the job may move on.

    Attributes:
        joining_since: When the worker began to join, until its first step. That time counts as elapsed.
    """

    def __init__(
        self, position: Callable[[], int], epoch_steps: int, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.joining_since: float | None = None
        self._joining_s = 0.0
        self._position = position
        self._epoch_steps = epoch_steps
        self._real_clock = clock
        self._outage_s = 0.0
        self._account = TimeAccount(0, self._clock, epoch_batches=epoch_steps)
        self._has_stepped = False
        self._paused_at: int | None = None
        self._open_blocks = 0  # An evaluation may contain a save.
        self._marked_since: float | None = None

    def _clock(self) -> float:
        return self._real_clock() - self._outage_s

    def note_outage(self, seconds: float) -> None:
        """A wait for the server says nothing about the job's pace."""
        self._outage_s += seconds

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surround a wait for the merged weights, or for the other workers of an evaluation."""
        began = self._clock()
        self._account.begin_wait()
        yield
        self._note_pause(self._clock() - began)

    def set_paused(self, *, is_paused: bool) -> None:
        """Call this before and after the script's evaluation or save."""
        self._account.begin_wait()
        self._open_blocks += 1 if is_paused else -1
        self._note_pause()

    def _note_pause(self, waited_s: float = 0.0) -> None:
        if self._paused_at is None:
            self._paused_at = self._position()
        self._account.end_wait(self._paused_at, waited_s, is_training=True)
        if not self._open_blocks:
            self._account.begin_wait()

    def note_saving(self, seconds: float) -> None:
        """This worker would have needed so much longer for an evaluation without the others."""
        if seconds > 0:
            self._account.begin_wait()
            self._note_pause()
            self._account.note_saving(seconds)

    def begin_step(self) -> None:
        if self.joining_since is not None:
            self._joining_s = self._real_clock() - self.joining_since
            self.joining_since = None

    def mark_step(self) -> None:
        """The script may evaluate or save within the current step, which only its duration will show."""
        self._marked_since = self._clock()

    def end_step(self, usual_s: float) -> None:
        """`usual_s` is the time of such a step, or 0 if it is not known."""
        if self._marked_since is not None and self._paused_at is None:
            excess_s = self._clock() - self._marked_since - usual_s
            if excess_s > usual_s > 0:
                self._note_pause()
                self._account.note_script_time(excess_s)
        self._account.end_pause()
        self._marked_since = None
        self._paused_at = None
        if not self._has_stepped:  # The first step includes compiling, and a late worker's way to the job.
            self._has_stepped = True
            self._account = TimeAccount(self._position(), self._clock, epoch_batches=self._epoch_steps)

    def begin_again(self) -> None:
        """A new host must not take the time of its move for slow training."""
        self._has_stepped = False
        self._joining_s = 0.0
        self._account = TimeAccount(0, self._clock, epoch_batches=self._epoch_steps)

    def report(self) -> LoopTimes:
        if not self._has_stepped:
            return self._account.times(0)
        times = self._account.times(self._position())
        return times.model_copy(update={"elapsed_s": times.elapsed_s + self._joining_s})
