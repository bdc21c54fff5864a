"""Notices a script that has stopped saving because its slices have grown.

Suppose that a script sums `loss.item() * len(x)` over an epoch, and saves its model whenever that sum falls. With
half of each batch, the sum is half as large as alone. If the other worker then dies, it doubles, and the script never
saves again. So its checkpoint is from before that event.
"""

from __future__ import annotations

import os
from bisect import bisect_right
from itertools import pairwise
from typing import Any, NamedTuple

from anabranch.frontends.unchanged_loop.states import TrackedBatch

GROWTH = 1.2  # Slices that grow by less delay a save only by a few epochs.
ANY_FILE = ""


class _Change(NamedTuple):
    """A change in the share of each batch that this worker's script sees, from a position on."""

    position: int
    share: float
    seen: float  # the sum of the shares up to there


class SaveHistory:
    """Detects a script that has stopped saving its best model because its slices of the batches have grown.

    Call `after_step` and `note_save` during a job, and `problem` at its end.
    """

    def __init__(self, position: int) -> None:
        self._start = position
        self._position = position
        self._changes = [_Change(position, 1.0, 0.0)]
        self._saves: dict[str, list[int]] = {}  # the positions, by file

    def after_step(self, position: int, batches: list[TrackedBatch]) -> None:
        share = sum(batch.size for batch in batches) / sum(batch.whole for batch in batches)
        if share != self._changes[-1].share:
            self._changes.append(_Change(self._position, share, self._seen(self._position)))
        self._position = position

    def note_save(self, file: Any = None) -> None:
        """Without a `file`, the script has read its state dict, which it may keep in memory."""
        names = [ANY_FILE]
        if isinstance(file, str | bytes | os.PathLike):
            names.append(os.fsdecode(file))
        for name in names:
            positions = self._saves.setdefault(name, [])
            if self._position not in positions[-1:]:
                positions.append(self._position)

    @property
    def count(self) -> int:
        """How often the script has saved a file."""
        return sum(len(positions) for name, positions in self._saves.items() if name != ANY_FILE)

    def problem(self) -> str:
        """Say which save the script may have left out because of its slices, or return ""."""
        for name, positions in sorted(self._saves.items(), reverse=True):
            if (name == ANY_FILE or len(positions) > 1) and self._has_stopped_at_growth(positions):
                return (
                    f"the script has not saved {name or 'its model'} since batch {positions[-1]:,}, after which this "
                    "worker's slices have grown. If it saves whenever a sum of its training losses falls, that "
                    "checkpoint is outdated. Launch it without --loss, or divide that sum by the examples it has seen"
                )
        return ""

    def _has_stopped_at_growth(self, positions: list[int]) -> bool:
        bounds = [self._start, *positions]
        interval = max(later - earlier for earlier, later in pairwise(bounds))
        last = bounds[-1]
        if last == bounds[-2] or self._position - last <= interval:
            return False
        soon = min(self._position, last + 2 * (last - bounds[-2]))
        return self._mean_share(last, soon) > GROWTH * self._mean_share(bounds[-2], last)

    def _mean_share(self, first: int, last: int) -> float:
        return (self._seen(last) - self._seen(first)) / (last - first)

    def _seen(self, position: int) -> float:
        change = self._changes[bisect_right(self._changes, position, key=lambda change: change.position) - 1]
        return change.seen + change.share * (position - change.position)
