"""What a worker of an unchanged loop tells the run, and hears from it (`orchestrator/core/job/unchanged_loop.py`)."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from anabranch.errors import DatasetMismatch
from anabranch.frontends.unchanged_loop.dealing import Turns, turns_of
from anabranch.queue.protocol.messages import (
    ANY_DATASET,
    SLOW_PAUSE_S,
    Capacity,
    JobRecipe,
    JobReport,
    JobStage,
    JobStatus,
)
from anabranch.workers.member.client import Client
from anabranch.workers.member.steps.data_ranges import DataFeed, JobRequest
from anabranch.workers.session.controls import Controls

POLL_S = 0.005
LONG_OUTAGE_S = 15.0  # A shorter silence may be that of a full link.


class LoopStatus(NamedTuple):
    """The job's status as the host last announced it to this worker of an unchanged loop. Positions count batches.

    Attributes:
        part: Its items of each batch, or 0 for a spare.
        offset: The items of the workers before it.
        turns: Its turns, if the workers train whole batches in turn.
        others: The position of each other worker that trains, by incarnation.
        spares: The position of each other worker that does not.
        position: The batches that the slowest training worker has completed.
        lead_position: The position of the lead worker, or None if there is none.
        own_weights: Whether a worker that trains alone is asked to pause without a merge.
        extra_lead: The further batches by which a worker may lead, so that it trains during a slower evaluation.
    """

    stage: JobStage = "training"
    is_admitted: bool = False
    part: int = 0
    offset: int = 0
    turns: Turns | None = None
    others: dict[int, int] = {}  # noqa: RUF012 (never changed)
    spares: dict[int, int] = {}  # noqa: RUF012 (never changed)
    position: int = 0
    is_lead: bool = False
    lead_position: int | None = None
    merged: int = -1
    versions: tuple[int, ...] = ()
    own_weights: bool = False
    lead: int = 0  # its incarnation
    extra_lead: int = 0


def status_of(job: JobStatus, incarnation: int) -> LoopStatus:
    """Extract from the host's announcement what concerns the worker with this incarnation."""
    position = int(job.done / job.recipe.batch)
    positions = job.positions
    if positions is None:
        return LoopStatus(job.stage, position=position)
    training = {}
    spares = {}
    part = 0
    offset = 0
    workers = zip(job.incarnations, job.batches, job.gains, positions.workers, strict=True)
    for number, size, gain, at in workers:
        if gain:
            training[number] = at
        elif number != incarnation:
            spares[number] = at
        if gain and number == incarnation:
            part = size
        elif gain and number < incarnation:
            offset += size
    counts = {number: count for number, count in zip(job.incarnations, positions.turns, strict=False) if count}
    takes_turns = incarnation in counts and len(counts) > 1
    return LoopStatus(
        stage=job.stage,
        is_admitted=incarnation in job.incarnations,
        part=part,
        offset=offset,
        turns=turns_of(counts, incarnation, positions.passes, positions.turns_from) if takes_turns else None,
        others={number: at for number, at in training.items() if number != incarnation},
        spares=spares,
        position=position,
        is_lead=positions.lead == incarnation,
        lead_position=training.get(positions.lead),
        merged=positions.merged,
        versions=tuple(positions.versions),
        own_weights=positions.own_weights,
        lead=positions.lead,
        extra_lead=positions.extra_lead,
    )


