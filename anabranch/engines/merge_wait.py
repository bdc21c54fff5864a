"""Waits before an evaluation until a worker's work is merged, for as long as that evaluation is worth it."""

from __future__ import annotations

import logging
import time
from enum import Enum, auto

from anabranch.engines.meeting import training_workers, versions
from anabranch.workers.session.controls import Controls

log = logging.getLogger("anabranch.worker")

POLL_S = 0.02
MERGE_TIMEOUT_S = 10.0
SLOW_ROUND_S = 60.0  # A round may wait so long for any worker's upload.
MAX_CYCLES = 3  # Work that is unmerged after so many versions of each fragment will stay so.
SKIPPED_WAITS = 7  # after one for which the links were too slow


class ResultUse(Enum):
    """What depends on an evaluation's result."""

    LOG = auto()
    UNKNOWN = auto()
    BEST_MODEL = auto()  # The script may end with the run's checkpoint, which must be the model that it evaluates.


class MergeWait:
    """Waits before an evaluation until this worker's updates are merged. Only rank 0's training thread uses it."""

    def __init__(self, controls: Controls) -> None:
        self._controls = controls
        self._waits_to_skip = 0

    def wait(self, use: ResultUse, saving_s: float = 0.0) -> bool:
        """Return whether the local model is now the global one. Only then can the workers divide the evaluation,
        which would save `saving_s`."""
        incarnation = self._controls.client.current
        may_stop_the_run = incarnation is not None and incarnation.settings.evaluation.patience
        is_optional = use is ResultUse.LOG and not may_stop_the_run
        if is_optional and (self._waits_to_skip or self._trains_beside_spares()):
            self._waits_to_skip = max(0, self._waits_to_skip - 1)
            return self._is_merged()
        within_s = max(MERGE_TIMEOUT_S, saving_s)
        has_advanced = self._adopt_until_merged(within_s, is_patient=use is ResultUse.BEST_MODEL)
        vitals = self._controls.client.vitals
        vitals.idle = False
        vitals.waiting_for_data = False
        if has_advanced and not self._is_merged():
            self._waits_to_skip = SKIPPED_WAITS
        if use is ResultUse.BEST_MODEL and not self._is_merged() and not self._controls.stopped():
            log.warning("the last steps are not merged yet, so the run's checkpoint of this evaluation may lack them")
        return self._is_merged()

    def _trains_beside_spares(self) -> bool:
        """Such a worker has the script's weights already, and further merges would leave the spares behind."""
        client = self._controls.client
        has_others = client.job is not None and len(client.job.incarnations) > 1
        return has_others and training_workers(self._controls) == [client.incarnation]

    def _is_merged(self) -> bool:
        incarnation = self._controls.client.current
        return incarnation is not None and not incarnation.ledger.max_tokens_since_base()

    def _adopt_until_merged(self, within_s: float, *, is_patient: bool) -> bool:
        """Return whether any version has arrived. Each one restarts the time limit of a wait that `is_patient`."""
        controls = self._controls
        since = time.monotonic()
        held = versions(controls)
        arrivals = 0
        while not (self._is_merged() or controls.stopped() or controls.client.paused):
            patience_s = max(within_s, SLOW_ROUND_S) if is_patient and self._is_exchanging() else within_s
            is_futile = controls.client.is_host_lost and controls.client.connection.outages
            if is_futile or time.monotonic() - since > patience_s:
                break
            controls.await_data(True)
            if versions(controls) == held:
                time.sleep(POLL_S)
                continue
            held = versions(controls)
            arrivals += 1
            if is_patient and arrivals <= MAX_CYCLES * len(held):
                since = time.monotonic()
        return arrivals > 0

    def _is_exchanging(self) -> bool:
        """Whether it has sent an update, and lacks the version with it."""
        incarnation = self._controls.client.current
        if incarnation is None:
            return False
        return not all(map(incarnation.ledger.nothing_sent, range(len(incarnation.ledger))))
