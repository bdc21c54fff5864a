"""Measures the real sync interval, which exceeds H whenever rounds cannot follow each other fast enough."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any, NamedTuple

# The window has at least this many of each, because a sample is not taken right at a merge.
CYCLES = 2
SAMPLES = 5

_AWAY = ("gone", "left", "stuck", "heartbeat overdue", "set aside", "deferred")


class _MergeAndStepCounts(NamedTuple):
    merges: int
    steps: dict[int, int]  # by incarnation


class SyncInterval:
    """Measures the real sync interval in steps. Like pacing, it counts those of the K-th fastest worker."""

    def __init__(self) -> None:
        self.steps: float | None = None  # between two merges of a fragment; None if unknown
        self._samples = deque[_MergeAndStepCounts]()

    def take(self, shown: Mapping[str, Any]) -> None:
        """Update the measurement from a status snapshot."""
        samples = self._samples
        merges = shown["rounds"]["all arrived"] + shown["rounds"]["grace expired"]
        job = shown.get("job") or {}
        if job.get("stage") in ("closing", "trained"):
            return  # The last value describes the finished job.
        # A job's workers often wait for data, merges or evaluations, which must not restart the measurement.
        counted = (m for m in shown["members"] if m["condition"] == "live" or (job and m["condition"] not in _AWAY))
        steps = {m["incarnation"]: m["steps"] for m in counted if m["steps"]}
        if not steps or shown["phase"] == "paused" or (samples and merges < samples[-1].merges):
            samples.clear()
            self.steps = None
            return
        if samples and merges == samples[-1].merges:
            return
        samples.append(_MergeAndStepCounts(merges, steps))
        fragments = shown["settings"]["fragments"]
        quorum = shown["settings"]["quorum"]
        while len(samples) > SAMPLES and merges - samples[1].merges >= CYCLES * fragments:
            samples.popleft()
        first = samples[0]
        made = sorted((count - first.steps[who] for who, count in steps.items() if who in first.steps), reverse=True)
        cycles = (merges - first.merges) / fragments
        if made and cycles >= 1:
            self.steps = min(made if quorum == "all" else made[:quorum]) / cycles
        else:
            self.steps = None
