"""The tables of docs/design/speed.md and this folder's README. A figure is the median of its repetitions."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median

from benchmarks.clock.runs import Row
from benchmarks.common.hosts import bits_per_s
from benchmarks.common.tables import markdown

METHODS = {"launch": "`launch`", "ddp": "DDP", "ddp bf16": "DDP, bf16", "ddp powersgd": "DDP, PowerSGD"}
PARTS = ("before_s", "within_s", "after_s")


def _select(rows: Sequence[Row], method: str, link: str = "", release: str = "") -> list[Row]:
    wanted = {"method": method, "link": link, "release": release}
    return [row for row in rows if wanted.items() <= row.items()]


def _median(rows: Sequence[Row], key: str) -> float:
    return median(row[key] for row in rows)


def _seconds(rows: Sequence[Row]) -> str:
    times = sorted(row["seconds"] for row in rows)
    text = f"{median(times):,.0f}" + (f" ({times[0]:,.0f}–{times[-1]:,.0f})" if len(times) > 1 else "")
    return text + _extrapolated(rows)


def _extrapolated(rows: Sequence[Row]) -> str:
    return ", extrapolated" * any(row.get("is_extrapolated") for row in rows)


def _link(rate: str) -> str:
    mbit = bits_per_s(rate) / 1e6
    return f"{mbit:g} Mbit/s" if mbit < 1000 else f"{mbit / 1000:g} Gbit/s"


def _links(rows: Sequence[Row]) -> list[str]:
    return sorted({row["link"] for row in rows if row["method"] == "launch"}, key=bits_per_s, reverse=True)


def _loss(rows: Sequence[Row], own: Sequence[Row]) -> float:
    """DDP's loss does not depend on the link, so an extrapolated run has that of the finished ones."""
    same = [row for row in rows if row["method"] == own[0]["method"] and "loss" in row]
    return _median([row for row in own if "loss" in row] or same, "loss")


def at_equal_loss(rows: Sequence[Row], own: Sequence[Row]) -> float:
    """Return one machine's time to the loss of these runs, divided by their time. A lower loss than alone earns
    nothing, and one above the shortest run's is extrapolated."""
    alone, loss = _select(rows, "alone"), _loss(rows, own)
    curve = sorted(((row["share"], row["loss"]) for row in _select(rows, "shorter")), reverse=True)
    spans = list(pairwise([(1.0, _median(alone, "loss")), *curve]))
    (more, low), (fewer, high) = next((span for span in spans if loss <= span[1][1]), spans[-1])
    share = more + (fewer - more) * max(0.0, loss - low) / (high - low)
    return share * _median(alone, "seconds") / _median(own, "seconds")


def complete(rows: Sequence[Row]) -> str:
    alone = _select(rows, "alone")
    lines = [["link", "method", "seconds (range)", "loss", "speed-up at equal loss"]]
    lines.append(["", "one machine", _seconds(alone), f"{_median(alone, 'loss'):.2f}", "1.00×"])
    for link in _links(rows):
        for method, label in METHODS.items():
            if own := _select(rows, method, link):
                figures = [_seconds(own), f"{_loss(rows, own):.2f}", f"{at_equal_loss(rows, own):.2f}×"]
                lines.append([_link(link) if method == "launch" else "", label, *figures])
    return markdown(lines)


def from_laptop(rows: Sequence[Row]) -> str:
    """The table of `laptop.py`, which has one run for each row. DDP has no command that sends or fetches files."""
    labels = {
        "alone": "one machine",
        "default": "two, by `anabranch launch --on`",
        "ddp": "two, by DDP with bf16 compression",
    }
    [alone] = [row for row in rows if row["method"] == "alone"]

    def timed(row: Row, key: str) -> str:
        if key not in row:
            return "–"
        if row is alone:
            return f"{row[key]:.0f} s"
        return f"{row[key]:.0f} s ({alone[key] / row[key]:.2f}×)"

    lines = [["machines", "training", "whole command", "held-out loss"]]
    for row in rows:
        lines.append([labels[row["method"]], timed(row, "seconds"), timed(row, "command_s"), f"{row['loss']:.2f}"])
    return markdown(lines)


def account(rows: Sequence[Row]) -> str:
    """Say where the workers' time goes, for the links on which an earlier release has run too."""
    limit = _select(rows, "limit")
    groups = {"the limit": limit}
    for earlier in (row for row in rows if row["release"]):
        for label, release in ((earlier["release"], earlier["release"]), ("this release", "")):
            groups[f"{_link(earlier['link'])}, {label}"] = _select(rows, "launch", earlier["link"], release)
    head = ["seconds", "before the first step", "within the steps", "after the last step", "in all"]
    lines = [[*head, "share of the limit", "loss", "H"]]
    for label, own in groups.items():
        parts = (median(fmean(worker[part] for worker in row["workers"]) for row in own) for part in PARTS)
        times = [f"{seconds:.1f}" for seconds in (*parts, _median(own, "seconds"))]
        result = ["–", "–"] if own is limit else [f"{_median(own, 'loss'):.2f}", f"{_median(own, 'inner_steps'):g}"]
        lines.append([label, *times, f"{_median(limit, 'seconds') / _median(own, 'seconds'):.3f}", *result])
    return markdown(lines)
