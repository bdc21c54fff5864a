"""The waits of a joining session: for its admission, for the global model, and for a peer's optimizer state."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from anabranch.errors import MemberRefused, UsageError
from anabranch.hook.options import launched
from anabranch.merge.codecs import encoded_bytes
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.log_lines import part_of
from anabranch.workers.member.versions.warm_start import WAIT_S
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.membership import Membership

log = logging.getLogger("anabranch.worker")

POLL_S = 0.05
SILENT_S = 5.0  # A launched script without a logging setup waits this long without a message.
DESCRIPTION_TIMEOUT_S = 30.0  # for reading the description of a run that has just received its model


@dataclass(eq=False, repr=False)
class Arrival:
    """Waits in the training thread for a joining worker's admission, the global model and any warm start.

    `Session.start` calls `await_admission`, `compare_with_initial_model` and `await_warm_start`, in this order. After
    a head start, the run has no model to compare with yet, and `StepBoundary` makes that call once it has.
    """

    membership: Membership
    local: LocalModel
    timeout_s: float
    poll: Callable[[float], object]  # waits at most so many seconds, and adopts what has arrived
    stopped: Callable[[], str | None]

    def await_admission(self, deadline: float) -> None:
        """Start the I/O thread, and wait until the model holds a version of every fragment or the run stops."""
        client = self.membership.client
        background = self.membership.background
        background.start()
        waiting = client.waiting
        is_silent = launched() is not None and not log.isEnabledFor(logging.INFO)
        while not self._has_every_fragment() and not self.stopped() and not client.is_host_lost:
            self.poll(POLL_S)
            if is_silent and waiting.what and waiting.waited_s > SILENT_S and not client.joined.is_set():
                log.warning("anabranch: waiting: %s", waiting.what)
                is_silent = False
            if not background.is_open:
                raise UsageError("the session was closed before it had joined the run")
            if client.joined.is_set():
                self._report_download()
            if time.monotonic() > deadline:
                what = waiting.what or "the server's first answer"
                raise MemberRefused(f"not joined within timeout_s = {self.timeout_s:g} s: {what}")

    def _has_every_fragment(self) -> bool:
        membership = self.membership
        return membership.client.joined.is_set() and all(version >= 0 for version in membership.versions())

    def _report_download(self) -> None:
        has_arrived = [version >= 0 for version in self.membership.versions()]
        waiting = self.membership.client.waiting
        layout = self.local.layout
        if layout is None or not any(has_arrived):
            waiting.on("version 0 of the model")
            return
        codec = self.membership.incarnation().record.spec.workers.broadcast
        sizes = [encoded_bytes(codec, fragment.size, fragment.exact) for fragment in layout.fragments]
        waiting.on("the global model", part_of(sizes, has_arrived, waiting.waited_s))

    def compare_with_initial_model(self, wait: Callable[[float], object]) -> None:
        """Compare a model that joined before the run had one, so that a differing worker never contributes."""
        if not self.local.joined_before_model:
            return
        incarnation = self.membership.client.current
        if incarnation is None:
            return
        deadline = time.monotonic() + DESCRIPTION_TIMEOUT_S
        while (record := self._record_with_model(incarnation)) is None:
            if self.stopped():
                return
            if time.monotonic() > deadline:
                log.warning("the run's model description could not be read, so this model is not compared with it")
                return
            wait(POLL_S)
        self.local.compare(record)

    def _record_with_model(self, incarnation: Incarnation) -> RunRecord | None:
        if incarnation.record.layout is not None:
            return incarnation.record
        return self.membership.first_record

    def await_warm_start(self, is_cold: Callable[[], bool]) -> None:
        """Wait a limited time for a peer's optimizer state. The step boundary that loads it ends `is_cold`."""
        deadline = time.monotonic() + WAIT_S
        while is_cold() and not self.stopped():
            if self.membership.incarnation().warm_start.over or time.monotonic() >= deadline:
                return
            self.poll(POLL_S)
