"""The two kinds of table in docs/quality.md. Each knows which trials it needs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_low
from typing import NamedTuple

from benchmarks.common.tables import spread
from benchmarks.quality.trials import Record, Trial

SEEDS = (100, 101, 102)  # never used to choose a default
Records = Mapping[str, Record]


class Row(NamedTuple):
    trial: Trial
    against: str = ""  # label of the row that it is compared with


@dataclass(frozen=True)
class Comparison:
    """Labelled trials, each compared seed by seed with another row."""

    rows: Mapping[str, Row]
    seeds: Sequence[int] = SEEDS
    by_accuracy: bool = False  # the difference is in points of accuracy, not in percent of loss

    def trials(self) -> list[Trial]:
        return [replace(row.trial, seed=seed) for seed in self.seeds for row in self.rows.values()]

    def table(self, records: Records) -> str:
        found = {label: _seeded(row.trial, self.seeds, records) for label, row in self.rows.items()}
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
        return _markdown(lines)

    def _minus(self, own: Record, other: Record) -> float:
        return own["accuracy"] - other["accuracy"] if self.by_accuracy else 100 * (own["loss"] / other["loss"] - 1)


@dataclass(frozen=True)
class Gains:
    """One and two workers with default settings, beside one machine and DDP on two."""

    workloads: Mapping[str, str]  # by label
    seeds: Sequence[int] = SEEDS

    def trials(self) -> list[Trial]:
        ways = [trial for workload in self.workloads.values() for trial in self._ways(workload)]
        return [replace(trial, seed=seed) for seed in self.seeds for trial in ways]

    def table(self, records: Records) -> str:
        ways = ["untrained", "one machine", "one worker", "two workers", "DDP on two"]
        lines = [["loss (accuracy, %)", *ways, "one worker's gain", "seeds won by two", "share of DDP's advantage"]]
        for label, workload in self.workloads.items():
            found = [_seeded(trial, self.seeds, records) for trial in self._ways(workload)]
            start, alone, one, two, ddp = (_mean(way, "loss") for way in found)
            won = sum(ours["loss"] < theirs["loss"] for ours, theirs in zip(found[3], found[1], strict=True))
            scores = [f"{_mean(way, 'loss'):.3f} ({_mean(way, 'accuracy'):.1f})" for way in found]
            share = f"{100 * (alone - two) / (alone - ddp):.0f} %" if ddp < alone else "DDP has none"
            lines.append(
                [label, *scores, f"{(start - one) / (start - alone):.2f}", f"{won} of {len(self.seeds)}", share]
            )
        return _markdown(lines)

    @staticmethod
    def _ways(workload: str) -> list[Trial]:
        ways = ("untrained", 1), ("sync", 1), ("run", 1), ("run", 2), ("sync", 2)
        return [Trial(workload, method, (1,) * machines) for method, machines in ways]


def _seeded(trial: Trial, seeds: Iterable[int], records: Records) -> list[Record]:
    return [records[replace(trial, seed=seed).key] for seed in seeds]


def _mean(records: Iterable[Record], key: str) -> float:
    return fmean(record[key] for record in records)


def _markdown(lines: Sequence[Sequence[str]]) -> str:
    head, *body = lines
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, ["---", *["--:"] * (len(head) - 1)], *body))
