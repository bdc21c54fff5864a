"""The side of a trainer's worker when the run keeps workers as spares (`orchestrator/planning/`).

A spare's script stands still while it waits for examples. If the spare *rests*, it downloads nothing meanwhile.
"""

from __future__ import annotations

import math
import time

from anabranch.queue.protocol.messages import JobStatus
from anabranch.workers.common.notes import show
from anabranch.workers.session.controls import Controls

POLL_S = 0.02


def adopt_missed_versions(controls: Controls, *, idle: bool, within_s: float = math.inf) -> bool:
    """Give a spare that has rested the run's weights, before its script continues. Returns whether it has them.

    This does not wait for a recall, since the script may have examples left, or be on its way to an evaluation.
    """
    incarnation = controls.client.current
    if incarnation is None or not incarnation.has_rested:
        return True
    incarnation.has_rested = False
    deadline = time.monotonic() + within_s
    missed = incarnation.announced_versions

    def is_behind() -> bool:
        newest = incarnation.announced_versions  # A restored run may have lost some.
        return any(incarnation.ledger.version(index) < min(missed[index], newest[index]) for index in missed)

    while is_behind():
        controls.background.check()
        is_futile = controls.client.current is not incarnation or time.monotonic() > deadline
        if is_futile or controls.client.is_host_lost or controls.stopped() or not controls.await_data(idle):
            incarnation.has_rested = True
            return False
        controls.background.call_soon(incarnation.fetch_missed)
        time.sleep(POLL_S)
    return True


class SpareNotice:
    """Tells the user when this worker becomes an idle spare or trains again, and when the spares become more."""

    def __init__(self) -> None:
        self._spare_count = 0
        self._is_spare = False

    def update(self, status: JobStatus | None, incarnation: int) -> None:
        """Tell the user if the job has more spares than before, or if this worker's role has changed."""
        if status is None or status.stage != "training":
            return
        if not self._spare_count and all(status.gains):
            return
        spares = [number for number, gain in zip(status.incarnations, status.gains, strict=True) if not gain]
        has_more_spares = len(spares) > self._spare_count
        was_spare = self._is_spare
        is_spare = incarnation in spares
        self._spare_count = len(spares)
        self._is_spare = is_spare
        if was_spare and not is_spare:
            show("this worker is no longer a spare, and trains again")
        elif is_spare != was_spare or has_more_spares:
            if is_spare:
                role = "is a spare: it takes over after a failure, and gets the final model"
            else:
                role = "trains"
            show(
                f"the job trains on {len(status.gains) - len(spares)} of its {len(status.gains)} workers, because "
                f"more would not be faster, or would harm the model. The host's log says why. This worker {role}. "
                "To train on all of them: anabranch set URL job.spares=false"
            )
