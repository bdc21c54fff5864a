"""The runs of the benchmark, and which of them may share the processor."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from typing import NamedTuple

from benchmarks.clock.runs import SHORTER, Row

HEADLINE_LINKS = ("100mbit", "20mbit")
CORES = 1.5  # that the runs may use together. Padded steps then still end in time.


class Run(NamedTuple):
    job: str
    method: str
    link: str = ""
    cores: float = CORES  # that it uses on average. By default, it runs alone.
    release: str = ""  # a commit other than the current one
    share: float = 1.0  # of the job's steps

    @property
    def names(self) -> Row:
        return {key: value for key, value in self._asdict().items() if key != "cores"}


#: The longest come first. DDP's hook is the one that does best on that link at equal loss.
SHARING = (
    Run("full", "ddp", "100mbit", 0.1),
    Run("full", "ddp powersgd", "20mbit", 0.3),
    Run("full", "ddp", "20mbit", 0.05),
    Run("full", "alone", "", 0.25),
    Run("lora", "alone", "", 0.2),
    Run("full", "ddp", "1gbit", 0.45),
    Run("full", "ddp powersgd", "100mbit", 0.55),
    Run("full", "ddp bf16", "1gbit", 0.5),
    Run("full", "launch", "1gbit", 0.9),
    Run("lora", "ddp", "100mbit", 0.4),
    Run("lora", "ddp bf16", "100mbit", 0.45),
    Run("lora", "launch", "100mbit", 0.55),
)


def account(against: str, links: Sequence[str] = HEADLINE_LINKS, repetitions: int = 1) -> list[Run]:
    """List the runs that are compared with the limit. They differ by a few percent, so nothing runs beside them."""
    own, earlier = ([Run("full", "launch", link, release=one) for link in links] for one in ("", against))
    return [*own, Run("full", "limit"), *earlier, *own * (repetitions - 1)]


def whole(against: str, repetitions: int) -> list[Run]:
    shorter = [Run(job, "shorter", "", 1.0, share=share) for job in ("full", "lora") for share in SHORTER]
    return [*account(against, repetitions=repetitions), *SHARING * repetitions, *shorter]


def measured(runs: Sequence[Run], measure: Callable[[Run], Row]) -> Iterator[Row]:
    """Start each run as soon as it fits beside those that are under way, and yield their rows as they end."""
    waiting, running = list(runs), dict[Future[Row], Run]()
    with ThreadPoolExecutor(len(runs)) as pool:
        while waiting or running:
            for run in list(waiting):
                if run.cores + sum(other.cores for other in running.values()) <= CORES:
                    waiting.remove(run)
                    running[pool.submit(measure, run)] = run
            for ended in wait(running, return_when=FIRST_COMPLETED).done:
                yield running.pop(ended).names | ended.result()
