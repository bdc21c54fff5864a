"""The tables of docs/speed.md and the README. A figure is the median of its repetitions."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median

from benchmarks.clock.runs import Row
from benchmarks.common.hosts import bits_per_s
from benchmarks.common.tables import markdown

JOBS = {"full": "full fine-tuning", "lora": "LoRA"}
METHODS = {"launch": "`launch`", "ddp": "DDP", "ddp bf16": "DDP, bf16", "ddp powersgd": "DDP, PowerSGD"}
PARTS = ("before_s", "within_s", "after_s")


def _select(rows: Sequence[Row], job: str, method: str, link: str = "", release: str = "") -> list[Row]:
    wanted = {"job": job, "method": method, "link": link, "release": release}
    return [row for row in rows if wanted.items() <= row.items()]


def _median(rows: Sequence[Row], key: str) -> float:
    return median(row[key] for row in rows)


def _seconds(rows: Sequence[Row]) -> str:
    times = sorted(row["seconds"] for row in rows)
    text = f"{median(times):,.0f}" + (f" ({times[0]:,.0f}–{times[-1]:,.0f})" if len(times) > 1 else "")
    return text + ", extrapolated" * any(row.get("is_extrapolated") for row in rows)


def _link(rate: str) -> str:
    mbit = bits_per_s(rate) / 1e6
    return f"{mbit:g} Mbit/s" if mbit < 1000 else f"{mbit / 1000:g} Gbit/s"


def _cases(rows: Sequence[Row]) -> list[tuple[str, str]]:
    cases = {(row["job"], row["link"]) for row in rows if row["method"] == "launch"}
    return sorted(cases, key=lambda case: (case[0], -bits_per_s(case[1])))


def _loss(rows: Sequence[Row], own: Sequence[Row]) -> float:
    """DDP's loss does not depend on the link, so an extrapolated run has that of the finished ones."""
    same = [row for row in rows if (row["job"], row["method"]) == (own[0]["job"], own[0]["method"]) and "loss" in row]
    return _median([row for row in own if "loss" in row] or same, "loss")


def at_equal_loss(rows: Sequence[Row], own: Sequence[Row]) -> float:
    """Return one machine's time to the loss of these runs, divided by their time. A lower loss than alone earns
    nothing, and one above the shortest run's is extrapolated."""
    alone, loss = _select(rows, own[0]["job"], "alone"), _loss(rows, own)
    curve = sorted(((row["share"], row["loss"]) for row in _select(rows, own[0]["job"], "shorter")), reverse=True)
    spans = list(pairwise([(1.0, _median(alone, "loss")), *curve]))
    (more, low), (fewer, high) = next((span for span in spans if loss <= span[1][1]), spans[-1])
    share = more + (fewer - more) * max(0.0, loss - low) / (high - low)
    return share * _median(alone, "seconds") / _median(own, "seconds")


def complete(rows: Sequence[Row]) -> str:
    lines = [["job, link", "method", "seconds (range)", "loss", "speed-up at equal loss"]]
    for job in sorted({job for job, _ in _cases(rows)}):
        alone = _select(rows, job, "alone")
        lines.append([JOBS[job], "one machine", _seconds(alone), f"{_median(alone, 'loss'):.2f}", "1.00×"])
        for link in (link for its_job, link in _cases(rows) if its_job == job):
            for method, label in METHODS.items():
                if own := _select(rows, job, method, link):
                    figures = [_seconds(own), f"{_loss(rows, own):.2f}", f"{at_equal_loss(rows, own):.2f}×"]
                    lines.append([f"{JOBS[job]}, {_link(link)}" if method == "launch" else "", label, *figures])
    return markdown(lines)


def headline(rows: Sequence[Row]) -> str:
    lines = [["speed-up of two machines at equal loss", "`anabranch launch`", "DDP", "DDP with compression"]]
    for job, link in _cases(rows):
        found = filter(None, (_select(rows, job, method, link) for method in METHODS))
        lines.append([f"{JOBS[job]}, {_link(link)}", *(f"{at_equal_loss(rows, own):.2f}×" for own in found)])
    return markdown(lines)


def account(rows: Sequence[Row]) -> str:
    """Say where the workers' time goes, for the links on which an earlier release has run too."""
    limit = _select(rows, "full", "limit")
    groups = {"the limit": limit}
    for earlier in (row for row in rows if row["release"]):
        for label, release in ((earlier["release"], earlier["release"]), ("this release", "")):
            groups[f"{_link(earlier['link'])}, {label}"] = _select(rows, "full", "launch", earlier["link"], release)
    head = ["seconds", "before the first step", "within the steps", "after the last step", "in all"]
    lines = [[*head, "share of the limit", "loss", "H"]]
    for label, own in groups.items():
        parts = (median(fmean(worker[part] for worker in row["workers"]) for row in own) for part in PARTS)
        times = [f"{seconds:.1f}" for seconds in (*parts, _median(own, "seconds"))]
        result = ["–", "–"] if own is limit else [f"{_median(own, 'loss'):.2f}", f"{_median(own, 'inner_steps'):g}"]
        lines.append([label, *times, f"{_median(limit, 'seconds') / _median(own, 'seconds'):.3f}", *result])
    return markdown(lines)
