"""The goodput that synchronous training would reach under a fleet's recorded faults.

It is computed from measured downtimes, under favorable assumptions: batches are in
proportion to speed, so that there are no stragglers, communication is free, and a checkpoint takes no time.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

CHECKPOINT_S = 10.0  # checkpoint interval
NOTICED_S = 3.0  # until the others know that a worker is gone: as long as our synchronizer takes
JOINS_S = 1.0  # pause per membership change, to regroup and send the model


class Away(NamedTuple):
    """A worker's downtime, in seconds from the start. `lost` means that it lost its memory."""

    since: float
    until: float
    lost: bool


def rigid(away: Sequence[Away], seconds: float) -> float:
    """Goodput if all workers take part in each step, and begin again from the last checkpoint when one was lost."""
    useful = 0.0
    since_checkpoint = 0.0
    now = 0.0
    for fault in sorted(away):
        if fault.since > now:
            since_checkpoint += fault.since - now
            kept = since_checkpoint // CHECKPOINT_S * CHECKPOINT_S
            useful = useful + kept
            since_checkpoint = since_checkpoint - kept
        if fault.lost:
            since_checkpoint = 0.0
        now = min(seconds, max(now, fault.until))
    return min(1.0, (useful + since_checkpoint + seconds - now) / seconds)


def elastic(away: Sequence[Away], workers: int, seconds: float) -> float:
    """Return goodput if the others regroup when they detect a missing worker, and again when it returns."""
    blocked: list[tuple[float, float]] = []
    absent = 0.0
    for fault in away:
        until = min(seconds, fault.until)
        if until - fault.since <= NOTICED_S and not fault.lost:
            blocked.append((fault.since, until))  # back before anybody noticed
        else:
            blocked += [(fault.since, fault.since + NOTICED_S + JOINS_S), (until, until + JOINS_S)]
            absent += max(0.0, until - fault.since - NOTICED_S - JOINS_S)
    stepping = seconds - _covered(blocked, seconds)
    return max(0.0, (stepping - absent / workers) / seconds)


def _covered(spans: Sequence[tuple[float, float]], end: float) -> float:
    """Return the length of the spans' union before `end`."""
    total = 0.0
    reached = 0.0
    for since, until in sorted(spans):
        since = max(since, reached)
        until = min(until, end)
        if until > since:
            total = total + until - since
            reached = until
    return total
