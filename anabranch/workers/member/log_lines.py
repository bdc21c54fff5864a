"""A member's log lines about waits, training progress and the final summary."""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence

from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.updates.ledger import Ledger

log = logging.getLogger("anabranch.worker")

REPORT_AFTER_S = 3.0  # delay before a wait is first logged
AGAIN_S = 15.0
EVERY_S = 15.0  # interval between progress lines


class Waiting:
    """Logs a long wait, and repeats the line periodically."""

    def __init__(self) -> None:
        self.what = ""
        self._since = time.monotonic()
        self._logged_at = self._since

    @property
    def due(self) -> bool:
        """Whether `on` would log the current wait now."""
        now = time.monotonic()
        return now - self._since >= REPORT_AFTER_S and (
            self._logged_at < self._since or now - self._logged_at >= AGAIN_S
        )

    def on(self, what: str, so_far: str = "") -> None:
        """Set the current wait, with an optional progress text."""
        if what != self.what:
            self.what = what
            self._since = time.monotonic()
            self._logged_at = 0.0
        elif self.due:
            self._logged_at = time.monotonic()
            there = f": {so_far}" if so_far else ""
            log.info("waiting: %s%s (for %.0f s)", what, there, self._logged_at - self._since)

    def over(self) -> None:
        self.what = ""

    @property
    def waited_s(self) -> float:
        """How long the present wait has lasted."""
        return time.monotonic() - self._since


def part_of(sizes: Sequence[int], there: Sequence[bool], spent_s: float) -> str:
    """How much of a download has arrived, and how long the rest will take. `sizes`: bytes of each part."""
    done = sum(size for size, here in zip(sizes, there, strict=True) if here)
    total = sum(sizes)
    if done:
        left = f", about {spent_s * (total - done) / done:.0f} s left"
    else:
        left = ""
    return f"{done / 1e6:,.1f} of {total / 1e6:,.1f} MB{left}"


class MemberLog:
    """Writes a worker's progress lines and final summary, with totals across all of its incarnations."""

    def __init__(self, vitals: Vitals) -> None:
        self._vitals = vitals
        self._began = time.monotonic()
        self._past = 0, 0, 0.0  # steps, tokens and merged tokens of past incarnations
        self._last_line = 0, self._began  # tokens at the last line, and when
        self._yielded_s = 0.0  # until then
        self._heldout = -1
        self._summed = False

    def over(self, ledger: Ledger, sizes: Sequence[int]) -> None:
        """Add the counters of an incarnation that has ended."""
        self._past = self._totals(ledger, sizes)

    def _totals(self, ledger: Ledger | None, sizes: Sequence[int]) -> tuple[int, int, float]:
        steps, tokens, merged = self._past
        if ledger is None:
            return self._past
        total = max(1, sum(sizes))
        mine = sum(m * s for m, s in zip(ledger.merged, sizes, strict=True)) / total
        return steps + ledger.steps, tokens + ledger.processed, merged + mine

    def line(self, ledger: Ledger, sizes: Sequence[int], *, run_tokens: int, paused: bool) -> str | None:
        """Return a progress line, or None if nothing has changed."""
        vitals = self._vitals
        now = time.monotonic()
        run = f"; the run has merged {run_tokens:,} tokens"
        if vitals.heldout_loss is not None:
            if vitals.measured_tokens == self._heldout:
                return None
            self._heldout = vitals.measured_tokens
            return f"held-out loss {vitals.heldout_loss:.3f}, measured at {vitals.measured_tokens:,} tokens{run}"
        steps, tokens, merged = self._totals(ledger, sizes)
        before, at = self._last_line
        if tokens == before and not (paused or vitals.idle):
            if vitals.waiting_for_data:
                why = ": waiting for the run to assign data"
            else:
                why = ""
            if tokens == 0:
                return None
            return f"no step for {now - at:.0f} s{why}{run}"
        self._last_line = tokens, now
        parts = [f"step {steps:,}"]
        if vitals.loss is not None:
            parts.append(f"loss {vitals.loss:.3f}")
        parts.append(f"{(tokens - before) / max(now - at, 1e-9):,.0f} tokens/s")
        parts.append(f"{merged / tokens:.0%} merged" if tokens else "nothing trained yet")
        yielded_s = vitals.yielded_s - self._yielded_s
        if yielded_s > 0:
            self._yielded_s = vitals.yielded_s
            parts.append(f"yielded to requests for {yielded_s / max(now - at, 1e-9):.0%} of the time")
        if vitals.idle:
            parts.append("waiting for data")
        if paused:
            parts.append("no rounds open: the run is paused")
        return ", ".join(parts) + run

    def summary(
        self, ledger: Ledger | None, sizes: Sequence[int], bytes_sent: int, why: str, level: int = logging.INFO
    ) -> None:
        """Log the final summary, at most once."""
        if self._summed:
            return
        self._summed = True
        steps, tokens, merged = self._totals(ledger, sizes)
        did = "nothing trained"
        if self._vitals.heldout_loss is not None:
            did = f"final held-out loss {self._vitals.heldout_loss:.3f}"
        elif tokens:
            did = f"{steps:,} steps, {tokens:,} tokens trained ({merged / tokens:.0%} merged)"
            did += f", {bytes_sent / 1e6:.1f} MB sent"
        log.log(level, "%s, after %.0f s: %s", why, time.monotonic() - self._began, did)
