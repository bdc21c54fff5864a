"""A member's heartbeats: what the training side measured, at least once per heartbeat, on a connection of its own."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.queue.protocol.messages import Load, Progress
from anabranch.queue.protocol.records import no_such_run
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.learner import Learner
from anabranch.workers.member.outgoing import finite

log = logging.getLogger("anabranch.worker")

FACTOR = 0.25  # of the step-time average
LEAST_S = 0.1  # reports are coalesced to 10 per second
CALM_S = 1.0  # and to one where no round waits for them: each passes through the server's append-only file
EARLY = 0.9  # of a heartbeat: the next one is sent after so much of it
_KEPT = 16  # entries of the stream
_TTL_S = 3600  # a stream nobody reads any more must not stay for ever


@dataclass
class Vitals:
    """What the training side measures and heartbeats carry. Written by the training side only."""

    step_s: float = 0.0
    loss: float | None = None
    train_s: float = 0.0
    rest_s: float = 0.0
    life_s: float = 0.0
    idle: bool = False  # no data is left for us
    hungry: bool = False  # what the run hands out has not come yet
    heldout_loss: float | None = None
    measured_tokens: int = 0
    load: Load | None = None  # of what the machine serves besides
    yielded_s: float = 0.0  # of `rest_s`, because of that
    logged: dict[str, float | None] = field(default_factory=dict)  # by the training loop itself; never changed

    def stepped(self, whole_s: float) -> None:
        """Update the step time: the last step took `whole_s`, from the end of the one before to its own."""
        self.step_s += (whole_s - self.step_s) * (FACTOR if self.step_s else 1.0)

    def message(self, incarnation: int, learner: Learner, **figures: Any) -> Progress:
        """The heartbeat of this incarnation; `figures` are those of its process. Called in the I/O thread."""
        losses = {"loss": finite(self.loss), "heldout_loss": finite(self.heldout_loss)}
        diverged = any(known is None and getattr(self, name) is not None for name, known in losses.items())
        said = vars(self) | losses | {"diverged": diverged}
        del said["yielded_s"], said["hungry"]  # are said in the log only
        return Progress(
            incarnation=incarnation, timeline=learner.timeline, **said, **learner.ledger.report(), **figures
        )


def resident_bytes() -> int:
    """What this process has in memory now; 0 where the system does not say (it does on Linux)."""
    try:
        pages = Path("/proc/self/statm").read_text(encoding="ascii").split()[1]
    except OSError:
        return 0
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def pause_s(heartbeat_s: float, *, calm: bool) -> float:
    """The shortest time between two reports."""
    return min(CALM_S, heartbeat_s * EARLY) if calm else min(LEAST_S, heartbeat_s / 2)


class Heartbeats:
    """Sends heartbeats until it is cancelled."""

    def __init__(
        self, connection: RunConnection, message: Callable[[], bytes | None], calm: Callable[[], bool] = lambda: False
    ) -> None:
        """`message` gives the envelope, or None while there is nothing to report. `calm` says whether reports can be
        rarer, because no round can open."""
        self.beats = 0
        self.due = asyncio.Event()  # asks for a report before the next heartbeat
        self._connection = connection
        self._key = connection.keys.progress(connection.name)
        self._message = message
        self._calm = calm
        self._gone = False

    async def beat(self, heartbeat_s: float) -> None:
        """Report at least once per heartbeat, at most ten times per second."""
        while True:
            started, least_s = time.monotonic(), pause_s(heartbeat_s, calm=self._calm())
            # Three heartbeats after an outage we are taken for gone: no longer may we hesitate.
            await self._connection.persist(lambda: self.report(), "send a heartbeat", longest_s=heartbeat_s)
            await asyncio.sleep(max(0.0, least_s - (time.monotonic() - started)))
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, heartbeat_s * EARLY - least_s)):
                    await self.due.wait()
            self.due.clear()

    async def report(self) -> None:
        """One report, now."""
        if (data := self._message()) is None:
            return
        redis = self._connection.pulse
        beat: dict[Any, Any] = {"m": data}
        there: Any = await redis.xadd(self._key, beat, maxlen=_KEPT, approximate=True, nomkstream=True)
        if there is None:  # the first one; or our books were closed meanwhile, or the run is gone
            if await self._is_gone():
                return
            await redis.xadd(self._key, beat)
        if there is None or self.beats % 64 == 0:
            await redis.expire(self._key, _TTL_S)
        self.beats += 1

    async def _is_gone(self) -> bool:
        """Whether the server no longer has this run: then nothing may be left there that nobody reads."""
        redis, keys = self._connection.pulse, self._connection.keys
        gone = not await redis.exists(keys.spec)
        if gone and not self._gone:
            log.warning(
                "%s: it was removed, or lost. What is trained here counts for nothing until it is restored",
                await no_such_run(redis, keys.run),
            )
        self._gone = gone
        return gone
