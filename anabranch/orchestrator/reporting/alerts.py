"""Alerts to a webhook: what the diagnosis says, once when it begins and once when it is over."""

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

HOLD_S = 10.0  # what passes sooner alarms nobody
OVER_S = 30.0  # after so long without a finding it is over; until then it is still the same one
LOOK_S = 1.0
POST_S = 10.0
AGAIN_S = 30.0  # between two tries to reach the receiver
MOST_WAITING = 100  # for a receiver that is away; the oldest go

Finding = dict[str, str]  # as pictures have it


@dataclass
class _Seen:
    finding: Finding
    since: float
    last: float
    told: bool = False


@dataclass
class Alerts:
    """Which alerts are due: every kind of finding once, however often its figures change."""

    run: str
    _seen: dict[str, _Seen] = field(default_factory=dict)  # by kind

    @property
    def told(self) -> list[Finding]:
        """What was told and is not over."""
        return [seen.finding for seen in self._seen.values() if seen.told]

    def take(self, findings: Iterable[Finding], now: float) -> list[dict[str, Any]]:
        """What is to be told at this instant, in seconds of a clock that never goes back."""
        for finding in findings:
            if finding["tone"] != "quiet":
                seen = self._seen.setdefault(finding["kind"], _Seen(finding, now, now))
                seen.finding, seen.last = finding, now
        due = []
        for kind, seen in list(self._seen.items()):
            if now - seen.last >= (OVER_S if seen.told else LOOK_S * 2):
                del self._seen[kind]
                due += [self._alert(seen.finding, "resolved")] if seen.told else []
            elif not seen.told and now - seen.since >= HOLD_S:
                seen.told = True
                due.append(self._alert(seen.finding, "firing"))
        return due

    def _alert(self, finding: Finding, status: str) -> dict[str, Any]:
        """`text` is what chat services show."""
        over = "over: " if status == "resolved" else ""
        text = f"run {self.run}: {over}{finding['says']}" + ("" if over else f"; {finding['remedy']}")
        return {"status": status, "run": self.run, **finding, "text": text, "time": round(time.time(), 3)}


def check_receiver(url: str) -> None:
    """Raises `UsageError` for what cannot be posted to."""
    if not url.startswith(("http://", "https://")):
        raise UsageError(f"--alert-url {url!r}: an address that takes a POST is expected, as https://host/path")


@dataclass
class _Leader:
    """What another process that leads now has found."""

    picture: Callable[[], Awaitable[dict[str, Any]]]
    looked_at: float = -math.inf
    findings: list[Finding] | None = None  # None: not known

    async def still(self, told: list[Finding], now: float) -> list[Finding]:
        """Those of what we told that go on there."""
        if now - self.looked_at >= OVER_S / 3:
            self.looked_at, self.findings = now, None
            with suppress(AnabranchError, *STALL):
                async with asyncio.timeout(POST_S):
                    self.findings = (await self.picture())["findings"]
        if self.findings is None:
            return told
        kinds = {finding["kind"] for finding in told}
        return [finding for finding in self.findings if finding["kind"] in kinds]


async def send_alerts(
    url: str, picture: Callable[[], dict[str, Any]], stored: Callable[[], Awaitable[dict[str, Any]]]
) -> None:
    """Post each alert as JSON, without end. Whoever stands by is silent: the leader tells. Only of what it told while
    it led itself it says when that is over, which it reads in the picture that the leader has `stored`.

    The address is often a secret, so errors are said without their words, which quote it."""
    alerts, waiting, failed_at, leader = None, list[dict[str, Any]](), -AGAIN_S, _Leader(stored)
    async with ClientSession(timeout=ClientTimeout(total=POST_S), trust_env=True) as http:  # its proxies
        while True:
            shown, now = picture(), time.monotonic()
            if shown["leader"] and alerts is None:
                alerts = Alerts(shown["run"])
            if alerts is not None:
                found = shown["findings"]
                if not shown["leader"] and (told := alerts.told):
                    found = [*found, *await leader.still(told, now)]
                waiting = [*waiting, *alerts.take(found, now)][-MOST_WAITING:]
            while waiting and now - failed_at >= AGAIN_S:
                try:
                    async with http.post(url, json=waiting[0]) as answer:
                        answer.raise_for_status()
                except (ClientError, TimeoutError) as error:
                    failed_at = now
                    said = (
                        f"status {error.status}" if isinstance(error, ClientResponseError) else type(error).__name__
                    )
                    log.warning("no alert was sent (%s): it is tried again; or change --alert-url", said)
                else:
                    waiting.pop(0)
            await asyncio.sleep(LOOK_S)
