"""Formats metrics and findings for both the log and the terminal."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import Callable
from typing import Any

from anabranch._util.values import brief

log = logging.getLogger("anabranch.run")

SUMMARY_EVERY_S = 15.0

LOOK_S = 1.0
NEWS_AFTER_S = 60.0  # a finding is logged again after being absent this long


def quantity(value: float | None) -> str:
    """1234567 as 1.23M."""
    if value is None:
        return "–"
    for limit, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= limit:
            return f"{brief(value / limit, 3)}{unit}"
    return f"{value:.0f}"


def loss_text(value: float | None) -> str:
    return "–" if value is None else f"{value:.3f}"


def share_text(value: float | None) -> str:
    return "–" if value is None else f"{value:.0%}"


def sentence(finding: dict[str, str]) -> str:
    """Format a finding with its remedy."""
    return f"{finding['says']}; {finding['remedy']}"


def summary_line(shown: dict[str, Any]) -> str:
    """Summarize the run's status in one line."""
    if not shown.get("fragments"):
        return str(shown["phase"])
    heldout, rounds = shown["heldout"], shown["rounds"]
    parts = [
        f"held-out loss {heldout[-1][1]:.3f}" if heldout else "",
        f"{quantity(shown['tokens'])} tokens merged",
        f"{rounds['all arrived'] + rounds['grace expired']} rounds",
        f"{rounds['abandoned']} abandoned" if rounds["abandoned"] else "",
        f"{shown['live']} live worker{'s' * (shown['live'] != 1)}",
    ]
    return f"{shown['phase']}: " + ", ".join(part for part in parts if part)


async def report(current_status: Callable[[], dict[str, Any]]) -> None:
    """Log phase changes, periodic summaries and new findings."""
    phase, logged_at, logged = "", 0.0, ""
    seen: dict[str, float] = {}  # when each finding was last seen, keyed by its text without numbers
    while True:
        shown, now = current_status(), time.monotonic()
        line = summary_line(shown)
        if shown["phase"] != phase or (line != logged and now - logged_at >= SUMMARY_EVERY_S):
            phase, logged_at, logged = shown["phase"], now, line
            log.info("· %s", line)
        for finding in shown.get("findings", ()):
            about = re.sub(r"\b[\d.,]+%?", "", finding["says"])
            if now - seen.get(about, -math.inf) > NEWS_AFTER_S:
                log.log(logging.INFO if finding["tone"] == "quiet" else logging.WARNING, "%s", sentence(finding))
            seen[about] = now
        await asyncio.sleep(LOOK_S)
