"""The runs of the benchmark. They follow each other, because runs side by side took up to twice as long.

The exception is plain DDP on a slow link, which waits for the network nearly all the time. Its
repetitions run together.
"""

from __future__ import annotations

from typing import NamedTuple

from benchmarks.clock.runs import SHORTER

SLOW_LINKS = ("100mbit", "20mbit")
FAST_LINK = "1gbit"
#: By link, the hook with which DDP does best at equal loss.
HOOKS = {FAST_LINK: "bf16"} | dict.fromkeys(SLOW_LINKS, "powersgd")


class Run(NamedTuple):
    method: str
    link: str = ""
    release: str = ""  # a commit other than the current one
    share: float = 1.0  # of the job's steps
    copies: int = 1  # repetitions that run at the same time


def account(against: str) -> list[Run]:
    return [Run("launch", SLOW_LINKS[0]), Run("limit"), Run("launch", SLOW_LINKS[0], against)]


def whole(against: str, repetitions: int) -> list[Run]:
    launched = [Run("limit"), *(Run("launch", link) for link in (*SLOW_LINKS, FAST_LINK))]
    peers = [Run("alone"), Run("ddp", FAST_LINK), *(Run(f"ddp {hook}", link) for link, hook in HOOKS.items())]
    earlier = [Run("launch", link, against) for link in SLOW_LINKS]
    waiting = [Run("ddp", link, copies=repetitions) for link in SLOW_LINKS]
    shorter = [Run("shorter", share=share) for share in SHORTER]
    return [*launched, *earlier, *peers, *shorter, *waiting, *(launched + peers) * (repetitions - 1)]
