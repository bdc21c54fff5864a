"""Tells the user how an unchanged loop is divided, and when further machines cannot make it end sooner."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, suppress

from anabranch._util.system import locks
from anabranch.frontends.unchanged_loop.link import LoopStatus
from anabranch.frontends.unchanged_loop.membership.speed import BatchTimes
from anabranch.frontends.unchanged_loop.slicing.slices import SliceLimits
from anabranch.hook.brief import brief_run
from anabranch.hook.options import launched
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.common.notes import show

NO_GAIN = "Further machines cannot finish this job sooner"
FLAT_TIME_SHARE = 0.85  # A repetition that takes more of a real batch's time hardly pays.
MANY_PASSES = 1.3  # The user is told if the workers train so many times the script's batches.
SETTLED_STEPS = 32  # The first measurements of times and noise are unreliable.
SPARE_S = 3.0  # The run gives a share to a worker that has caught up within this time.
MAX_WAITING_SHARE = 0.3  # of the time, in pauses
MIN_WAITED_S = 10.0
CATCH_UP_S = 20.0  # after which a worker that has come no closer is told so
EXAMINED_BATCHES = 16  # A worker computes its first batches in full, so they say nothing about its catching up.
SHOWN_LAG = 32  # batches


def warn_of_a_shared_folder(stack: ExitStack) -> None:
    """Each worker holds a lock on its working folder until `stack` closes. Some file systems have no such locks."""
    options = launched()
    if options is not None and options.first_folder:  # The launcher keeps their files apart.
        return
    with suppress(OSError):
        if locks.take_folder(os.curdir, stack) is False:
            show(
                "another worker runs in this folder, so the two may overwrite each other's files. Start each in its "
                "own copy of the project, or use `anabranch launch --per-gpu`"
            )


class Advice:
    """Tells the user how a loop is divided, and when more machines cannot help. Each message is shown once."""

    def __init__(self, limits: SliceLimits) -> None:
        self._limits = limits
        self._shown: set[str] = set()
        self._is_brief = brief_run.current() is not None  # The other workers are then imagined.
        self._began = time.monotonic()
        self._steps_in_turn = 0
        self._behind: tuple[float, int] | None = None  # since when this worker catches up, and its lag then
        self._level_since: float | None = None  # since when it keeps up without a share

    def announce(self, name: str, loss: str, lockstep: JobRecipe | None, grain: int, *, divides_calls: bool) -> None:
        """Say that the worker has joined, and whether the workers can split a batch. Parts have the `grain`."""
        limits = self._limits
        workers = limits.batch // limits.least
        if divides_calls:
            show(
                f"joined the run as {name}. All workers make the script's own steps, and up to "
                f"{limits.batch // grain:,} can divide the calls of its model"
            )
        elif lockstep is not None and grain == lockstep.step_items:
            show(f"joined the run as {name}. All workers make the script's own steps, and cannot divide them")
        elif lockstep is not None and lockstep.accumulation == 1:
            show(
                f"joined the run as {name}, with batches of {limits.batch:,} and a loss that is a {loss}. Up to "
                f"{limits.batch // limits.even_part:,} workers can split a batch"
            )
        elif lockstep is not None:
            show(f"joined the run as {name}. The workers divide the {lockstep.accumulation:,} batches of each step")
        elif workers > 1:
            show(
                f"joined the run as {name}, with batches of {limits.batch:,} and a loss that is a {loss}. Up to "
                f"{workers:,} workers can split a batch. They take whole batches in turn if that is faster"
            )
        else:
            show(f"joined the run as {name}. The workers train the script's whole batches in turn")

    def after_training(self, status: LoopStatus, speed: BatchTimes) -> None:
        """Say once if taking batches in turn gains less time than the user may expect."""
        self._behind = None
        self._level_since = None
        if status.turns is None:
            return
        self._steps_in_turn += 1
        if self._steps_in_turn < SETTLED_STEPS:
            return
        if speed.repeat_s > FLAT_TIME_SHARE * speed.batch_s > 0:
            self._once(
                "flat",
                f"{NO_GAIN}, because passing through another worker's batch takes "
                f"{speed.repeat_s / speed.batch_s:.0%} of the time of training it. The script spends its time "
                "in loading data or elsewhere outside its modules",
            )
        if status.turns.passes > MANY_PASSES:
            self._once(
                "passes",
                f"this worker trains {status.turns.share:.0%} of the batches instead of "
                f"{status.turns.own_share:.0%}, until longer steps are known to be safe for this model. "
                "The job gains less time meanwhile",
            )

    def after_passing(self, position: int, status: LoopStatus) -> None:
        """Call this after a step that this worker has passed as a spare."""
        lag = status.position - position
        now = time.monotonic()
        if lag > 0 or status.part or not status.others:
            self._level_since = None
        elif self._level_since is None:
            self._level_since = now
        elif now - self._level_since > SPARE_S:
            self._once(
                "spare", "this worker is a spare, because the job would be no faster with it, or its model worse"
            )
        if lag < SHOWN_LAG:
            return
        if self._behind is None:
            self._behind = (now, lag)
            show(f"this worker is {lag:,} batches behind the job, and passes through them without training")
        elif position <= EXAMINED_BATCHES:
            self._behind = (now, lag)
        elif now - self._behind[0] > CATCH_UP_S and lag >= self._behind[1]:
            self._once(
                "behind",
                f"this worker cannot catch up, because passing through a batch takes as long here as the others "
                f"need to train it. It is {lag:,} batches behind, and trains only if all of them fail",
            )

    def after_pause(self, waited_s: float) -> None:
        """Say once if the waits for the merged model, `waited_s` in all, take much of the job's time."""
        share = waited_s / (time.monotonic() - self._began)
        if waited_s > MIN_WAITED_S and share > MAX_WAITING_SHARE:
            self._once(
                "pauses",
                f"this worker has spent {share:.0%} of its time waiting for the merged model, which the script gets "
                "whenever it evaluates or saves. It would finish sooner if it did that less often",
            )

    def after_pause_without_merge(self) -> None:
        self._once(
            "own weights",
            "this worker trains alone, so its script evaluates and saves its own weights without waiting for a "
            "merge. The host's model and any spare's files can differ slightly from them",
        )

    def _once(self, topic: str, message: str) -> None:
        if topic not in self._shown and not self._is_brief:
            self._shown.add(topic)
            show(message)
