"""Leaves an unchanged loop to one worker if several are measurably slower, whatever the cause.

The *pace* is the time that the script's batches and evaluations would take on the fastest worker, divided by the time
that they have taken. That estimate misses some of the script's own work, such as starting a loader. So a pace below 1
only begins a trial with one worker, and the two measurements decide.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from anabranch.queue.protocol.messages import LoopTimes

MIN_WINDOW_S = 60.0
MIN_WINDOW_STEPS = 128  # In fewer, a job is still earning its stride.
TOLERANCE = 0.03
FIRST_HOLD_WINDOWS = 16  # The others are tried again after so many windows, and after twice as many the next time.


@dataclass
class PaceCheck:
    """Call `observe` with the reports of one worker that trains.

    Attributes:
        slow_pace: The pace of several workers for which only one trains now, or None.
        lone_pace: The pace that several workers must reach.
    """

    slow_pace: float | None = None
    lone_pace: float = 1.0
    hold_windows: int = FIRST_HOLD_WINDOWS
    held_windows: int = 0
    workers: list[int] = field(default_factory=list)  # that have trained in this window
    began: LoopTimes | None = None

    @property
    def wants_one_worker(self) -> bool:
        return self.slow_pace is not None

    def observe(self, workers: list[int], times: LoopTimes, batch_s: float, accumulation: int) -> None:
        """`batch_s` is the fastest worker's time for a whole batch."""
        if self.began is None or workers != self.workers:
            self.workers = workers
            self.began = times
        elapsed_s = times.elapsed_s - self.began.elapsed_s
        batches = times.batches - self.began.batches
        if elapsed_s < MIN_WINDOW_S or batches < MIN_WINDOW_STEPS * accumulation:
            return
        alone_s = batches * batch_s + times.script_s - self.began.script_s
        needed_s = (1 - TOLERANCE) * self.lone_pace * elapsed_s
        if len(workers) == 1:
            self._after_lone_window(alone_s / elapsed_s)
        elif alone_s + times.wait_s < needed_s:
            self.slow_pace = alone_s / elapsed_s
            self.held_windows = 0
        elif alone_s < needed_s:
            return  # The window may just have one pause too many, so it continues.
        self.began = times

    def _after_lone_window(self, pace: float) -> None:
        if self.slow_pace is None:
            return
        self.lone_pace = min(1.0, pace)
        self.held_windows += 1
        if pace <= self.slow_pace:
            self.slow_pace = None
        elif self.held_windows >= self.hold_windows:
            self.slow_pace = None
            self.hold_windows *= 2