class RunLink:
    """Exchanges an unchanged loop's messages with the host. Only `status` may be read outside the training thread."""

    def __init__(self, controls: Controls) -> None:
        self.imagined: dict[str, Any] = {}  # fields of the `status` that `brief_partner.py` replaces
        self._controls = controls
        self._latest: tuple[JobStatus | None, bytes, LoopStatus] = (None, b"", LoopStatus())
        self._outage_s = 0.0
        self._last_admitted = LoopStatus()

    def clock(self) -> float:
        """Return a time without the waits through long outages, which say nothing about the job's pace."""
        return time.monotonic() - self._outage_s

    @property
    def _client(self) -> Client:
        return self._controls.client

    @property
    def is_host_lost(self) -> bool:
        """Whether the worker must move to another host (`moving.py`)."""
        return self._client.is_host_lost

    @property
    def is_lockstep(self) -> bool:
        job = self._client.job
        return job is not None and job.recipe.lockstep

    @property
    def is_drained(self) -> bool:
        return self._client.is_drained

    @property
    def is_only_worker(self) -> bool:
        """Whether the job had no other worker when it last counted this one."""
        status = self.status if self.status.is_admitted else self._last_admitted
        return bool(status.part) and not (status.others or status.spares)

    @property
    def has_outage(self) -> bool:
        """Whether the server is out of reach, as while the laptop that runs it sleeps."""
        return bool(self._client.connection.outages)

    @property
    def status(self) -> LoopStatus:
        status = self._announced()
        return status._replace(**self.imagined) if self.imagined and status.part else status

    def _announced(self) -> LoopStatus:
        client = self._client
        job = client.job
        incarnation = client.current
        number = 0 if incarnation is None else incarnation.number
        nonce = b"" if incarnation is None else incarnation.nonce  # Another host may give out the same number.
        seen, seen_by, status = self._latest
        if job is None or (job is seen and nonce == seen_by):
            return status
        if job.positions is None and nonce == seen_by:  # A new leader has not heard all workers yet.
            status = status._replace(stage=job.stage)
        else:
            status = status_of(job, number)
        self._latest = (job, nonce, status)
        if status.is_admitted:
            self._last_admitted = status
        return status

    @property
    def job(self) -> JobStatus | None:
        return self._client.job

    @property
    def incarnation(self) -> int:
        return self._client.incarnation

    @property
    def has_weights(self) -> bool:
        """A worker that the run has lost joins again, and its model is then overwritten."""
        incarnation = self._client.current
        return incarnation is not None and self._client.joined.is_set() and incarnation.ledger.has_all_bases()

    @property
    def has_unmerged_work(self) -> bool:
        incarnation = self._client.current
        return incarnation is not None and incarnation.ledger.max_tokens_since_base() > 0

    @property
    def pauses_without_merge(self) -> bool:
        """Whether this worker trains alone, and a merge would be slow."""
        incarnation = self._client.current
        status = self.status
        if incarnation is None or not status.part or status.others:
            return False
        return status.own_weights or len(incarnation.ledger) * incarnation.transfers.transfer_s >= SLOW_PAUSE_S

    @property
    def is_resting(self) -> bool:
        """Whether the run has suspended this spare's downloads."""
        incarnation = self._client.current
        return incarnation is not None and incarnation.is_deferred and not self.status.part

    def has_versions(self, versions: tuple[int, ...]) -> bool:
        incarnation = self._client.current
        if incarnation is None:
            return False
        return all(incarnation.ledger.version(index) >= version for index, version in enumerate(versions))

    def enter(self, recipe: JobRecipe, capacity: Capacity, examples: int) -> None:
        """Ask for a place in the job, which the first request declares. Returns early if the worker must stop."""
        client = self._client
        background = self._controls.background
        incarnation = client.current
        assert incarnation is not None
        client.vitals.capacity = capacity
        wake = partial(client.range_requests.wake_through, background.call_soon)
        seed = incarnation.record.spec.seed
        feed = DataFeed(examples, ANY_DATASET, seed, incarnation.ledger, wake, JobRequest(recipe, capacity))
        background.call_soon(partial(client.feed, feed))

        def is_answered() -> bool:
            """Until the run has a job, `status` may be that of a former host."""
            return client.job is not None and (self.status.is_admitted or self.status.stage != "training")

        self.wait(lambda: is_answered() or feed.refusal is not None)
        if feed.refusal is not None:
            raise DatasetMismatch(feed.refusal.text)

    def report(self, capacity: Capacity) -> None:
        self._client.vitals.capacity = capacity
        self._controls.membership.report_soon()

    def set_evaluating(self, *, is_evaluating: bool) -> None:
        self._client.vitals.evaluating = is_evaluating
        self._controls.timer.restart_step()
        self._controls.membership.report_soon()

    def set_loading(self, *, is_loading: bool) -> None:
        if is_loading != self._client.vitals.loading:
            self._client.vitals.loading = is_loading
            self._controls.membership.report_soon()

    def set_idle(self, *, is_idle: bool) -> None:
        self._client.vitals.idle = is_idle
        self._client.vitals.waiting_for_data = False

    def wait(self, is_over: Callable[[], bool], *, adopts: bool = True) -> bool:
        """Wait, and if it `adopts`, exchange updates meanwhile. Returns False if the worker must stop or move."""
        controls = self._controls
        was_idle = self._client.vitals.idle
        answered_at = time.monotonic()
        try:
            while not is_over():
                if not self.has_outage:
                    answered_at = self._end_silence(answered_at)
                controls.background.check()
                if controls.stopped() or self.is_host_lost or (adopts and not controls.await_data(True)):
                    return False
                time.sleep(POLL_S)
        finally:
            self._end_silence(answered_at)
            self.set_idle(is_idle=was_idle)
        return True

    def _end_silence(self, since: float) -> float:
        now = time.monotonic()
        if now - since > LONG_OUTAGE_S:
            self._outage_s += now - since
        return now

    def wait_without_training(self, is_over: Callable[[], bool]) -> bool:
        """Like `wait`, for a script that will make no further step. Its weights stay as they are."""
        self.set_idle(is_idle=True)
        self.set_evaluating(is_evaluating=False)
        return self.wait(is_over, adopts=False)

    def ask_to_end(self) -> None:
        incarnation = self._client.current
        if incarnation is not None:
            message = JobReport(incarnation=incarnation.number, what="stop")
            self._controls.background.call_soon(partial(incarnation.send_result, message))
