"""Times training steps on their device, without waiting for it.

The host only queues an accelerator's work, so its own clock would charge a step with the previous one's kernels. The
clock queues an event at each end of a step instead, and reads the pair once the device has passed both.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch

MAX_UNREAD_STEPS = 256  # steps by which the host may be ahead of the device before later ones go untimed


class _CpuTimingEvent:
    def __init__(self) -> None:
        self._at = time.monotonic()

    def query(self) -> bool:
        return True

    def elapsed_time(self, end: _CpuTimingEvent) -> float:
        return 1000 * (end._at - self._at)


class StepClock:
    """Times steps on their device without waiting for it. Call `begin` and `end` around each, and `read` later."""

    def __init__(self, accelerators: Iterable[torch.device]) -> None:
        self._modules: dict[torch.device, Any] = {device: torch.get_device_module(device) for device in accelerators}
        # Reading the time between two events of MPS waits for the device.
        self.has_events = all(
            hasattr(module, "Event") and device.type != "mps" for device, module in self._modules.items()
        )
        self._began: list[Any] | None = None
        self._is_compared = False
        self._unread: deque[tuple[int, list[Any], list[Any], float]] = deque()

    def begin(self, *, is_compared: bool) -> None:
        """A device without events is waited for if the step `is_compared` with one of another size. Otherwise the
        host's clock is right on average."""
        self._is_compared = is_compared
        self._began = self._mark() if len(self._unread) < MAX_UNREAD_STEPS else None

    def discard(self) -> None:
        """Leave the current step untimed."""
        self._began = None

    def end(self, size: int, excluded_s: float = 0.0) -> bool:
        """Return whether the step was timed. It has spent `excluded_s` on other work than the script's."""
        began = self._began
        self._began = None
        if began is not None:
            self._unread.append((size, began, self._mark(), excluded_s))
        return began is not None

    def read(self) -> Iterator[tuple[int, float]]:
        """Yield the size and the seconds of each step that the device has finished since the last call."""
        while self._unread and all(event.query() for event in self._unread[0][2]):
            size, began, ended, excluded_s = self._unread.popleft()
            seconds = max(first.elapsed_time(last) for first, last in zip(began, ended, strict=True)) / 1000
            yield size, seconds - excluded_s if excluded_s < seconds else seconds

    def _mark(self) -> list[Any]:
        if self._modules and self.has_events:
            return [_recorded(module, device) for device, module in self._modules.items()]
        if self._is_compared:
            for device in self._modules:
                torch.zeros((), device=device).item()
        return [_CpuTimingEvent()]


def _recorded(module: Any, device: torch.device) -> Any:
    event = module.Event(enable_timing=True)
    if hasattr(module, "current_stream"):  # The model's device need not be the current one.
        event.record(module.current_stream(device))
    else:
        event.record()
    return event
