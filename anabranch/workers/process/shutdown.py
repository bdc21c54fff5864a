"""How a worker or an evaluator is asked to end, and how long it may take."""

from __future__ import annotations

import logging
import os
import subprocess
import threading
import time
from typing import TYPE_CHECKING

from anabranch.workers.member.client import LEAVE_S, farewell_s

if TYPE_CHECKING:
    from anabranch.workers.participation import Participation

log = logging.getLogger("anabranch.worker")


class Ending:
    """How a member ends when it is asked to. Before it has joined, the process just ends: nothing is at stake yet.
    Later the worker finishes its step, sends its last contributions and says farewell, all within `drain_s`. A step
    that takes longer is dropped."""

    def __init__(self, drain_s: float = LEAVE_S, on_notice: str | None = None) -> None:
        """`on_notice`: a shell's command, run at the first wish."""
        self.reason: str | None = None
        self.joined = False
        self.session: Participation | None = None  # what is left without its step when that takes too long
        self._drain_s = drain_s
        self._on_notice = on_notice
        self._asked_at = 0.0
        self._failed: OSError | None = None  # the command could not be run

    def __call__(self) -> bool:
        return self.reason is not None

    @property
    def left_s(self) -> float:
        """What is left of the time to leave in."""
        spent_s = time.monotonic() - self._asked_at if self.reason is not None else 0.0
        return max(0.0, self._drain_s - spent_s)

    def ask(self, reason: str) -> None:
        """Called by a signal handler, in the main thread in the middle of whatever it does, or by another thread.
        Whoever asks again changes nothing."""
        if self.reason is not None:
            return
        self._asked_at = time.monotonic()
        self.reason = reason
        if self._on_notice is not None:
            # It outlives us if need be; the last work is not sent any later because of it.
            told = {**os.environ, "ANABRANCH_NOTICE": reason}
            try:
                subprocess.Popen(self._on_notice, shell=True, start_new_session=True, env=told)
            except OSError as error:  # no shell, no memory: raised here it would end the step
                self._failed = error
        if not self.joined:
            os._exit(0)
        # A thread: whatever the main one is doing, a signal handler may not take a lock that it holds.
        threading.Thread(target=self._drop_the_step, name="anabranch drain", daemon=True).start()

    def _drop_the_step(self) -> None:
        log.info("%s: finishing what is in flight, in at most %g s; again: at once", self.reason, self._drain_s)
        if self._failed is not None:
            log.warning("--on-notice %s: it could not be run: %s", self._on_notice, self._failed)
        if (session := self.session) is None:
            return
        session.hurry()
        time.sleep(self._drain_s - farewell_s(self._drain_s))
        if session.abandon(self.reason or "", self.left_s):
            log.warning("the step was not done after %.1f s: left without it", self._drain_s)
            os._exit(0)
