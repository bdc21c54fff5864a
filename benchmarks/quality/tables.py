"""The kinds of table in README.md. Each knows which trials it needs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_low
from typing import NamedTuple

from benchmarks.common.tables import markdown, spread
from benchmarks.quality.definition import Record, Trial

SEEDS = (100, 101, 102)  # never used to choose a default
Records = Mapping[str, Record]


class Row(NamedTuple):
    trial: Trial
    against: str = ""  # label of the row that it is compared with
    seeds: Sequence[int] = ()  # instead of the table's


@dataclass(frozen=True)
class Comparison:
    """Labelled trials, each compared seed by seed with another row."""

    rows: Mapping[str, Row]
    seeds: Sequence[int] = SEEDS
    by_accuracy: bool = False  # the difference is in points of accuracy, not in percent of loss

    def trials(self) -> list[Trial]:
        rows = self.rows.values()
        seeded = (replace(row.trial, seed=seed) for row in rows for seed in row.seeds or self.seeds)
        return sorted(seeded, key=lambda trial: trial.seed)

    def table(self, records: Records) -> str:
        found = {label: _seeded(row.trial, row.seeds or self.seeds, records) for label, row in self.rows.items()}
        difference = "accuracy difference, points" if self.by_accuracy else "loss difference, %"
        lines = [["", "loss", "accuracy, %", "compared with", difference, "final H", "quarantines"]]
        for label, row in self.rows.items():
            own = found[label]
            pairs = zip(own, found[row.against], strict=True) if row.against else ()
            scores = [f"{_mean(own, 'loss'):.3f}", f"{_mean(own, 'accuracy'):.1f}"]
            of_run = ["–", "–"]
            if row.trial.method == "run":
                of_run = [str(median_low(r["H"] for r in own)), str(sum(r["quarantines"] for r in own))]
            lines.append([label, *scores, row.against or "–", spread([self._minus(*p) for p in pairs], 2), *of_run])
        return markdown(lines)

    def _minus(self, own: Record, other: Record) -> float:
        return own["accuracy"] - other["accuracy"] if self.by_accuracy else _above(own, other)


@dataclass(frozen=True)
class Rates:
    """The loss of one machine with each workload's learning rate, and with half and twice that."""

    rates: Mapping[str, tuple[str, float]]  # workload and rate, by label
    seed: int

    def trials(self) -> list[Trial]:
        return [trial for label in self.rates for trial in self._tried(label)]

    def _tried(self, label: str) -> list[Trial]:
        name, rate = self.rates[label]
        return [Trial(name, "alone", seed=self.seed, rate=factor * rate) for factor in (0.5, 1, 2)]

    def table(self, records: Records) -> str:
        lines = [["loss", "rate", "with half", "with it", "with twice"]]
        for label, (_, rate) in self.rates.items():
            lines.append([label, f"{rate:g}", *(f"{records[one.key]['loss']:.3f}" for one in self._tried(label))])
        return markdown(lines)


@dataclass(frozen=True)
class Staleness:
    """The share of their benefit that workers keep when their updates arrive late."""

    prompt: Trial  # All workers have fast links.
    without: Trial  # The workers in question are absent.
    delayed: Mapping[float, Trial]  # by transfer time in sync periods
    seeds: Sequence[int]

    def trials(self) -> list[Trial]:
        ways = self.prompt, self.without, *self.delayed.values()
        return [replace(way, seed=seed) for seed in self.seeds for way in ways]

    def table(self, records: Records) -> str:
        def gains(trial: Trial) -> list[float]:
            pairs = zip(*(_seeded(way, self.seeds, records) for way in (self.without, trial)), strict=True)
            return [100 * (1 - own["loss"] / without["loss"]) for without, own in pairs]

        lines, full = [["transfer time, sync periods", "loss reduction, %", "value, %"]], fmean(gains(self.prompt))
        for periods, trial in {0: self.prompt, **self.delayed}.items():
            lines.append([f"{periods:g}", spread(gains(trial), 2), f"{100 * fmean(gains(trial)) / full:.0f}"])
        return markdown(lines)


def _seeded(trial: Trial, seeds: Iterable[int], records: Records) -> list[Record]:
    return [records[replace(trial, seed=seed).key] for seed in seeds]


def _above(own: Record, other: Record) -> float:
    """Return by how many percent one loss exceeds the other."""
    return 100 * (own["loss"] / other["loss"] - 1)


def _mean(records: Iterable[Record], key: str) -> float:
    return fmean(record[key] for record in records)
