"""Lets the workers that reach an evaluation settle on one version of the global model.

Each worker has its work merged, and announces the versions that it then holds. Once all have done so, nothing changes
the model any more. The first worker that has seen all, or has waited long enough, declares the start. A worker that
misses it has other weights, and takes no part.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from anabranch.engines.facts import JobFacts
from anabranch.workers.session.controls import Controls

POLL_S = 0.01
DOWNLOAD_S = 10.0  # for the versions that the start names


def versions(controls: Controls) -> list[int]:
    """Return the version that this worker holds of each fragment."""
    incarnation = controls.client.current
    if incarnation is None:
        return []
    return [incarnation.ledger.version(fragment) for fragment in range(len(incarnation.ledger))]


def training_workers(controls: Controls) -> list[int]:
    """List the job's workers, without the spares."""
    job = controls.client.job
    if job is None:
        return []
    return [worker for worker, gain in zip(job.incarnations, job.gains, strict=True) if gain]


def arrive(controls: Controls, facts: JobFacts, key: str) -> None:
    """Announce that this worker has reached the evaluation."""
    facts.propose(f"{key}, arrival {controls.client.incarnation}", versions(controls), transient=True)


def meet(controls: Controls, facts: JobFacts, key: str, patience_s: float) -> bool:
    """Wait for the others after `arrive`. Returns whether this worker holds the versions of the start."""

    def arrivals() -> list[list[int] | None]:
        return [facts.known(f"{key}, arrival {worker}") for worker in training_workers(controls)]

    def can_start() -> bool:
        return facts.known(f"{key}, start") is not None or all(arrivals())

    def has_versions_of_start() -> bool:
        return all(own >= wanted for own, wanted in zip(versions(controls), start, strict=False))

    _adopt_until(controls, can_start, patience_s)
    announced = [versions(controls), *filter(None, arrivals())]
    newest = [max(of_fragment) for of_fragment in zip(*announced, strict=False)]
    start = facts.agree(f"{key}, start", newest, transient=True)
    _adopt_until(controls, has_versions_of_start, DOWNLOAD_S)
    return bool(start) and versions(controls) == start


def _adopt_until(controls: Controls, is_done: Callable[[], bool], within_s: float) -> None:
    deadline = time.monotonic() + within_s
    vitals = controls.client.vitals
    while not is_done() and time.monotonic() < deadline and not controls.stopped() and controls.await_data(True):
        controls.background.check()
        time.sleep(POLL_S)
    vitals.idle = False
    vitals.waiting_for_data = False
