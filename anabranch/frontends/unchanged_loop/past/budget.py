"""Bounds a late worker's downloads, so that it reaches a job that keeps going."""

from __future__ import annotations

FREE_S = 60.0  # For so long, the worker downloads every snapshot.
MAX_S = 1800.0  # for all downloads
GAIN = 1.5  # A snapshot must take the worker this many times as far as the job gets during its download.


class DownloadBudget:
    """Limits a late worker's downloads of earlier weights, so that it catches up with a job that keeps going.

    Suppose that a job pauses every 100 batches, and trains 200 during one download. The worker would never arrive, so
    it takes only every third snapshot.
    """

    def __init__(self) -> None:
        self._spent_s = 0.0
        self._downloads = 0
        self._job_batches = 0

    @property
    def is_spent(self) -> bool:
        return self._spent_s >= MAX_S

    def spend(self, seconds: float) -> None:
        self._spent_s += seconds

    def count_download(self, job_batches: int) -> None:
        """The job has advanced by so many batches meanwhile."""
        self._downloads += 1
        self._job_batches += job_batches

    def affordable(self, last: int, pauses: list[int]) -> list[int]:
        """Return those of the remaining pauses whose snapshot may follow that of the position `last`."""
        if self.is_spent or not pauses:
            return []
        if self._spent_s < FREE_S or not self._downloads:
            return pauses
        downloads_left = (MAX_S - self._spent_s) / (self._spent_s / self._downloads)
        distance = GAIN * self._job_batches / self._downloads
        if downloads_left < len(pauses):
            distance = max(distance, (pauses[-1] - last) / downloads_left)
        return [position for position in pauses if position - last >= distance]
