"""Measures the transfer time of a fragment, which the run uses to put slow workers into push mode."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Literal

SAMPLES_KEPT = 4  # samples per direction; the minimum counts, which filters out outages and CPU stalls
MIN_SAMPLES = 2
MIN_FRAGMENT_SHARE = 0.5  # fraction of an average fragment below which latency dominates a sample

Way = Literal["up", "down"]


class Transfers:
    """Times uploads and downloads. Overlapping transfers share the link, so they form one sample."""

    def __init__(self, sizes: Sequence[int]) -> None:
        self._average = sum(sizes) / max(1, len(sizes))
        self._under_way = {"up": 0, "down": 0}
        self._began = {"up": 0.0, "down": 0.0}
        self._moved = {"up": 0, "down": 0}
        self._samples = defaultdict[str, deque[float]](lambda: deque(maxlen=SAMPLES_KEPT))

    @contextmanager
    def measured(self, way: Way, size: int) -> Iterator[None]:
        """Time one transfer. Failed transfers are ignored."""
        if not self._under_way[way]:
            self._began[way] = time.monotonic()
            self._moved[way] = 0
        self._under_way[way] += 1
        try:
            yield
            self._moved[way] += size
        finally:
            self._under_way[way] -= 1
            if not self._under_way[way] and self._moved[way] >= MIN_FRAGMENT_SHARE * self._average:
                passed = time.monotonic() - self._began[way]
                self._samples[way].append(passed * self._average / self._moved[way])

    @property
    def upload_s(self) -> float:
        """The upload time of an average fragment, or 0 if unknown."""
        return self._takes_s("up")

    @property
    def transfer_s(self) -> float:
        """The transfer time in the slower direction."""
        return max(self._takes_s("up"), self._takes_s("down"))

    def _takes_s(self, way: Way) -> float:
        samples = self._samples[way]
        if len(samples) >= MIN_SAMPLES:
            return min(samples)
        return 0.0
