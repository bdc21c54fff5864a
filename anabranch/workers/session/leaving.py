"""Closes a session: its last contributions, its leave message, and the download of the latest global model."""

from __future__ import annotations

import logging
import threading
import time
from dataclasses import dataclass, field, replace
from functools import partial

from anabranch.errors import AnabranchError
from anabranch.workers.common.notice import ShutdownNotice
from anabranch.workers.member.client import farewell_s
from anabranch.workers.member.versions.final_model import report_local_model
from anabranch.workers.session.background import EXTRA_S
from anabranch.workers.session.boundary import ModelStage, StepBoundary
from anabranch.workers.session.local_model import LocalModel
from anabranch.workers.session.membership import Membership
from anabranch.workers.session.weight_checks import WeightChecks

log = logging.getLogger("anabranch.worker")


@dataclass(eq=False, repr=False)
class Departure:
    """Takes a worker out of its run: sends its last updates, and loads the latest global model.

    The training thread calls `close` between two steps. Any other thread may call `abandon` at any time. Whichever
    comes first ends the I/O thread, and the other then finds nothing left to send.
    """

    membership: Membership
    local: LocalModel
    boundary: StepBoundary
    weight_checks: WeightChecks
    notice: ShutdownNotice
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False)

    def close(self, reason: str, drain_s: float, final_s: float, *, contribute: bool) -> None:
        """See `Participation.close`."""
        client = self.membership.client
        background = self.membership.background
        earlier_error = background.error
        run_has_stopped = client.stopped is not None
        is_final = self.boundary.stage is ModelStage.FINAL
        contribute = contribute and not is_final
        # A session with a task belongs to `anabranch worker`, which discards its model.
        keeps_model = client.identity.role == "worker" and not client.identity.task
        loads = background.is_open and keeps_model and not is_final
        try:
            if loads and run_has_stopped:  # The server of a stopped run ends once its workers have left.
                self._load_global_model(final_s, ended_normally=contribute, has_left=False)
        finally:
            self._leave(reason, drain_s, contribute=contribute)
        if loads and not run_has_stopped:
            self._load_global_model(final_s, ended_normally=contribute, has_left=True)
        if background.error is not earlier_error:
            background.check()

    def abandon(self, reason: str, drain_s: float) -> bool:
        """See `Participation.abandon`."""
        with self._lock:
            return self.membership.background.end(reason, drain_s)

    def _leave(self, reason: str, drain_s: float, *, contribute: bool) -> None:
        background = self.membership.background
        were_replaced = self.weight_checks.close()
        if were_replaced and contribute and self.membership.client.stopped is None:
            contribute = False
            log.warning(
                "the model's weights were replaced after the last step, so this worker's unsent work is discarded. "
                "Close the session before loading other weights, such as a checkpoint or a moving average"
            )
        with self._lock:
            if contribute and background.is_open:
                drain_s -= self._send_last_contributions(drain_s - farewell_s(drain_s))
            background.end(reason, drain_s)
        self.notice.let_go()  # The `batches` generator may still hold the signal handlers.

    def _send_last_contributions(self, within_s: float) -> float:
        """Queue the last contributions, one at a time for a sharded model. Return the seconds spent."""
        client = self.membership.client
        background = self.membership.background
        is_sharded = self.local.companion.has_shares
        incarnation = client.current
        if incarnation is None or client.stopped is not None:
            return 0.0
        if not client.joined.is_set() or not incarnation.has_model:
            return 0.0
        if incarnation.is_deferred:
            background.wait_for(incarnation.fetch_deferred(within_s / 2), within_s / 2 + EXTRA_S)
            self.boundary.run()
        began = time.monotonic()
        for last in incarnation.learner.farewell():
            if not is_sharded:
                background.call_soon(partial(incarnation.outbox.submit, last))
                continue
            background.call_soon(partial(incarnation.outbox.submit, replace(last, kept=False, needed_again=False)))
            background.wait_for(incarnation.outbox.flush(), began + within_s - time.monotonic())
            if time.monotonic() - began >= within_s or not background.is_running:
                log.warning("leaving without some of the last contributions: they could not be sent in time")
                break
        return time.monotonic() - began

    def _load_global_model(self, within_s: float, *, ended_normally: bool, has_left: bool) -> None:
        client = self.membership.client
        incarnation = client.current
        has_failed = self.membership.background.error is not None
        if not within_s and not ended_normally:  # The caller wants nothing more from the run, and says so itself.
            return
        if not within_s:
            report_local_model("final_s is 0", logging.INFO)
        elif self.notice.reason is not None:
            report_local_model(f"{self.notice.reason}: there is no time to fetch it")
        elif not ended_normally or has_failed or incarnation is None or self.local.layout is None:
            report_local_model("training did not end normally")
        else:
            log.info("waiting at most %g s for the latest global model (final_s=0 skips this)", within_s)
            try:
                self.local.load(client.connection, within_s, incarnation, left=has_left)
            except AnabranchError as error:
                report_local_model(str(error))
            else:
                log.info("the local model now holds the latest global version")
