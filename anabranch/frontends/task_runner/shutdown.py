"""Graceful shutdown of a worker or evaluator process."""

from __future__ import annotations

import logging
import os
import subprocess
import threading
import time
from typing import TYPE_CHECKING

from anabranch.workers.member.client import LEAVE_S, farewell_s

if TYPE_CHECKING:
    from anabranch.workers.session.participation import Participation

log = logging.getLogger("anabranch.worker")


class Ending:
    """A shutdown request. Before joining, the process exits immediately. Afterwards, it finishes its step, sends its
    last contributions and leaves within `drain_s`, abandoning a step that takes longer."""

    def __init__(self, drain_s: float = LEAVE_S, on_notice: str | None = None) -> None:
        """`on_notice` is a shell command to run at the first request."""
        self.reason: str | None = None
        self.joined = False
        self.session: Participation | None = None  # abandoned if its step takes too long
        self._drain_s = drain_s
        self._on_notice = on_notice
        self._asked_at = 0.0
        self._failed: OSError | None = None  # the command could not be run

    def __call__(self) -> bool:
        return self.reason is not None

    @property
    def left_s(self) -> float:
        """The time remaining for the shutdown."""
        if self.reason is not None:
            spent_s = time.monotonic() - self._asked_at
        else:
            spent_s = 0.0
        return max(0.0, self._drain_s - spent_s)

    def ask(self, reason: str) -> None:
        """Request shutdown. Idempotent, and safe to call from a signal handler or another thread."""
        if self.reason is not None:
            return
        self._asked_at = time.monotonic()
        self.reason = reason
        if self._on_notice is not None:
            # Run it detached, so that it can outlive this process and does not delay the last contributions.
            environment = {**os.environ, "ANABRANCH_NOTICE": reason}
            try:
                subprocess.Popen(self._on_notice, shell=True, start_new_session=True, env=environment)
            except OSError as error:  # no shell, no memory: raised here it would end the step
                self._failed = error
        if not self.joined:
            os._exit(0)
        # Use a thread, because a signal handler must not take a lock that the main thread may hold.
        threading.Thread(target=self._drop_the_step, name="anabranch drain", daemon=True).start()

    def _drop_the_step(self) -> None:
        log.info(
            "%s: finishing in-flight work within %g s; a second signal stops immediately", self.reason, self._drain_s
        )
        if self._failed is not None:
            log.warning("--on-notice %s: it could not be run: %s", self._on_notice, self._failed)
        session = self.session
        if session is None:
            return
        session.hurry()
        time.sleep(self._drain_s - farewell_s(self._drain_s))
        if session.abandon(self.reason or "", self.left_s):
            log.warning("the step was not done after %.1f s: left without it", self._drain_s)
            os._exit(0)
