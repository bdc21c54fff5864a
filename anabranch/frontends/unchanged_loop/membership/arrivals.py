"""Lets a job's first pauses wait for the workers that are only a few seconds late.

Missed steps cost such a worker nothing, but a missed evaluation or save would (`catching_up.py`). So the first worker
begins to train at once, and waits only before it pauses.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from anabranch.frontends.unchanged_loop.link import RunLink

ARRIVAL_S = 15.0  # No pause waits for a newcomer once this worker has been in the job for so long.
SPARES_S = 5.0  # All pauses together wait so long for spares that train every batch themselves,
SPARES_SHARE = 0.01  # and for this share of the job's time.


class Arrivals:
    """Lets a job's first evaluations and saves wait for the workers that are only a few seconds late.

    Call `note_workers` after each step, and `wait` before each pause.
    """

    def __init__(self, link: RunLink, expected_workers: int) -> None:
        self._link = link
        self._expected_workers = expected_workers
        self._began = time.monotonic()
        self._deadline = self._began + ARRIVAL_S
        self._spares_s = 0.0
        self._seen: set[int] = set()  # the other workers' incarnations
        self._have_trained: set[int] = set()  # One that has hung since then is no newcomer.

    def note_workers(self) -> None:
        status = self._link.status
        self._seen.update(status.others, status.spares)
        self._have_trained.update(status.others)

    def wait(self, position: int, prepare: Callable[[], None]) -> None:
        """`prepare` is called before any wait. In lockstep, the newcomers need a snapshot to come so far."""

        def have_arrived() -> bool:
            self.note_workers()
            status = self._link.status
            if time.monotonic() > self._deadline or not status.part or status.stage != "training":
                return True
            newcomers = [at for number, at in status.spares.items() if number not in self._have_trained]
            return 1 + len(self._seen) >= self._expected_workers and all(at >= position for at in newcomers)

        if not have_arrived():
            prepare()
            self._link.wait(have_arrived)

    def are_all_among(self, replicas: int) -> bool:
        """Whether so many replicas include all workers that are worth waiting for."""
        status = self._link.status
        wanted = max(self._expected_workers, 1 + len(status.others) + len(status.spares))
        return replicas >= wanted or time.monotonic() > self._deadline

    def await_rehearsals(self, position: int, batch_s: float) -> None:
        """Such a spare is no faster than this worker, so without a wait it would miss every pause."""
        began = time.monotonic()
        deadline = began + SPARES_S + SPARES_SHARE * (began - self._began) - self._spares_s

        def is_nobody_near() -> bool:
            status = self._link.status
            left_s = deadline - time.monotonic()
            is_near = (at < position and (position - at) * batch_s < left_s for at in status.spares.values())
            return not status.part or status.stage != "training" or not any(is_near)

        if not is_nobody_near():
            self._link.wait(is_nobody_near)
            self._spares_s += time.monotonic() - began
