"""Tells a worker's user when the run keeps workers as spares (`orchestrator/core/job/spares.py`)."""

from __future__ import annotations

from anabranch.queue.protocol.messages import JobStatus
from anabranch.workers.common.notes import show


class SpareNotice:
    """Shows a message when this worker becomes a spare or stops being one, and when the spares become more."""

    def __init__(self) -> None:
        self._spare_count = 0
        self._is_spare = False

    def update(self, status: JobStatus | None, incarnation: int) -> None:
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
                f"the links are too slow for {len(status.gains)} workers to beat the fastest one, so the job uses "
                f"{len(status.gains) - len(spares)}. This worker {role}. To train on all of them: anabranch set URL "
                "job.spares=false"
            )
