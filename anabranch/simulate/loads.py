"""Serving load and worker activity, extracted from a run's journal."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Event, Received
from anabranch.orchestrator.core.port import Core, Decisions
from anabranch.orchestrator.replay.decisions import replay_decisions
from anabranch.queue.protocol.messages import Progress
from anabranch.spec import RunSpec

HOUR_S = 3600.0
LONGEST_S = 10.0  # between two heartbeats that follow each other


@dataclass(frozen=True)
class Look:
    """A worker's training and inference load between two heartbeats of a recorded run."""

    worker: str
    at_s: float  # time of the later heartbeat, from the start of the recording
    passed_s: float
    pressure: float | None
    synchronizing: bool
    began: int  # synchronizations
    requests: int
    late: int
    latency_s: float  # summed over the requests
    tokens: int
    bytes_sent: int


@dataclass
class Loads:
    """The workers' inference load and activity over a recorded run."""

    looks: list[Look]
    spec: RunSpec

    def of(self, worker: str) -> list[Look]:
        return [look for look in self.looks if look.worker == worker]

    @property
    def workers(self) -> list[str]:
        return sorted({look.worker for look in self.looks})


class Watcher:
    """Collects the serving load from replayed heartbeats."""

    def __init__(self) -> None:
        self.looks: list[Look] = []
        self.spec: RunSpec | None = None
        self._began: float | None = None
        self._last: dict[int, tuple[float, Progress, int]] = {}

    def watch(self, core: Core, what: Event | Decisions, now: float) -> None:
        self._began = now if self._began is None else self._began
        self.spec = core.state.spec
        if (
            not isinstance(what, Received)
            or not isinstance(message := what.message, Progress)
            or message.load is None
        ):
            return
        member = core.state.members.get(message.incarnation)
        if member is None or (serving := member.serving) is None:
            return
        then = self._last.get(message.incarnation)
        self._last[message.incarnation] = now, message, serving.synchronizations
        if then is None or then[1].load is None or not 0 < now - then[0] <= LONGEST_S:
            return
        load = message.load
        earlier = then[1].load
        self.looks.append(
            Look(
                member.name,
                now - self._began,
                now - then[0],
                load.pressure,
                member.synchronizing,
                serving.synchronizations - then[2],
                load.requests - earlier.requests,
                load.late - earlier.late,
                load.latency_s - earlier.latency_s,
                message.processed - then[1].processed,
                message.bytes_sent - then[1].bytes_sent,
            )
        )

    def loads(self) -> Loads:
        if not self.looks or self.spec is None:
            raise UsageError(
                "no machine of this run served requests (`anabranch worker --serving` or --pressure-file)"
            )
        return Loads(self.looks, self.spec)


def read_loads(paths: Sequence[Path]) -> Loads:
    """Read a journal. Raise UsageError if it has no serving load or does not replay."""
    watcher = Watcher()
    again = replay_decisions(list(paths), watch=watcher.watch)
    if again.difference is not None:
        raise UsageError(f"the journal does not replay under this release: {again.difference}")
    return watcher.loads()


def by_hour(loads: Loads, price_per_hour: float = 0.0) -> list[dict[str, Any]]:
    """A row for each worker and hour since the recording began."""
    found: dict[tuple[str, int], list[Look]] = {}
    for look in loads.looks:
        found.setdefault((look.worker, int(look.at_s / HOUR_S)), []).append(look)
    return [_row(worker, hour, looks, price_per_hour) for (worker, hour), looks in sorted(found.items())]


def _row(worker: str, hour: int, looks: Iterable[Look], price_per_hour: float) -> dict[str, Any]:
    looks = list(looks)
    seconds = sum(look.passed_s for look in looks)
    requests = sum(look.requests for look in looks)
    meanwhile = [look for look in looks if look.synchronizing]
    pressures = [(look.pressure, look.passed_s) for look in looks if look.pressure is not None]
    known_s = sum(passed_s for _, passed_s in pressures)
    return {
        "worker": worker,
        "hour": hour,
        "seconds": round(seconds, 1),
        "cost": round(price_per_hour * seconds / HOUR_S, 4),
        "tokens": sum(look.tokens for look in looks),
        "bytes_sent": sum(look.bytes_sent for look in looks),
        "pressure": round(sum(p * s for p, s in pressures) / known_s, 4) if known_s else None,
        "requests": requests,
        "late": sum(look.late for look in looks),
        "latency_s": round(sum(look.latency_s for look in looks) / requests, 4) if requests else None,
        "synchronizations": sum(look.began for look in looks),
        "synchronizing_s": round(sum(look.passed_s for look in meanwhile), 1),
        "requests_meanwhile": sum(look.requests for look in meanwhile),
        "late_meanwhile": sum(look.late for look in meanwhile),
    }
