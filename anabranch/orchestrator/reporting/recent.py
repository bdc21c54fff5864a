"""The figures of a run that depend on its last seconds: the training loss, the rates and the time that is left.

The leader computes them from its statuses. The terminal, the page, the trackers and the report only show them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Any

from anabranch.queue.protocol.messages import SCRIPT_LOSS

LOSS_WINDOW_S = 5.0
# The window for rates is the longer of these two.
RATE_WINDOW_S = 30.0
RATE_WINDOW_STEPS = 6
MIN_RATE_S = 1.0
STEP_TOLERANCE = 1.5  # A gap of more usual steps is a pause or a standstill.
ADVANCES = 300  # changes of the progress from which the time remaining is estimated
FLEET_CHANGE = 0.1  # Earlier rates no longer hold once the number of workers has changed by this share.


class RecentLoss:
    """The loss that the script has logged last, or else the mean of the workers' recent steps."""

    def __init__(self) -> None:
        self._reports: dict[tuple[str, int], tuple[float, float]] = {}  # by worker and step: the time and the loss

    def take(self, shown: Mapping[str, Any], now: float) -> float | None:
        """Return the loss, or None while no worker trains."""
        spares = (shown.get("job") or {}).get("spares", ())
        training = [one for one in shown["members"] if one["condition"] == "live" and one["name"] not in spares]
        latest = {(one["name"], one["steps"]): one["loss"] for one in training if one["loss"] is not None}
        kept = {key: one for key, one in self._reports.items() if key in latest or now - one[0] < LOSS_WINDOW_S}
        self._reports = {key: (now, loss) for key, loss in latest.items()} | kept
        logged = [loss for one in training if (loss := one["logged"].get(SCRIPT_LOSS)) is not None]
        if logged:
            return fmean(logged)
        if latest:
            return fmean(loss for _, loss in self._reports.values())
        return None


class Rates:
    """The growth of a run's counters and of its progress, since its workers were last idle or others.

    A new measurement begins with a counter's first increase. The time before that is no training, and after a restart
    of the host, that increase is the work of the whole outage.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, Mapping[str, float]]] = deque()
        self._is_window_full = False
        self._workers = 0
        self._done: float | None = None
        self._all_work: float | None = None
        self._advances: deque[tuple[float, float]] = deque(maxlen=ADVANCES)  # the time and the work at each change

    def take(self, shown: Mapping[str, Any], counters: Mapping[str, float], now: float) -> None:
        workers = 0 if shown.get("phase") == "paused" else shown["live"]
        done, self._all_work = _work(shown)
        is_set_back = done is not None and self._done is not None and done < self._done
        if not workers or is_set_back or abs(workers - self._workers) > FLEET_CHANGE * self._workers:
            self._workers = workers
            self._is_window_full = False
            self._samples.clear()
            self._advances.clear()
        elif done is not None and self._done is not None and done > self._done:
            self._advances.append((now, done))
        self._done = done
        self._samples.append((now, counters))
        step_s = shown.get("averages", {}).get("step_s") or _usual_gap_s([at for at, _ in self._advances])
        window_s = max(RATE_WINDOW_S, RATE_WINDOW_STEPS * step_s)
        while now - self._samples[0][0] > window_s:
            self._samples.popleft()
            self._is_window_full = True

    def per_second(self, counter: str) -> float | None:
        """Return a counter's rate, or None if the measurement is too short."""
        since, first = self._samples[0]
        until, last = self._samples[-1]
        increases = [later for earlier, later in pairwise(self._samples) if later[1][counter] > earlier[1][counter]]
        # A window that begins or ends within a long step would have its time without its tokens, or the reverse.
        longest_step_s = STEP_TOLERANCE * _usual_gap_s([at for at, _ in increases])
        if increases and (not self._is_window_full or increases[0][0] - since <= longest_step_s):
            since, first = increases[0]
        if increases and until - increases[-1][0] <= longest_step_s:
            until = increases[-1][0]
        if until - since < MIN_RATE_S:
            return None
        return max(0.0, last[counter] - first[counter]) / (until - since)

    def left_s(self) -> float | None:
        """Return the time until the job's end, if that is known."""
        if len(self._advances) < 2 or self._all_work is None or self._done is None:
            return None
        since, before = self._advances[0]
        return max(0.0, self._all_work - self._done) * (self._samples[-1][0] - since) / (self._done - before)


def _usual_gap_s(times: Sequence[float]) -> float:
    return (times[-1] - times[0]) / (len(times) - 1) if len(times) > 1 else 0.0


def _work(shown: Mapping[str, Any]) -> tuple[float | None, float | None]:
    """Return the work that is done, and all of it. An unchanged loop counts batches, because its end may move."""
    job = shown.get("job") or {}
    if shown.get("progress") is None and job.get("step"):
        return job["step"], job.get("expected_steps")
    return shown.get("progress"), 1.0
