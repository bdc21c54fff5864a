"""Ends a worker's part in a sliced job. The job is over when the script of the worker that decides is."""

from __future__ import annotations

import math
import signal
import threading
import time
from contextlib import ExitStack
from types import FrameType

from anabranch.frontends.every_step.link import RunLink
from anabranch.job.facts import JobFacts
from anabranch.workers.common.notice import ShutdownNotice

ASK_AGAIN_S = 3.0
LAST_POSITION = "last step"  # the fact


class Interruptions:
    """Notes the signals that a script gets. One that exits after a signal must not end the job for the others."""

    def __init__(self, notice: ShutdownNotice, stack: ExitStack) -> None:
        self._notice = notice
        stack.enter_context(notice.watching())
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            signal.signal(signal.SIGINT, self._interrupt)  # A script may catch `KeyboardInterrupt`, and exit with 0.
            stack.callback(self._restore_interrupt)

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        self._notice.received = self._notice.received or number
        signal.default_int_handler(number, frame)

    def _restore_interrupt(self) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) == self._interrupt:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    @property
    def signal_name(self) -> str | None:
        return self._notice.signal_name


def await_end(link: RunLink, facts: JobFacts, position: int) -> str:
    """Call this when the script has made its last step. Returns "" if the job ends there too, or else the reason.

    A worker that does not decide waits, because it takes over if the other one fails.
    """
    asked_at = -math.inf

    def is_decided() -> bool:
        nonlocal asked_at
        news = link.news
        if news.stage != "training":
            return True
        if not news.decides:
            return max(news.position, news.decider or 0) > position
        have_arrived = all(other >= position for other in news.others.values())
        if have_arrived and time.monotonic() - asked_at > ASK_AGAIN_S:
            facts.agree(LAST_POSITION, position)
            link.ask_to_end()
            asked_at = time.monotonic()
        return False

    link.set_idle(is_idle=True)
    link.set_evaluating(is_evaluating=False)
    link.wait(is_decided, adopts=False)
    if link.news.stage == "training":
        return f"this script has ended after {position:,} batches, and the job continues"
    last = facts.known(LAST_POSITION)
    if last != position:
        return ended_elsewhere(last)
    return ""


def ended_elsewhere(last: int | None) -> str:
    after = "" if last is None else f" after {last:,} batches"
    return f"the worker that decides has ended the job{after}, and has its files"
