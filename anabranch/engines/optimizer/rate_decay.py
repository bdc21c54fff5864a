"""Follows how far a script's learning rates have fallen, which leaves room for a longer stride."""

from __future__ import annotations

import torch

MAX_HEADROOM = 1000.0  # It keeps the ratio finite when a rate has reached zero.


class RateDecay:
    """Tracks how far one optimizer's learning rates have fallen below their peak.

    Attributes:
        headroom: The factor by which all its rates lie below the highest ones that this worker has trained with.
    """

    def __init__(self) -> None:
        self.headroom = 1.0
        self._peaks: dict[int, float] = {}  # by the group's number

    def observe(self, optimizer: torch.optim.Optimizer) -> None:
        """Call this before each real step, while the rates are the script's own."""
        ratios = []
        for number, group in enumerate(optimizer.param_groups):
            rate = group.get("lr")
            if not isinstance(rate, int | float):  # Reading a tensor would wait for its device.
                ratios.append(1.0)
                continue
            peak = max(self._peaks.get(number, 0.0), rate)
            self._peaks[number] = peak
            if peak:
                ratios.append(float(peak / max(rate, peak / MAX_HEADROOM)))
        self.headroom = min(ratios, default=1.0)
