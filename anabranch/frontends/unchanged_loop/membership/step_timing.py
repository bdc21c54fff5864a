"""Times a loop's steps, and tells the real batches of an accumulated step from its repetitions."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from anabranch.engines.step_clock import StepClock
from anabranch.frontends.unchanged_loop.membership.speed import BatchTimes


@dataclass
class _TimedStep:
    """The times of one step's backward passes, each with all that has happened since the one before."""

    trained: int = 0
    batches: int = 0
    real_passes_s: list[float] = field(default_factory=list)
    repeated_s: float = 0.0


class StepTiming:
    """Times a loop's steps for `speed`. Call `begin` and `end` around each, and `end_pass` after each backward."""

    def __init__(self, speed: BatchTimes, accelerators: Iterable[torch.device]) -> None:
        devices = list(accelerators)
        self._speed = speed
        self._clock = StepClock(devices)
        self._pass_clock = StepClock(devices)
        self._step = _TimedStep()
        self._steps: deque[_TimedStep] = deque()  # that the clock holds
        self._passes: deque[tuple[_TimedStep, bool]] = deque()  # the same, and whether each pass was real

    def begin(self, *, is_compared: bool, may_mix: bool) -> None:
        """A step `may_mix` real batches with repetitions."""
        self._step = _TimedStep()
        self._clock.begin(is_compared=is_compared)
        self._pass_clock.discard()
        if may_mix and self._clock.has_events:
            self._pass_clock.begin(is_compared=False)

    def discard(self) -> None:
        self._clock.discard()

    def end_pass(self, *, is_own: bool) -> None:
        if self._pass_clock.end(1):
            self._passes.append((self._step, is_own))
            self._read_passes()
            self._pass_clock.begin(is_compared=False)

    def end(self, size: int, trained: int, batches: int, waited_s: float = 0.0) -> None:
        """The step has `trained` so many of its `batches`, with `size` items of each. Its wait does not count."""
        if self._clock.end(size, waited_s):
            self._step.trained = trained
            self._step.batches = batches
            self._steps.append(self._step)
        for timed_size, seconds in self._clock.read():
            self._read_passes()
            self._record(self._steps.popleft(), timed_size, seconds)

    def _read_passes(self) -> None:
        for _, seconds in self._pass_clock.read():
            step, is_own = self._passes.popleft()
            if is_own:
                step.real_passes_s.append(seconds)
            else:
                step.repeated_s += seconds

    def _record(self, step: _TimedStep, size: int, seconds: float) -> None:
        self._speed.record_passes(size, step.real_passes_s, step.trained)
        trained_s = sum(step.real_passes_s)
        if not step.trained:
            self._speed.record_repetition(seconds / step.batches)
        elif step.trained < step.batches and trained_s and step.repeated_s:
            # Alone, all batches would share the time of the optimizer.
            rest_s = max(0.0, seconds - trained_s - step.repeated_s) / step.batches
            self._speed.record(size, trained_s / step.trained + rest_s)
            self._speed.record_repetition(step.repeated_s / (step.batches - step.trained) + rest_s)
        else:
            self._speed.record(size, seconds / step.trained)
