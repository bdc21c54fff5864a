"""The runs of the benchmark. They follow each other, because runs side by side took up to twice as long."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.clock.runs import SHORTER

HEADLINE_LINKS = ("100mbit", "20mbit")
#: By job and link, the hook with which DDP does best at equal loss.
HOOKS = {
    ("full", "1gbit"): "bf16",
    ("full", "100mbit"): "powersgd",
    ("full", "20mbit"): "powersgd",
    ("lora", "100mbit"): "bf16",
}


class Run(NamedTuple):
    job: str
    method: str
    link: str = ""
    release: str = ""  # a commit other than the current one
    share: float = 1.0  # of the job's steps


def _beside(against: str, links: Sequence[str]) -> list[Run]:
    return [Run("full", "limit"), *(Run("full", "launch", link, against) for link in links)]


def account(against: str) -> list[Run]:
    return [Run("full", "launch", HEADLINE_LINKS[0]), *_beside(against, HEADLINE_LINKS[:1])]


def whole(against: str, repetitions: int) -> list[Run]:
    jobs = dict.fromkeys(job for job, _ in HOOKS)
    timed = [Run(job, "alone") for job in jobs]
    for (job, link), hook in HOOKS.items():
        timed += [Run(job, method, link) for method in ("launch", "ddp", f"ddp {hook}")]
    shorter = [Run(job, "shorter", share=share) for job in jobs for share in SHORTER]
    return [*_beside(against, HEADLINE_LINKS), *timed * repetitions, *shorter]
