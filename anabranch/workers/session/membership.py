"""A session's connection to its run: the member's client, and the I/O thread that runs it."""

from __future__ import annotations

import threading
from collections.abc import Callable

from anabranch.errors import MemberRefused
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.client import Client
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.session.background import Background, Prepare

NOT_JOINED = "the session has not joined; use anabranch.join or `with Session(...)`"


class Membership:
    """A session's connection to its run: the client and its I/O thread. The session's parts share one instance.

    `renew` replaces `client` and `background` when the session joins or moves, so no part keeps a reference to them.

    Attributes:
        wake: Set when a call, a version or the end of the run arrives, and when the I/O thread exits.
        first_record: The run's record once it has a model, if it had none when this member joined.
    """

    def __init__(self, new_client: Callable[..., Client], prepare: Prepare) -> None:
        """`new_client` takes the client's two callbacks. `prepare` runs in the I/O thread, before it registers."""
        self._new_client = new_client
        self._prepare = prepare
        self.wake = threading.Event()
        self.first_record: RunRecord | None = None
        self.renew()

    def renew(self) -> None:
        """Create a client that has not connected yet, and a thread for it that has not started."""
        self.client = self._new_client(on_change=self.wake.set, on_initialized=self._on_initialized)
        self.background = Background(self.client, self._prepare, self.wake)

    def move(self, new_client: Callable[..., Client], prepare: Prepare) -> None:
        """Give up the run, and `renew` for another one."""
        self.background.cut_off()
        self._new_client = new_client
        self._prepare = prepare
        self.renew()

    def _on_initialized(self, record: RunRecord) -> None:
        self.first_record = record

    def incarnation(self) -> Incarnation:
        """Return the latest incarnation. Raises `MemberRefused` before the run has admitted this member."""
        incarnation = self.client.current
        if incarnation is None:
            raise MemberRefused(NOT_JOINED)
        return incarnation

    def versions(self) -> list[int]:
        """Return the adopted version of each fragment, or -1 where there is none yet."""
        adopted: list[int] = self.incarnation().ledger.report()["adopted"]
        return adopted

    def report_soon(self) -> None:
        """Ask the I/O thread for an early heartbeat."""
        if not self.client.will_report:  # Waking the I/O thread costs this one the interpreter's lock.
            self.background.call_soon(self.client.progressed)
