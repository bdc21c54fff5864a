"""Sends a member's heartbeats, with its training metrics, over a dedicated connection."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from anabranch.errors import ServerError
from anabranch.queue.client.retries import REPLY_S, STALL
from anabranch.queue.protocol.messages import Capacity, Load, Progress
from anabranch.queue.protocol.records import no_such_run
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.learner import Learner
from anabranch.workers.member.updates.outgoing import finite

log = logging.getLogger("anabranch.worker")

STEP_TIME_SMOOTHING = 0.25  # smoothing factor of the step time
USUAL_INTERVAL_S = 0.1  # Reports are usually coalesced to ten per second.
CALM_INTERVAL_S = 1.0  # This applies if no round needs them, since each is written to the append-only file.
REPORTS_PER_ROUND = 2  # Only a report opens a round, so frequent rounds get more reports,
MIN_INTERVAL_S = 0.025  # but never more than one in this time.
IDLE_REPORTS_PER_TRANSFER = 8  # An idle worker has news only when a transfer ends, and more would slow that down.
HEARTBEAT_SHARE = 0.9  # fraction of the heartbeat interval after which the next one is sent
_KEPT = 16  # entries of the stream
_TTL_S = 3600  # expires abandoned streams


@dataclass
class Vitals:
    """Training metrics for heartbeats. Only the training side writes them."""

    step_s: float = 0.0
    loss: float | None = None
    train_s: float = 0.0
    rest_s: float = 0.0
    life_s: float = 0.0
    idle: bool = False  # no data is left for us
    waiting_for_data: bool = False
    evaluating: bool = False
    loading: bool = False
    learning_rate: float | None = None
    capacity: Capacity | None = None  # of a job's worker
    heldout_loss: float | None = None
    measured_tokens: int = 0
    load: Load | None = None  # inference load on this machine
    yielded_s: float = 0.0  # the part of `rest_s` caused by that load
    logged: dict[str, float | None] = field(default_factory=dict)  # custom metrics; replaced, never mutated

    def stepped(self, whole_s: float) -> None:
        """Update the average step time with the full duration of the last step."""
        if self.step_s:
            self.step_s += (whole_s - self.step_s) * STEP_TIME_SMOOTHING
        else:
            self.step_s = whole_s

    def message(self, incarnation: int, learner: Learner, **figures: Any) -> Progress:
        """Build a heartbeat with the process's additional `figures`. Runs in the I/O thread."""
        losses = {"loss": finite(self.loss), "heldout_loss": finite(self.heldout_loss)}
        diverged = any(known is None and getattr(self, name) is not None for name, known in losses.items())
        fields: dict[str, Any] = vars(self) | losses
        fields |= {"diverged": diverged, "learning_rate": finite(self.learning_rate)}
        del fields["yielded_s"], fields["waiting_for_data"]  # used only in the local log
        return Progress(
            incarnation=incarnation, timeline=learner.timeline, **fields, **learner.ledger.report(), **figures
        )


def pause_s(heartbeat_s: float, *, calm: bool, spacing_s: float = math.inf, awaited_s: float = 0.0) -> float:
    """The shortest time between two reports. It follows the time between rounds, `spacing_s`, instead of H, so
    that a synchronizer that cannot keep up gets no more reports. An idle worker's transfers take `awaited_s`."""
    if calm:
        return min(CALM_INTERVAL_S, heartbeat_s * HEARTBEAT_SHARE)
    for_rounds_s = min(USUAL_INTERVAL_S, max(MIN_INTERVAL_S, spacing_s / REPORTS_PER_ROUND))
    return min(heartbeat_s / 2, max(for_rounds_s, awaited_s / IDLE_REPORTS_PER_TRANSFER))


class Heartbeats:
    """Sends a worker's periodic heartbeats to the synchronizer, until it is cancelled."""

    def __init__(
        self,
        connection: RunConnection,
        message: Callable[[], bytes | None],
        calm: Callable[[], bool] = lambda: False,
        spacing_s: Callable[[], float] = lambda: math.inf,
        awaited_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        """`message` returns the encoded heartbeat or None. `calm` is true while no round can open, and `spacing_s`
        is the time between rounds. `awaited_s` is that of a transfer while the worker is idle, and otherwise 0."""
        self.beats = 0
        self.due = asyncio.Event()  # asks for a report before the next heartbeat
        self._connection = connection
        self._key = connection.keys.progress(connection.name)
        self._message = message
        self._calm = calm
        self._spacing_s = spacing_s
        self._awaited_s = awaited_s
        self._gone = False

    async def connect(self) -> None:
        """Open the connection before joining. From afar, its handshakes would make the first heartbeat too late."""
        with suppress(ServerError, *STALL):  # The first heartbeat tries again, and reports what is wrong.
            async with asyncio.timeout(REPLY_S):
                await self._connection.pulse.ping()

    async def beat(self, heartbeat_s: float) -> None:
        """Report at least once per heartbeat, and sooner when it is `due`."""
        while True:
            started = time.monotonic()
            least_s = pause_s(
                heartbeat_s, calm=self._calm(), spacing_s=self._spacing_s(), awaited_s=self._awaited_s()
            )
            # Cap the backoff: the run drops a member three heartbeats after an outage ends.
            await self._connection.persist(lambda: self.report(), "send a heartbeat", longest_s=heartbeat_s)
            await asyncio.sleep(max(0.0, least_s - (time.monotonic() - started)))
            with suppress(TimeoutError):
                async with asyncio.timeout(max(0.0, heartbeat_s * HEARTBEAT_SHARE - least_s)):
                    await self.due.wait()
            self.due.clear()

    async def report(self) -> None:
        """Send one heartbeat now, unless the member has not joined or was removed."""
        data = self._message()
        if data is None:
            return
        redis = self._connection.pulse
        beat: dict[Any, Any] = {"m": data}
        there: Any = await redis.xadd(self._key, beat, maxlen=_KEPT, approximate=True, nomkstream=True)
        if there is None:  # this is the first heartbeat, or the member or the run was removed
            if await self._is_gone():
                return
            await redis.xadd(self._key, beat)
        if there is None or self.beats % 64 == 0:
            await redis.expire(self._key, _TTL_S)
        self.beats += 1

    async def _is_gone(self) -> bool:
        """Whether the run is missing from the server, in which case a write would leave an orphaned key."""
        redis = self._connection.pulse
        keys = self._connection.keys
        gone = not await redis.exists(keys.spec)
        if gone and not self._gone:
            log.warning(
                "%s: it was removed or lost. Local training is not merged until it is restored",
                await no_such_run(redis, keys.run),
            )
        self._gone = gone
        return gone
