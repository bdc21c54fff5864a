"""Reproducible fault schedules with Poisson arrivals."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from anabranch.errors import UsageError

Kind = Literal[
    "kill", "stop", "partition", "slow", "nan", "kill-synchronizer", "stall-synchronizer", "restart-server"
]

KINDS: dict[Kind, str] = {
    "kill": "kill -9 of a worker",
    "stop": "SIGSTOP of a worker for a while",
    "partition": "a worker's network is cut for a while",
    "slow": "a worker's network has 1 Mbit/s for a while",
    "nan": "a worker's parameters become non-finite",
    "kill-synchronizer": "kill -9 of the synchronizer",
    "stall-synchronizer": "SIGSTOP of the synchronizer for a while",
    "restart-server": "the server is restarted",
}
OF_WORKERS: tuple[Kind, ...] = ("kill", "stop", "partition", "slow", "nan")
OF_LINKS: tuple[Kind, ...] = ("partition", "slow")
LASTING: tuple[Kind, ...] = ("stop", *OF_LINKS, "stall-synchronizer")
LASTS_S = (1.0, 8.0)  # evenly


@dataclass(frozen=True)
class Fault:
    """A scheduled fault of a chaos test. `worker` is -1 if it concerns none. `lasts_s` is 0 if it ends at once."""

    at_s: float
    kind: Kind
    worker: int = -1
    lasts_s: float = 0.0


def parse_kinds(text: str) -> tuple[Kind, ...]:
    """Parse a comma-separated list. Raise `UsageError` for an unknown kind."""
    found = []
    for word in text.split(","):
        kind = next((kind for kind in KINDS if kind == word.strip()), None)
        if kind is None:
            raise UsageError(f"--faults {text!r}: {word.strip()!r} is unknown; allowed are {', '.join(KINDS)}")
        found.append(kind)
    return tuple(found)


def plan(kinds: Sequence[Kind], workers: int, seconds: float, per_hour: float, seed: int) -> list[Fault]:
    """In the order of time. Each of `kinds` is as likely as the others."""
    chance = random.Random(seed)
    found = list[Fault]()
    now = 0.0
    while per_hour > 0:
        now += chance.expovariate(per_hour / 3600)
        if now >= seconds:
            break
        kind = chance.choice(kinds)
        worker = chance.randrange(workers) if kind in OF_WORKERS else -1
        lasts_s = chance.uniform(*LASTS_S) if kind in LASTING else 0.0
        found.append(Fault(round(now, 3), kind, worker, round(lasts_s, 3)))
    return found
