"""Decides when `anabranch up` may exit after a job."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from anabranch.host.scheduler.news import NewsLog
from anabranch.host.scheduler.situation import SituationReader
from anabranch.host.scheduler.tickets import Tickets
from anabranch.host.scheduler.visitors import Visitors
from anabranch.orchestrator.synchronizer import Synchronizer

log = logging.getLogger("anabranch.run")

NEXT_LAUNCH_S = 15.0  # for the next command of a shell loop to reach the host
SILENT_WAIT_S = 5.0  # Most programs exit within this time after their job, so a shorter wait gets no message.
MAX_NAMES_SHOWN = 8


@dataclass(frozen=True)
class ExitPolicy:
    """Decides when `anabranch up` may exit after a job.

    A launched program may train again, so the host waits for it, unless it hangs or `linger_s` has passed.
    """

    synchronizer: Synchronizer
    visitors: Visitors
    tickets: Tickets
    situation: SituationReader
    news: NewsLog
    on_job_end: Callable[[], None]
    stays: bool
    linger_s: float

    def should_exit(self) -> bool:
        """The host asks this at the end of every poll. While the answer is no after a job, the log says why."""
        term = self.synchronizer.term
        if term is None or not self.synchronizer.stopped.is_set() or self.visitors.asking():
            return False
        self.on_job_end()
        if self.stays:
            self.news.waiting("the job has ended; serving its model, and waiting for the next job or Ctrl-C")
            return False
        if term.core.state.stopped:
            return True
        if not self.situation.has_seen_training and not self.visitors.has_had_any:
            # The previous host has ended just before it could close the job, so this one was started for the model.
            self.news.waiting("the job has ended; serving its model, and waiting for a script or Ctrl-C")
            return False
        return not self._should_wait_for_programs()

    def _should_wait_for_programs(self) -> bool:
        are_idle = all(visitor.idle for visitor in self.visitors.all.values()) and not self.tickets.all
        gap_s = min(NEXT_LAUNCH_S, self.linger_s)
        if are_idle and time.monotonic() - self.visitors.launch_ended_at < gap_s:
            self.news.waiting(f"exiting in {gap_s:g} s, unless another script is launched")
            return True
        if not self.visitors.all and not self.tickets.all:
            return False
        if are_idle:
            self._warn_of_giving_up("has done nothing for minutes")
            return False
        if self.situation.over_for_s() > self.linger_s:
            self._warn_of_giving_up(f"has had {self.linger_s:g} s (--linger-s)")
            return False
        if self.situation.over_for_s() > SILENT_WAIT_S:
            self.news.waiting(f"waiting up to {self.linger_s:g} s for programs that may train again: {self._names()}")
        return True

    def _warn_of_giving_up(self, reason: str) -> None:
        log.warning("no longer waiting for the program on %s, which %s", self._names(), reason)

    def _names(self) -> str:
        names = sorted({visitor.visit.machine or visitor.name for visitor in self.visitors.all.values()})
        return ", ".join(names[:MAX_NAMES_SHOWN]) or "a script"
