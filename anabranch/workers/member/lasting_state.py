"""The part of a member's state that outlives its incarnations, and the exception that ends one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.steps.data_ranges import RangeRequests
from anabranch.workers.member.versions.differences import HeldVersion
from anabranch.workers.member.versions.initial_model import OwnWeights

log = logging.getLogger("anabranch.worker")


class IncarnationEnded(Exception):
    """Raised when a worker's membership in the run has ended. It ends that one's tasks, but not the process."""

    def __init__(self, reason: str, *, must_tell_run: bool = False) -> None:
        super().__init__(reason)
        self.must_tell_run = must_tell_run


@dataclass
class LastingState:
    """The state that a worker keeps when it rejoins. The I/O thread writes it, and any thread may read it."""

    on_change: Callable[[], None]  # a call, a version or the end of the run arrived
    wants_warm_start: bool
    joined: asyncio.Event = field(default_factory=asyncio.Event)  # stays set after the run stops
    range_requests: RangeRequests = field(default_factory=RangeRequests)
    tokens: int = 0  # global tokens applied
    job: messages.JobStatus | None = None  # the last announcement
    deal: messages.Deal | None = None  # the last one of a job in lockstep
    summed: tuple[messages.Summed, ...] = ()  # the fragments that were announced since then
    facts: dict[str, bytes] = field(default_factory=dict)  # of the job, as far as they were heard
    fact_pages: dict[int, int] = field(default_factory=dict)  # by page that was heard: how many pages there were
    paused: bool = False
    stopped: str | None = None  # reason, once the run is over
    dismissed: str | None = None  # reason, once an operator wants this process to leave
    bytes_sent: int = 0  # payloads of contributions
    description: Mapping[str, Any] = field(default_factory=dict)  # sent with the initial model, if this supplies it
    on_initialized: Callable[[RunRecord], None] = lambda _: None  # called when a run without a model gets its first
    is_idle: Callable[[], bool] = lambda: False  # whether the training thread waits
    has_own_weights: bool = False  # whether the store still holds the script's weights, which may be version 0
    may_start_ahead: bool = False  # whether it may train while the initial model is uploaded
    weights: OwnWeights = field(default_factory=OwnWeights)
    held_versions: dict[int, HeldVersion] = field(default_factory=dict)  # by fragment; they spare a rejoin's download

    def stop(self, reason: str) -> None:
        self.stopped = reason
        self.on_change()

    def dismiss(self, reason: str) -> None:
        log.info("asked to leave: %s", reason)
        self.dismissed = reason
        self.on_change()

    def count_sent(self, size: int) -> None:
        self.bytes_sent += size

    def update_from(self, head: messages.Head) -> None:
        """Take the run's status from its stored state."""
        self.tokens = head.tokens
        self.paused = head.paused
        self.job = head.job
        self.deal = head.deal
        if head.stopped:
            self.stop("the run has stopped")
