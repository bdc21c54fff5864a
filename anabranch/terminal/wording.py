"""Formats metrics and findings for both the log and the terminal."""

from __future__ import annotations

import asyncio
import logging
import math
import re
import time
from collections.abc import Callable
from typing import Any

from anabranch._util.values import brief, count_text, duration_text
from anabranch.orchestrator.core.status.findings import FINISHED

log = logging.getLogger("anabranch.run")

SUMMARY_EVERY_S = 15.0

LOOK_S = 1.0
NEWS_AFTER_S = 60.0  # a finding is logged again after being absent this long
_PASSING = ("starting", "joining", "short pause")  # kinds of findings that end by themselves
#: A launcher starts the workers and fetches the result itself, so the remedies of these findings would mislead.
_LEFT_TO_A_LAUNCHER = ("no model yet", "no worker")


def quantity(value: float | None) -> str:
    """1234567 as 1.23M."""
    if value is None:
        return "–"
    for limit, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= limit:
            return f"{brief(value / limit, 3)}{unit}"
    return f"{value:.0f}"


def loss_text(value: float | None) -> str:
    if value is None:
        return "–"
    return f"{value:.3f}"


def share_text(value: float | None) -> str:
    if value is None:
        return "–"
    return f"{value:.0%}"


def sentence(finding: dict[str, str]) -> str:
    """Format a finding with its remedy."""
    return f"{finding['says']}; {finding['remedy']}"


def summary_line(shown: dict[str, Any]) -> str:
    """Summarize the run's status in one line."""
    if not shown.get("fragments"):
        return str(shown["phase"])
    heldout = shown["heldout"]
    rounds = shown["rounds"]
    parts = [
        f"held-out loss {heldout[-1][1]:.3f}" if heldout else "",
        f"{quantity(shown['tokens'])} tokens merged",
        f"{rounds['all arrived'] + rounds['grace expired']} rounds",
        f"{rounds['abandoned']} abandoned" if rounds["abandoned"] else "",
        count_text(shown["live"], "live worker"),
    ]
    return f"{shown['phase']}: " + ", ".join(part for part in parts if part)


def share_done(shown: dict[str, Any]) -> float | None:
    """Return the job's progress. That of an unchanged loop is only known if its script reveals an end."""
    job = shown.get("job") or {}
    if job.get("expected_steps"):
        return float(job["step"] / job["expected_steps"])
    return shown.get("progress")


def progress_line(shown: dict[str, Any]) -> str:
    """Say how far training is, in the job's own terms."""
    job = shown.get("job") or {}
    done = share_done(shown)
    loss = shown.get("loss")
    token_rate = shown.get("pace", {}).get("trained_per_s") if job.get("has_text") else None
    left_s = shown.get("pace", {}).get("left_s")
    real_interval = shown.get("pace", {}).get("sync_interval_steps") or 0
    interval = max(shown["settings"]["inner_steps"], round(real_interval))
    spares = job.get("spares", ())
    reached = f"{quantity(shown['tokens'])} tokens"
    if job.get("steps"):  # The share follows the whole steps that are shown.
        reached = f"step {job['step']:,} of {job['steps']:,}"
        done = job["step"] / job["steps"]
    elif job.get("expected_steps"):
        reached = f"batch {job['step']:,} of about {job['expected_steps']:,}"
    elif job.get("step") is not None:
        reached = f"batch {job['step']:,}"
    parts = [
        reached if done is None else f"{reached} ({done:.0%})",
        f"loss {loss:.4g}" if loss is not None else "",
        f"held-out loss {shown['heldout'][-1][1]:.4g}" if shown["heldout"] else "",
        f"{quantity(token_rate)} tokens/s" if token_rate else "",
        count_text(shown["live"], "worker") + (f" ({len(spares)} spare)" if spares else ""),
        "in lockstep" if job.get("lockstep") else f"sync interval {interval:,}",
        f"about {duration_text(max(1, round(left_s)))} left" if left_s else "",
    ]
    return ", ".join(part for part in parts if part)


class _Narrator:
    """Words the host's status lines: the progress at intervals, and once whatever holds it up."""

    def __init__(self) -> None:
        self._progress_at = -math.inf
        self._obstacle = ""

    def fields(self, shown: dict[str, Any], now: float) -> dict[str, Any]:
        """Return the `extra` of the summary's log record (`cli/logs.py`)."""
        finding = next((finding for finding in shown.get("findings", ()) if finding["says"] == shown["phase"]), None)
        if finding is not None and finding["kind"] not in _PASSING:
            before = self._obstacle
            self._obstacle = _without_numbers(finding["says"])
            is_finished = finding["says"] == FINISHED
            has_event = is_finished and self._progress_at > -math.inf
            if has_event or before == self._obstacle:
                return {"plain": ""}
            return {"plain": sentence(finding), "log_only": is_finished or finding["kind"] in _LEFT_TO_A_LAUNCHER}
        self._obstacle = ""
        if not (shown.get("tokens") or shown.get("progress")) or now - self._progress_at < SUMMARY_EVERY_S:
            return {"plain": ""}
        self._progress_at = now
        has_progress_bar = (shown.get("job") or {}).get("step") is not None
        return {"plain": progress_line(shown), "log_only": has_progress_bar}


def _without_numbers(text: str) -> str:
    return re.sub(r"\b[\d.,]+%?", "", text)


async def report(current_status: Callable[[], dict[str, Any]]) -> None:
    """Log phase changes, periodic summaries and new findings."""
    phase = ""
    logged_at = 0.0
    logged = ""
    narrator = _Narrator()
    seen: dict[str, float] = {}  # when each finding was last seen, keyed by its text without numbers
    while True:
        shown = current_status()
        now = time.monotonic()
        line = summary_line(shown)
        news = f"{line} {shown.get('progress')}"
        if shown["phase"] != phase or (news != logged and now - logged_at >= SUMMARY_EVERY_S):
            phase = shown["phase"]
            logged_at = now
            logged = news
            log.info("· %s", line, extra=narrator.fields(shown, now))
        for finding in shown.get("findings", ()):
            about = _without_numbers(finding["says"])
            if now - seen.get(about, -math.inf) > NEWS_AFTER_S:
                is_told = finding["says"] == phase or finding.get("kind") == "vanished workers"
                if finding["tone"] == "quiet":
                    level = logging.INFO
                else:
                    level = logging.WARNING
                log.log(level, "%s", sentence(finding), extra={"plain": ""} if is_told else {})
            seen[about] = now
        await asyncio.sleep(LOOK_S)
