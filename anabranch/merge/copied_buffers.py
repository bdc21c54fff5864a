"""Buffers of unknown meaning, which a merge copies together from one worker, their *source*.

An average of two queues holds embeddings that belong to no label. So all such buffers lie at the end of one fragment,
and a version has exactly one worker's values for them. An update holds those values instead of their Δ, because a
subtraction would round them. A worker that has not changed them sends the version's own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from anabranch.merge._blocks import Float32
from anabranch.merge.fragments import Fragment
from anabranch.merge.packed import Update, with_tail

KEPT_FROM = 0.5  # The source stays while its weight is above this share of the largest.


def next_values(fragment: Fragment, theta: Float32, deltas: Sequence[Update], weights: Sequence[float]) -> Float32:
    """Return the copied buffers of the heaviest update that changes them, or else those of `theta`."""
    changing = _changing(fragment, theta, deltas, weights)
    if not changing:
        return theta[fragment.copied]
    heaviest = max(changing, key=lambda at: weights[at])
    return deltas[heaviest][fragment.copied]


class Sender(NamedTuple):
    """A worker whose update is in a merge, and whose buffers may be copied."""

    name: str
    is_late: bool  # whether its update was pushed on an older version


class BufferSource:
    """Chooses the worker whose buffers a merge copies, and keeps to it. A new leader chooses again.

    The other workers continue from values that are a few steps old. Each change of the source loses those steps, so a
    counter or a moving average would fall behind if the workers took turns.
    """

    def __init__(self) -> None:
        self._name: str | None = None

    def restate(
        self,
        fragment: Fragment,
        theta: Float32,
        deltas: Sequence[Update],
        weights: Sequence[float],
        senders: Sequence[Sender],
    ) -> dict[int, Update]:
        """Return replacements by position, after which only the source's update changes the copied buffers."""
        changing = _changing(fragment, theta, deltas, weights)
        candidates = [at for at in changing if not senders[at].is_late]
        if not candidates:  # Another worker's late values would undo the source's newer ones.
            candidates = [at for at in changing if self._name in (None, senders[at].name)]

        def priority(at: int) -> float:
            if senders[at].name == self._name:
                return weights[at] / KEPT_FROM
            return weights[at]

        source = max(candidates, key=priority, default=None)
        if source is not None:
            self._name = senders[source].name
        return {at: with_tail(deltas[at], theta[fragment.copied]) for at in changing if at != source}


def _changing(fragment: Fragment, theta: Float32, deltas: Sequence[Update], weights: Sequence[float]) -> list[int]:
    now = theta[fragment.copied]
    counted = [at for at, weight in enumerate(weights) if weight > 0]
    return [at for at in counted if not np.array_equal(deltas[at][fragment.copied], now)]
