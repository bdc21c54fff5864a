"""Fits the host's model of drift (`orchestrator/planning/drift.py`), and tests it on other jobs."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from anabranch.orchestrator.planning.drift import useful_share
from benchmarks.common.tables import markdown
from benchmarks.quality.definition import Trial
from benchmarks.quality.tables import Records
from benchmarks.quality.trials import workload_of
from benchmarks.quality.workloads import Folders

LENGTHS = (1.0, 0.75, 0.5, 0.25)  # of the runs alone that convert a loss into a share of the steps
CAUTIOUS_DRIFT = 1.4  # from which `MERGES_PER_WORKER` follows
CANDIDATES = [number / 20 for number in range(101)]


class Point(NamedTuple):
    workers: int
    merges: float
    share: float  # of its steps with which one machine reaches the fleet's loss


def fit(points: Sequence[Point]) -> float:
    """Return the `drift` with the least squared error of the share."""
    return min(CANDIDATES, key=lambda drift: sum(error**2 for error in errors(points, drift)))


def errors(points: Sequence[Point], drift: float) -> list[float]:
    return [useful_share(one.workers, one.merges, drift) - one.share for one in points]


def share_at(loss: float, curve: Sequence[tuple[float, float]]) -> float:
    """Interpolate between shares and their losses, longest first. A lower loss than the longest's earns nothing."""
    spans = list(pairwise(curve))
    (more, low), (fewer, high) = next((span for span in spans if loss <= span[1][1]), spans[-1])
    return more * math.pow(fewer / more, max(0.0, loss - low) / (high - low))


@dataclass(frozen=True)
class Drift:
    """Whole jobs with a fixed H and the usual parts, so that no rule of the host hides their drift."""

    fitted: Mapping[str, str]  # workloads by label
    tested: Mapping[str, str]
    fleets: Sequence[tuple[int, int]]  # workers and H
    seed: int

    def trials(self) -> list[Trial]:
        names = [*self.fitted.values(), *self.tested.values()]
        return [trial for name in names for trial in (*self._shared(name), *self._alone(name))]

    def _alone(self, name: str) -> list[Trial]:
        steps = workload_of(name, Folders()).steps
        return [Trial(name, "alone", seed=self.seed, steps=round(share * steps)) for share in LENGTHS]

    def _shared(self, name: str) -> list[Trial]:
        fixed = {"job.exact_epochs": True, "job.spares": False}
        return [
            Trial(name, "job", (1,) * workers, self.seed, settings=fixed | {"rounds.inner_steps": inner_steps})
            for workers, inner_steps in self.fleets
        ]

    def points(self, name: str, records: Records) -> list[Point]:
        curve = [(share, records[one.key]["loss"]) for share, one in zip(LENGTHS, self._alone(name), strict=True)]
        steps = workload_of(name, Folders()).steps
        return [
            Point(workers, steps / inner_steps, share_at(records[trial.key]["loss"], curve))
            for (workers, inner_steps), trial in zip(self.fleets, self._shared(name), strict=True)
        ]

    def drift(self, records: Records) -> float:
        return fit([point for name in self.fitted.values() for point in self.points(name, records)])

    def table(self, records: Records) -> str:
        drift, fleets = self.drift(records), (f"{workers} workers, H = {steps}" for workers, steps in self.fleets)
        lines = [["share in the trial (predicted)", "fitted on", *fleets, "mean error", "its own `drift`"]]
        for label, name in {**self.fitted, **self.tested}.items():
            points = self.points(name, records)
            wrong = errors(points, drift)
            cells = (f"{one.share:.2f} ({one.share + error:.2f})" for one, error in zip(points, wrong, strict=True))
            role = "yes" if label in self.fitted else "no"
            lines.append([label, role, *cells, f"{fmean(map(abs, wrong)):.2f}", f"{fit(points):.2f}"])
        names = *self.fitted.values(), *self.tested.values()
        cautious = errors([one for name in names for one in self.points(name, records)], CAUTIOUS_DRIFT)
        note = f"The best fit is `drift` = {drift:g}. With {CAUTIOUS_DRIFT:g}, the prediction is too high for"
        return f"{markdown(lines)}\n\n{note} {sum(error > 0 for error in cautious)} of the {len(cautious)} trials."
