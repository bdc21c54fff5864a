"""A failure model of a large fleet's goodput, independent of the decision core.

A worker (the paper's learner) consists of slices that step together. A chip failure removes its slice for a while,
and the worker blocks both to drop the slice and to take it back. Changes at one step boundary cost one block. During
a block, failures are ignored and returns are free. Other workers never wait. The model, and its unpublished
parameters, are fitted to the table of Decoupled DiLoCo (arXiv 2604.21428); `published.py` compares the two.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Vector = NDArray[np.float64]

YEAR_S = 365 * 86_400.0
_REPEATS = 24  # parallel simulations per worker size
_WARM_UP_S = 3000.0  # time to reach the steady state
_PRESENT = -1.0  # where no slice is away


@dataclass(frozen=True)
class Failures:
    """The parameters of a fleet's failure model, in seconds. `mtbf_s` is published (one year), the rest fitted."""

    mtbf_s: float = YEAR_S  # mean time between failures of one chip
    slices: int = 256  # per worker
    step_s: float = 7.3
    down_s: float = 14.1  # how long a worker stands still to remove a failed slice
    up_s: float = 14.7  # how long it stands still to add repaired slices
    return_s: float = 430.0  # mean time until a slice returns
    return_shape: float = 1.0  # its Weibull shape …
    return_power: float = 1.0  # … and exponent: 1 and 1 are an exponential distribution
    restart_s: float = 82.2  # for a fleet that cannot do without a slice

    def returns(self, draw: Vector) -> Vector:
        """Seconds until slices return, exponentiated Weibull, for uniform numbers in [0, 1)."""
        return self._standard(draw) * self._unit_s

    def _standard(self, draw: Vector) -> Vector:
        found: Vector = (-np.log1p(-(draw ** (1 / self.return_power)))) ** (1 / self.return_shape)
        return found

    @cached_property
    def _unit_s(self) -> float:
        evenly = (np.arange(100_000) + 0.5) / 100_000
        return float(self.return_s / self._standard(evenly).mean())


class TimeShares(NamedTuple):
    """The goodput and uptime of a simulated fleet, as shares of the time that it is paid for."""

    goodput: float  # spent in steps, each counted by the slices in it
    uptime: float  # in which any worker steps


def rigid(chips: float, failures: Failures) -> TimeShares:
    """Data-parallel training that starts again after every failure. Expected value, in closed form."""
    lost = failures.restart_s * -np.expm1(-chips / failures.mtbf_s * failures.step_s)
    share = float(1 / (1 + lost / failures.step_s))
    return TimeShares(share, share)


class FleetStep(NamedTuple):
    """One step of each worker: its start, its duration and the share of slices present."""

    began: Vector
    took: Vector
    present: Vector


def steps(chips: Sequence[float], failures: Failures, rng: np.random.Generator) -> Iterator[FleetStep]:
    """Yield the steps of independently failing workers with these chip counts. Times are in seconds."""
    slices = failures.slices
    step_s = failures.step_s
    rate = np.asarray(chips, float) / slices / failures.mtbf_s  # per slice
    away = max(chips) / failures.mtbf_s * failures.return_s  # slices, on average
    back_at = np.full((rate.size, min(slices, int(away + 10 * away**0.5 + 20))), _PRESENT)  # return times
    now = np.zeros(rate.size)
    while True:
        began = now
        present = slices - (back_at != _PRESENT).sum(axis=1)
        lost = rng.binomial(present, -np.expm1(-rate * step_s))
        for number in range(lost.max()):
            rows = np.flatnonzero(lost > number)
            failed_at = now[rows] + rng.random(rows.size) * step_s
            back_at[rows, back_at[rows].argmin(axis=1)] = failed_at + failures.returns(rng.random(rows.size))
        now = now + step_s
        returned = ((back_at != _PRESENT) & (back_at <= now[:, None])).any(axis=1)
        now = now + failures.down_s * (lost > 0) + failures.up_s * returned
        back_at[back_at <= now[:, None]] = _PRESENT
        yield FleetStep(began, now - began, present / slices)


def elastic(chips: Sequence[float], failures: Failures, *, hours: float = 16.0, seed: int = 0) -> list[TimeShares]:
    """Simulate each worker size `_REPEATS` times for `hours`."""
    count = len(chips) * _REPEATS
    step_s = failures.step_s
    took = np.zeros(count)
    stepped = np.zeros(count)
    useful = np.zeros(count)
    alike = [each for each in chips for _ in range(_REPEATS)]
    number = int((_WARM_UP_S + 3600 * hours) / step_s)
    for step in islice(steps(alike, failures, np.random.default_rng(seed)), number):
        measured = step.began >= _WARM_UP_S
        took += measured * step.took
        stepped += measured * step_s
        useful += measured * step_s * step.present
    shares = np.stack([useful, stepped], axis=1).reshape(-1, _REPEATS, 2).sum(axis=1)
    whole = took.reshape(-1, _REPEATS).sum(axis=1)
    return [TimeShares(float(good), float(up)) for good, up in shares / whole[:, None]]


def together(learner: TimeShares, learners: int) -> TimeShares:
    """Combine independently failing workers. The fleet is up unless all are blocked."""
    return TimeShares(learner.goodput, 1 - (1 - learner.uptime) ** learners)
