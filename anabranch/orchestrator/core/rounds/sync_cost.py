"""Measures the training time that a worker loses to sending and adopting updates, from its heartbeats."""

from __future__ import annotations

from dataclasses import dataclass, field

from anabranch.queue.protocol.messages import Progress

SAMPLES_KEPT = 8  # samples; their lower median counts, because a script also pauses to log and to save
MIN_SAMPLES = 3  # With fewer, the cost is unknown.


@dataclass
class SyncCost:
    """Estimates from a worker's heartbeats the training time that it loses to synchronization (`cycle_s`)."""

    samples: list[float] = field(default_factory=list)  # seconds for one version of every fragment
    since: tuple[float, int] | None = None  # the seconds outside steps and the sum of versions when a sample began
    steps: int = 0
    life_s: float = 0.0

    def take(self, report: Progress) -> None:
        """Sample from a heartbeat how much time the worker spends outside its steps in each cycle of merges."""
        if report.idle or report.evaluating or min(report.adopted, default=-1) < 0:
            self.since = None
            return
        if report.steps == self.steps or report.life_s == self.life_s:
            return  # The totals agree with each other only after a step's boundary.
        self.steps = report.steps
        self.life_s = report.life_s
        lost_s = report.life_s - report.train_s - report.rest_s
        versions = sum(report.adopted)
        if self.since is not None:
            lost_before_s, versions_before = self.since
            cycles = (versions - versions_before) / len(report.adopted)
            if 0 <= cycles < 1:
                return
            if cycles >= 1:
                self.samples = [*self.samples[1 - SAMPLES_KEPT :], max(0.0, lost_s - lost_before_s) / cycles]
        self.since = lost_s, versions

    @property
    def cycle_s(self) -> float:
        """The cost of synchronizing the whole model once, or 0 if it is unknown."""
        if len(self.samples) >= MIN_SAMPLES:
            return sorted(self.samples)[(len(self.samples) - 1) // 2]
        return 0.0
