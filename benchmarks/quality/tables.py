"""The kinds of table in docs/design/quality.md. Each knows which trials it needs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median_low
from typing import NamedTuple

from benchmarks.common.tables import markdown, spread
from benchmarks.quality.definition import Record, Trial
from benchmarks.quality.jobs import ideal
from benchmarks.quality.trials import workload_of
from benchmarks.quality.workloads import Folders

SEEDS = (100, 101, 102)  # never used to choose a default
SHORTER = 0.75  # share of the steps in the run that converts a loss into time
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
class Jobs:
    """Whole jobs on several fleets with default settings, each compared seed by seed with one machine."""

    workloads: Mapping[str, str]  # by label
    fleets: Mapping[str, Trial]
    seeds: Sequence[int] = SEEDS
    links: Mapping[str, float] = field(default_factory=dict)  # Mbit/s by workload, where it is not the usual

    def trials(self) -> list[Trial]:
        names = self.workloads.values()
        seeded = [replace(way, seed=seed) for seed in self.seeds for name in names for way in self._ways(name)]
        return [*seeded, *map(self._shorter, names)]

    def _ways(self, name: str) -> list[Trial]:
        fleets = [replace(one, link_mbit=self.links.get(name, one.link_mbit)) for one in self.fleets.values()]
        return [Trial(name, "alone"), *(replace(one, workload=name) for one in fleets)]

    def _shorter(self, name: str) -> Trial:
        return Trial(name, "alone", seed=self.seeds[0], steps=round(SHORTER * workload_of(name, Folders()).steps))

    def table(self, records: Records) -> str:
        """A row leaves out the seeds that an interrupted benchmark has not finished."""
        lines = [["job", "loss alone", "spread, %", "with ¾ of the steps, %", *self.fleets]]
        for label, name in self.workloads.items():
            ways = self._ways(name)
            seeds = [seed for seed in self.seeds if all(replace(way, seed=seed).key in records for way in ways)]
            alone, *fleets = (_seeded(way, seeds, records) for way in ways)
            losses, shorter = [one["loss"] for one in alone], _above(records[self._shorter(name).key], alone[0])
            cells = [f"{fmean(losses):.3f}", f"{100 * (max(losses) / min(losses) - 1):.1f}", f"{shorter:+.1f}"]
            lines.append([label, *cells, *(self._cell(fleet, alone, shorter) for fleet in fleets)])
        lines.append(["ideal", "", "", "", *(f"{ideal(fleet):.1f}×" for fleet in self.fleets.values())])
        return markdown(lines)

    def _cell(self, fleet: Sequence[Record], alone: Sequence[Record], shorter: float) -> str:
        """Give the speed-up at equal loss, and each seed's loss above one machine. A lower loss earns nothing."""
        differences = list(map(_above, fleet, alone))
        share = max(0.0, 1 - (1 - SHORTER) * max(0.0, fmean(differences)) / max(shorter, 1e-9))
        return f"{share * _mean(fleet, 'sooner'):.1f}× ({', '.join(f'{one:+.1f}' for one in differences)})"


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
