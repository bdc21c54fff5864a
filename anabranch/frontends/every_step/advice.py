"""Tells the user how a sliced job is divided, and when further machines cannot make it end sooner."""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack, suppress

from anabranch.frontends.every_step.link import JobNews
from anabranch.frontends.every_step.loaders import SlicedBatch
from anabranch.frontends.every_step.slices import SliceLimits
from anabranch.frontends.every_step.speed import BatchTimes
from anabranch.workers.common.notes import show

NO_GAIN = "Further machines cannot finish this job sooner"
FLAT_TIME_SHARE = 0.85  # A slice that takes more of a whole batch's time hardly pays.
CLEARLY_SMALLER = 0.6  # as a share of the batch
SPARE_S = 3.0  # The run gives a slice to a worker that has caught up within this time.
MAX_WHOLE_STEPS = 64  # in a row, although the worker has a smaller part. Loaders read fewer batches ahead.
MAX_WAITING_SHARE = 0.3  # of the time, in pauses
MIN_WAITED_S = 10.0
CATCH_UP_S = 20.0  # after which a worker that has come no closer is told so
SHOWN_LAG = 32  # batches


def warn_of_a_shared_folder(stack: ExitStack) -> None:
    """Each worker holds a lock on its working folder until `stack` closes. Some file systems have no such locks."""
    if sys.platform == "win32":
        return
    import fcntl

    with suppress(OSError):
        folder = os.open(os.curdir, os.O_RDONLY)
        stack.callback(os.close, folder)
        try:
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            show(
                "another worker runs in this folder, so the two may overwrite each other's files. Start each in its "
                "own copy of the project, as `anabranch launch --per-gpu` does"
            )
        else:
            stack.callback(fcntl.flock, folder, fcntl.LOCK_UN)  # A loader's processes have inherited the descriptor.


class Advice:
    """Each message is shown once."""

    def __init__(self, limits: SliceLimits) -> None:
        self._limits = limits
        self._shown: set[str] = set()
        self._began = time.monotonic()
        self._whole_steps = 0
        self._behind: tuple[float, int] | None = None  # since when this worker catches up, and its lag then
        self._level_since: float | None = None  # since when it keeps up without a slice

    def announce(self, name: str, loss: str) -> None:
        limits = self._limits
        joined = f"joined the run as {name}, with batches of {limits.batch:,} and a loss that is a {loss}"
        workers = limits.batch // limits.least
        why = f" ({limits.why})" if limits.why else ""
        if workers > 1:
            show(f"{joined}. Up to {workers:,} workers can split a batch{why}")
        elif limits.batch == 1:
            show(f"{joined}. {NO_GAIN}, because a batch of one cannot be split: use a larger batch")
        else:
            remedy = "if slices would do no harm, start the host with --set job.micro_batch=divide"
            show(f"{joined}. {NO_GAIN}, because its batch cannot be split{why}: {remedy}")

    def after_training(self, batch: SlicedBatch, news: JobNews, speed: BatchTimes, *, combines_loaders: bool) -> None:
        self._behind = None
        self._level_since = None
        if batch.size == batch.whole and news.others:
            self._whole_steps += 1
        else:
            self._whole_steps = 0
        if combines_loaders:
            self._once("whole", f"{NO_GAIN}, because its steps combine several loaders, whose batches stay whole")
        elif self._whole_steps > MAX_WHOLE_STEPS:
            self._once("whole", f"{NO_GAIN} while the script loads its batches in advance, or outside training mode")
        size, time_share = speed.comparison or (self._limits.batch, 1.0)
        if time_share > FLAT_TIME_SHARE and size <= CLEARLY_SMALLER * self._limits.batch:
            self._once(
                "flat",
                f"{NO_GAIN}, because smaller batches are no faster here: {size:,} examples take {time_share:.0%} of "
                f"the time of {self._limits.batch:,}",
            )

    def after_passing(self, position: int, news: JobNews) -> None:
        """Call this after a step that this worker has not trained."""
        lag = news.position - position
        now = time.monotonic()
        if lag > 0 or news.part or not news.others:
            self._level_since = None
        elif self._level_since is None:
            self._level_since = now
        elif now - self._level_since > SPARE_S:
            self._once("spare", "this worker is a spare, because a slice here would not make the steps shorter")
        if lag < SHOWN_LAG:
            return
        if self._behind is None:
            self._behind = (now, lag)
            show(f"this worker is {lag:,} batches behind the job, and passes through them without training")
        elif now - self._behind[0] > CATCH_UP_S and lag >= self._behind[1]:
            self._once(
                "behind",
                f"this worker cannot catch up, because even {self._limits.void} examples take as long here as a step "
                f"of the others. It is {lag:,} batches behind, and trains only if all of them fail",
            )

    def after_pause(self, waited_s: float) -> None:
        share = waited_s / (time.monotonic() - self._began)
        if waited_s > MIN_WAITED_S and share > MAX_WAITING_SHARE:
            self._once(
                "pauses",
                f"this worker has spent {share:.0%} of its time waiting for the merged model, which the script gets "
                "whenever it evaluates or saves. It would finish sooner if it did that less often",
            )

    def _once(self, topic: str, message: str) -> None:
        if topic not in self._shown:
            self._shown.add(topic)
            show(message)
