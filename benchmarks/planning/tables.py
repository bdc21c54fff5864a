"""The planner's targets, and the tables of how the seeds meet them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import geometric_mean, median
from typing import NamedTuple

from benchmarks.common.tables import markdown
from benchmarks.planning.runs import Comparison
from benchmarks.planning.scenarios import draw


class Target(NamedTuple):
    name: str
    meaning: str
    limit: float
    loss: Callable[[Comparison], float]

    def is_missed(self, one: Comparison) -> bool:
        return self.loss(one) > self.limit


TARGETS = (
    Target("worker", "time added by the last worker", 0.02, lambda one: one.one_worker_fewer / one.planned - 1),
    Target("link", "time added by a faster link", 0.02, lambda one: one.planned / one.faster_link - 1),
    Target("alone", "speed lost against the fastest machine alone", 0.02, lambda one: 1 - one.planned),
    Target("fixed", "time beyond the best fixed plan's", 0.05, lambda one: one.best_fixed / one.planned - 1),
    Target("report", "error of the reported speed-up", 0.05, lambda one: abs(one.reported / one.planned - 1)),
    Target("drift", "mean drift beyond the quality constraint", 0.05, lambda one: one.drift - 1),
)


def _percent(share: float) -> str:
    return f"{100 * share:+.1f} %"


def misses(one: Comparison) -> str:
    return ", ".join(f"{target.name} {_percent(target.loss(one))}" for target in TARGETS if target.is_missed(one))


def summary(comparisons: Sequence[Comparison]) -> str:
    lines = [["measure", "limit", f"exceptions in {len(comparisons)} fleets", "median", "worst"]]
    for target in TARGETS:
        losses = [target.loss(one) for one in comparisons]
        missed = sum(map(target.is_missed, comparisons))
        figures = [str(missed), _percent(median(losses)), _percent(max(losses))]
        lines.append([f"{target.meaning} (*{target.name}*)", f"{100 * target.limit:.0f} %", *figures])
    planned = geometric_mean(one.planned for one in comparisons)
    fixed = geometric_mean(one.best_fixed for one in comparisons)
    means = f"The geometric mean of the speed-ups is {planned:.2f}×, and {fixed:.2f}× with the best fixed plans."
    return f"{markdown(lines)}\n\n{means}"


def exceptions(comparisons: Sequence[Comparison]) -> str:
    lines = [["job and fleet", "seed", "speed-up", "missed"]]
    for one in filter(misses, comparisons):
        lines.append([draw(one.seed).describe(), str(one.seed), f"{one.planned:.2f}×", misses(one)])
    return markdown(lines)
