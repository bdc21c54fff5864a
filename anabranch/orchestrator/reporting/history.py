"""Downsampled time series of a run's metrics, for display only.

They are stored in Redis and in checkpoints, so they survive failovers and restores. The fields `run` and
`member:<name>` hold a series, `new:<either>` holds rows added since, and `newest` holds the run's latest values,
which may be hours newer than the last row. `newest:totals` has its time of training and its last loss.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from anabranch.orchestrator.core.status.findings import OVER
from anabranch.orchestrator.core.status.view import MAX_STORED
from anabranch.orchestrator.reporting.recent import Rates, RecentLoss
from anabranch.orchestrator.reporting.sync_interval import SyncInterval
from anabranch.queue.protocol.messages import SCRIPT_LOSS

Row = list[Any]  # Unix time, then values; None if unknown

#: Columns of the run's series. Counters accumulate over all members and leaders.
RUN = (
    "time",
    "tokens",
    "trained",
    "merged_rounds",
    "abandoned_rounds",
    "bytes",
    "worker_s",
    "done",
    "live",
    "participating",
    "loss",
    "goodput",
    "memory",
)
#: Columns of one member's, over all its incarnations.
MEMBER = ("time", "steps", "trained", "merged", "loss", "step_s", "pressure", "logged")

RUN_ROWS = 360
RUN_EVERY_S = 1.0
MEMBER_ROWS = 120
MEMBER_EVERY_S = 2.0
MEMBERS_A_SECOND = 50  # Larger runs sample each member less often.
NAMES_KEPT = 1024  # the most recently seen
WRITE_EVERY_S = 10.0  # history that a crash can lose
MAX_GAP_S = 30.0  # A longer time between two statuses is an outage.
COUNTED = ("trained", "bytes", "worker_s")  # counted here; the other values come from the core
_RUN_FIELD = "run"
_MEMBER_PREFIX = "member:"
_NEW_PREFIX = "new:"
_NEWEST_FIELD = "newest"
_TOTALS_FIELD = "newest:totals"
_NEW_SHARE = 4  # The series is rewritten once more than 1/4 of its capacity is new.
_DAMAGE = (ValueError, TypeError, KeyError, IndexError, UnicodeDecodeError, msgpack.UnpackException)


class Series:
    """A time series with rows at even times. When full, it drops every other row, and adds new ones half as often."""

    def __init__(self, most: int, every_s: float, rows: Iterable[Row] = ()) -> None:
        self.rows: list[Row] = list(rows)
        self.newest: Row | None = None  # as offered, whether or not it was time for one
        self.every_s = every_s
        self._most = most
        self._whole = 0  # rows in the last full write
        self._whole_every_s = every_s  # their interval
        self._written = 0  # rows written in total

    def offer(self, row: Row) -> None:
        """Keep this row if it is time for one."""
        last = self.newest or (self.rows[-1] if self.rows else None)
        if last is not None and row[0] < last[0]:
            self._set_back(row[0], last[0] - row[0])
        self.newest = row
        if self.rows and row[0] - self.rows[-1][0] < self.every_s:
            return
        self.rows.append(row)
        if len(self.rows) > self._most:
            self.rows = self.rows[::2]
            self.every_s *= 2
            self._whole = 0
            self._written = 0

    def _set_back(self, now: float, by_s: float) -> None:
        """The clock went back, or another leader's is behind: shift the rows, so that time never runs backwards. If
        the clock had jumped ahead before, only the rows since then are shifted."""
        later = now
        for at in reversed(range(len(self.rows))):
            if self.rows[at][0] <= later:
                break
            later = self.rows[at][0] - by_s
            self.rows[at] = [later, *self.rows[at][1:]]
        self._whole = 0
        self._written = 0

    def pack(self) -> bytes:
        data: bytes = msgpack.packb([self.every_s, self.rows])
        return data

    def news(self) -> tuple[bytes | None, bytes | None]:
        """Return the pending write: either the whole series or the rows added since."""
        if self._written == len(self.rows):
            return None, None
        self._written = len(self.rows)
        if self._whole and (self._written - self._whole) * _NEW_SHARE <= self._most:
            return None, msgpack.packb([self._whole, self._whole_every_s, self.rows[self._whole :]])
        self._whole = self._written
        self._whole_every_s = self.every_s
        return self.pack(), None

    def columns(self, names: Sequence[str]) -> dict[str, list[Any]]:
        """Return one list per column, including the newest values."""
        rows = self.rows
        if self.newest is not None and (not rows or self.newest[0] > rows[-1][0]):
            rows = [*rows, self.newest]
        return {name: [row[at] for row in rows] for at, name in enumerate(names)}


class RunHistory:
    """A run's curves, and the figures that its status takes from them.

    Attributes:
        training_s: The time for which the run has had workers, until its end.
        loss: The last training loss, as `RecentLoss` defines it.
    """

    def __init__(self, stored: Mapping[bytes, bytes] | None = None) -> None:
        """Load the output of `pack`. A damaged series starts empty."""
        self.run = Series(RUN_ROWS, RUN_EVERY_S)
        self.members: dict[str, Series] = {}
        self.began: float | None = None  # never changes, because tracker runs are named after it
        stored = stored or {}
        for name, data in stored.items():
            if not name.startswith((_NEW_PREFIX.encode(), _NEWEST_FIELD.encode())):
                with suppress(*_DAMAGE):
                    self._restore(name.decode(), data, stored.get(_NEW_PREFIX.encode() + name))
        if self.run.rows:
            self.began = self.run.rows[0][0]
        with suppress(*_DAMAGE):
            self._restore_newest(stored[_NEWEST_FIELD.encode()])
        last = dict(zip(RUN, self.run.newest or (self.run.rows or [[None] * len(RUN)])[-1], strict=True))
        self.counted: dict[str, float] = {key: last[key] or 0.0 for key in COUNTED}
        # Earlier releases stored no totals.
        self.training_s: float = last["time"] - self.run.rows[0][0] if self.run.rows else 0.0
        self.loss: float | None = last["loss"]
        with suppress(*_DAMAGE):
            self.training_s, self.loss = msgpack.unpackb(stored[_TOTALS_FIELD.encode()])
        self._counted_written = dict[str, float]()
        self._known: dict[int, tuple[float, float]] = {}  # incarnation: tokens trained and bytes sent, last seen
        self._last: tuple[float, Row] | None = None  # with the seconds since this leader's first status
        self._was_training = False
        self._recent_loss = RecentLoss()
        self._rates = Rates()
        self._interval = SyncInterval()
        self._written_at: float | None = None
        self._now: float | None = None  # the caller's last monotonic time

    def _restore(self, name: str, data: bytes, new: bytes | None) -> None:
        every_s, rows = msgpack.unpackb(data)
        of_run = name == _RUN_FIELD
        columns = len(RUN if of_run else MEMBER)
        if not rows or any(len(row) != columns for row in rows) or not float(every_s) > 0:
            raise ValueError(name)
        if new is not None:
            with suppress(*_DAMAGE):
                whole, still_s, newer = msgpack.unpackb(new)
                if (whole, still_s) == (len(rows), every_s) and all(len(row) == columns for row in newer):
                    rows += newer
        series = Series(RUN_ROWS if of_run else MEMBER_ROWS, float(every_s), rows)
        if of_run:
            self.run = series
        else:
            self.members[name.removeprefix(_MEMBER_PREFIX)] = series

    def _restore_newest(self, data: bytes) -> None:
        """Restore the newest values, unless the stored curves have counted further since."""
        began, row = msgpack.unpackb(data)
        if len(row) != len(RUN):
            raise ValueError(_NEWEST_FIELD)
        self.began = float(began)
        if not self.run.rows or all(row[RUN.index(key)] >= self.run.rows[-1][RUN.index(key)] for key in COUNTED):
            self.run.newest = row

    def take(self, shown: Mapping[str, Any], time: float, now: float | None = None) -> None:
        """Record a status at the wall-clock `time`. Durations use the monotonic `now` if it is given."""
        passed_s = self._passed_s(time, now)
        at = self._last[0] + passed_s if self._last else 0.0
        self._count(shown, passed_s)
        loss = self._recent_loss.take(shown, at)
        if loss is None and shown["logged"].get(SCRIPT_LOSS, self.loss) != self.loss:
            loss = shown["logged"][SCRIPT_LOSS]  # A script's last entry arrives when it no longer trains.
        if loss is not None:
            self.loss = loss
        # In lockstep, every step is merged at once, although the host's model has it only after the next snapshot.
        tokens = shown["tokens"] + (shown.get("job") or {}).get("tokens_since_snapshot", 0)
        row = [time, tokens, *self._figures(shown, loss)]
        self._rates.take(shown, dict(zip(RUN, row, strict=True)), at)
        self._interval.take(shown)
        if not (self.training_s or shown["tokens"]):  # The curves begin with the first worker.
            self.run = Series(RUN_ROWS, RUN_EVERY_S)
        # A host that waits for days would thin out the curves of its job.
        if shown["live"] or not self.run.rows or self._last is None or row[1:-1] != self._last[1][1:-1]:
            self.run.offer(row)
        self._last = (at, row)
        if self.began is None:
            self.began = time
        patience_s = len(shown["members"]) / MEMBERS_A_SECOND
        newest = {member["name"]: member for member in shown["members"] if member["role"] == "worker"}  # the latest
        for name, member in newest.items():
            series = self.members.setdefault(name, Series(MEMBER_ROWS, MEMBER_EVERY_S))
            series.every_s = max(series.every_s, patience_s)
            series.offer(_of_member(member, time))

    def _passed_s(self, time: float, now: float | None) -> float:
        """Return the time since the last status, or 0 for the first."""
        before = self._now
        self._now = now
        if self._last is None:
            return 0.0
        return max(0.0, time - self._last[1][0] if now is None or before is None else now - before)

    def _count(self, shown: Mapping[str, Any], passed_s: float) -> None:
        """Accumulate counters that must not fall when members leave."""
        here: dict[int, tuple[float, float]] = {}
        for member in shown["members"]:
            if member["role"] == "worker":
                now = (member["processed"], member["bytes_sent"])
                here[member["incarnation"]] = now
                before = self._known.get(member["incarnation"], now)
                self.counted["trained"] += max(0.0, now[0] - before[0])
                self.counted["bytes"] += max(0.0, now[1] - before[1])
        self._known = here
        # That total also has lockstep's tokens, and those before a worker's first status and after its last.
        self.counted["trained"] = max(self.counted["trained"], shown["trained"])
        self.counted["worker_s"] += shown["live"] * min(MAX_GAP_S, passed_s)
        if self._was_training:
            self.training_s += min(MAX_GAP_S, passed_s)
        self._was_training = shown["live"] > 0 and shown["phase"] not in OVER

    def _figures(self, shown: Mapping[str, Any], loss: float | None) -> Row:
        rounds = shown["rounds"]
        data = shown["data"]
        if data is not None and data["epochs"]:
            planned = data["ranges"] * data["epochs"]
        else:
            planned = 0
        return [
            round(self.counted["trained"]),
            rounds["all arrived"] + rounds["grace expired"],
            rounds["abandoned"],
            round(self.counted["bytes"]),
            round(self.counted["worker_s"], 1),
            data["done"] / planned if planned else shown.get("progress"),
            shown["live"],
            shown["participating"],
            round(loss, 4) if loss is not None else None,
            round(shown["goodput"], 4) if shown["goodput"] is not None else None,
            round(shown["memory"], 4),
        ]

    def figures(self) -> dict[str, Any]:
        """Return the part of the run's status that the core does not know."""
        return {"pace": self.pace(), "began": self.began, "loss": self.loss}

    def pace(self) -> dict[str, float | None]:
        """Return the recent throughput. Unknown values are None."""
        if self._last is None:
            return {}
        last = dict(zip(RUN, self._last[1], strict=True))
        rounds = self._rates.per_second("merged_rounds")
        return {
            "merged_per_s": self._rates.per_second("tokens"),
            "trained_per_s": self._rates.per_second("trained"),
            "rounds_per_min": 60 * rounds if rounds is not None else None,
            "sync_interval_steps": self._interval.steps,
            "bytes_per_s": self._rates.per_second("bytes"),
            "trained": last["trained"],
            "worker_hours": last["worker_s"] / 3600,
            "elapsed_s": self.training_s,
            "left_s": self._rates.left_s(),
        }

    def pack(self) -> dict[str, bytes]:
        return {name: series.pack() for name, series in self._series()} | self._pack_newest()

    def _series(self) -> Iterator[tuple[str, Series]]:
        yield _RUN_FIELD, self.run
        for name, series in self.members.items():
            yield f"{_MEMBER_PREFIX}{name}", series

    def _pack_newest(self) -> dict[str, bytes]:
        if self.run.newest is None:
            return {}
        return {
            _NEWEST_FIELD: msgpack.packb([self.began, self.run.newest]),
            _TOTALS_FIELD: msgpack.packb([self.training_s, self.loss]),
        }

    def news(self, *, last: bool = False) -> tuple[dict[str, bytes], list[str]]:
        """Return the fields to write and to delete. Changed counters are always written, so that the next leader
        never shows lower values. `last` marks this leader's final write."""
        if self._last is None:
            return {}, []
        now = self._last[0]
        found = dict[str, bytes]()
        gone = list[str]()
        if self.counted != self._counted_written:
            found |= self._pack_newest()
            self._counted_written = dict(self.counted)
        if not last and self._written_at is not None and now - self._written_at < WRITE_EVERY_S:
            return found, gone
        self._written_at = now
        oldest_first = sorted(self.members, key=lambda name: self.members[name].rows[-1][0])
        for name in oldest_first[: max(0, len(oldest_first) - NAMES_KEPT)]:
            del self.members[name]
            gone += [f"{_MEMBER_PREFIX}{name}", f"{_NEW_PREFIX}{_MEMBER_PREFIX}{name}"]
        for name, series in self._series():
            whole, new = series.news()
            if whole is not None:
                found[name] = whole
                gone.append(f"{_NEW_PREFIX}{name}")
            elif new is not None:
                found[f"{_NEW_PREFIX}{name}"] = new
        return found, gone


def _of_member(member: Mapping[str, Any], time: float) -> Row:
    """Return a row of a member's curves. One that has gone has neither a loss nor a step time."""
    serving = member["serving"] or {}
    return [
        time,
        member["steps"],
        min(round(member["processed"] + member["summed"]), MAX_STORED),
        min(round(member["applied"] + member["summed"]), MAX_STORED),
        None if member["gone"] else member["loss"],
        None if member["gone"] else round(member["step_s"], 5),
        serving.get("pressure"),
        member["logged"],
    ]
