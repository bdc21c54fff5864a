"""Webhook alerts, sent once when a finding appears and once when it is resolved."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from aiohttp import ClientError, ClientResponseError, ClientSession, ClientTimeout

from anabranch.errors import AnabranchError, UsageError
from anabranch.queue.client.retries import STALL

log = logging.getLogger("anabranch.synchronizer")

HOLD_S = 10.0  # Shorter findings raise no alert.
OVER_S = 30.0  # time without a finding before it counts as resolved
LOOK_S = 1.0
POST_S = 10.0
AGAIN_S = 30.0  # between two tries to reach the receiver
MAX_WAITING = 100  # alerts queued for an unreachable receiver; the oldest are dropped

Finding = dict[str, str]  # as in a run's status


@dataclass
class _ActiveAlert:
    finding: Finding
    since: float
    last: float
    notified: bool = False


@dataclass
class Alerts:
    """Decides which webhook alerts to send: one when a kind of problem appears, and one when it is resolved."""

    run: str
    _seen: dict[str, _ActiveAlert] = field(default_factory=dict, init=False)  # by kind

    @property
    def notified(self) -> list[Finding]:
        """The findings whose alerts are firing."""
        return [seen.finding for seen in self._seen.values() if seen.notified]

    def take(self, findings: Iterable[Finding], now: float) -> list[dict[str, Any]]:
        """Return the alerts due at the monotonic time `now`."""
        for finding in findings:
            if finding["tone"] != "quiet":
                seen = self._seen.setdefault(finding["kind"], _ActiveAlert(finding, now, now))
                seen.finding = finding
                seen.last = now
        due = []
        for kind, seen in list(self._seen.items()):
            if now - seen.last >= (OVER_S if seen.notified else LOOK_S * 2):
                del self._seen[kind]
                due += [self._alert(seen.finding, "resolved")] if seen.notified else []
            elif not seen.notified and now - seen.since >= HOLD_S:
                seen.notified = True
                due.append(self._alert(seen.finding, "firing"))
        return due

    def _alert(self, finding: Finding, status: str) -> dict[str, Any]:
        """Build an alert. Chat services display its `text`."""
        over = "resolved: " if status == "resolved" else ""
        text = f"run {self.run}: {over}{finding['says']}" + ("" if over else f"; {finding['remedy']}")
        return {"status": status, "run": self.run, **finding, "text": text, "time": round(time.time(), 3)}


def check_receiver(url: str) -> None:
    if not url.startswith(("http://", "https://")):
        raise UsageError(f"--alert-url {url!r}: expected a URL that accepts a POST, such as https://host/path")


@dataclass
class _Leader:
    """A cache of the problems (findings) reported by another synchronizer that now leads the run."""

    current: Callable[[], Awaitable[dict[str, Any]]]
    looked_at: float = -math.inf
    findings: list[Finding] | None = None  # None: not known

    async def still(self, notified: list[Finding], now: float) -> list[Finding]:
        """Return those of our firing findings that the leader still reports."""
        if now - self.looked_at >= OVER_S / 3:
            self.looked_at = now
            self.findings = None
            with suppress(AnabranchError, *STALL):
                async with asyncio.timeout(POST_S):
                    self.findings = (await self.current())["findings"]
        if self.findings is None:
            return notified
        kinds = {finding["kind"] for finding in notified}
        return [finding for finding in self.findings if finding["kind"] in kinds]


async def send_alerts(
    url: str, current: Callable[[], dict[str, Any]], stored: Callable[[], Awaitable[dict[str, Any]]]
) -> None:
    """Post alerts as JSON until cancelled. A standby only resolves its own earlier alerts, using the leader's
    `stored` one. Error texts are not logged, because they quote the URL, which is often secret."""
    alerts = None
    waiting = list[dict[str, Any]]()
    failed_at = -AGAIN_S
    leader = _Leader(stored)
    async with ClientSession(timeout=ClientTimeout(total=POST_S), trust_env=True) as http:  # its proxies
        while True:
            shown = current()
            now = time.monotonic()
            if shown["leader"] and alerts is None:
                alerts = Alerts(shown["run"])
            if alerts is not None:
                found = shown["findings"]
                if not shown["leader"] and (notified := alerts.notified):
                    found = [*found, *await leader.still(notified, now)]
                waiting = [*waiting, *alerts.take(found, now)][-MAX_WAITING:]
            while waiting and now - failed_at >= AGAIN_S:
                try:
                    async with http.post(url, json=waiting[0]) as answer:
                        answer.raise_for_status()
                except (ClientError, TimeoutError) as error:
                    failed_at = now
                    if isinstance(error, ClientResponseError):
                        message = f"status {error.status}"
                    else:
                        message = type(error).__name__
                    log.warning("an alert could not be sent (%s) and will be retried; check --alert-url", message)
                else:
                    waiting.pop(0)
            await asyncio.sleep(LOOK_S)
