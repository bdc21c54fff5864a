"""Tells the script's runs in W&B or MLflow (`hook/trackers/`) about their job."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager

from anabranch.engines.tracked_worker import upload_settings
from anabranch.frontends.unchanged_loop.membership.admission import Admitted
from anabranch.workers.common.notes import show


class TrackedLoop:
    """Tells an unchanged loop's W&B or MLflow runs whether this worker logs for the job (a `TrackedJob`)."""

    def __init__(self, admitted: Admitted) -> None:
        self._link = admitted.link
        self._facts = admitted.facts
        settings = upload_settings()
        self._has_other_uploads = self.agree("uploads", settings) != settings
        if self._has_other_uploads:
            self.decline("uploads")

    def agree(self, key: str, run_id: str) -> str:
        return str(self._facts.agree(key, run_id))

    def decline(self, key: str) -> None:
        self._facts.propose(f"{key} without worker {self._link.incarnation}", True)

    def is_writer(self, key: str) -> bool | None:
        """After the job's end, the lead would pass to whoever leaves last."""
        status = self._link.status
        if status.lead_position is None or status.stage != "training":
            return None
        if not status.is_lead and self._facts.known(f"{key} without worker {status.lead}"):
            return None
        return status.is_lead

    def is_sender(self) -> bool | None:
        return self._has_other_uploads or self.is_writer("uploads")

    def position(self) -> int:
        return self._link.status.position

    @contextmanager
    def delaying(self) -> Iterator[None]:
        """The host is as patient as with a loader, until the next batch."""
        self._link.set_loading(is_loading=True)
        state = random.getstate()  # A tracker's retries draw their delays, which the other workers' scripts do not.
        try:
            yield
        finally:
            random.setstate(state)

    def show(self, message: str) -> None:
        show(message)
