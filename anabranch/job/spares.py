"""Tells a worker's user when the run keeps workers as spares (`orchestrator/core/job/spares.py`)."""

from __future__ import annotations

from anabranch.queue.protocol.messages import JobStatus
from anabranch.workers.common.notes import show


class SpareNotice:
    def __init__(self) -> None:
        self._shown = 0, False  # the number of spares, and whether this worker is one

    def update(self, status: JobStatus | None, incarnation: int) -> None:
        if status is None or status.stage != "training" or (not self._shown[0] and all(status.gains)):
            return
        spares = [number for number, gain in zip(status.incarnations, status.gains, strict=True) if not gain]
        count, was_spare = self._shown
        self._shown = len(spares), (is_spare := incarnation in spares)
        if was_spare and not is_spare:
            show("this worker is no longer a spare, and trains again")
        elif is_spare != was_spare or len(spares) > count:
            if is_spare:
                role = "is a spare: it takes over after a failure, and gets the final model"
            else:
                role = "trains"
            show(
                f"the links are too slow for {len(status.gains)} workers to beat the fastest one, so the job uses "
                f"{len(status.gains) - len(spares)}. This worker {role}. To train on all of them: anabranch set URL "
                "job.spares=false"
            )
