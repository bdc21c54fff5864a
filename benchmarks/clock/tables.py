"""The tables of docs/speed.md and the README, from the rows of `runs.py`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from benchmarks.clock.runs import Row
from benchmarks.common.hosts import bits_per_s
from benchmarks.common.tables import markdown

JOBS = {"full": "full fine-tuning", "lora": "LoRA"}
DDP = {"ddp": "DDP", "ddp bf16": "DDP, bf16", "ddp powersgd": "DDP, PowerSGD"}


def _find(rows: Sequence[Row], **wanted: str) -> Row:
    """Return the first such row, or an empty one."""
    return next((row for row in rows if wanted.items() <= row.items()), {})


def _cell(row: Row, key: str = "seconds", digits: int = 0) -> str:
    return f"{row[key]:,.{digits}f}" if row.get(key) is not None else "–"


def _link(rate: str) -> str:
    mbit = bits_per_s(rate) / 1e6
    return f"{mbit:g} Mbit/s" if mbit < 1000 else f"{mbit / 1000:g} Gbit/s"


def _peers(rows: Sequence[Row], own: Row) -> list[Row]:
    return [_find(rows, method=method, **{key: own[key] for key in ("job", "fleet", "link")}) for method in DDP]


def at_equal_loss(rows: Sequence[Row], own: Row) -> float | None:
    """Return one machine's time to a run's loss, divided by that run's time. A lower loss than alone earns nothing,
    and one above the shortest run's is extrapolated."""
    alone = _find(rows, job=own.get("job", ""), method="alone")
    curve = [
        (row["share"], row["loss"]) for row in rows if (row["job"], row["method"]) == (own.get("job"), "shorter")
    ]
    if not alone or not curve or "loss" not in own:
        return None
    spans = list(pairwise([(1.0, alone["loss"]), *sorted(curve, reverse=True)]))
    (more, low), (fewer, high) = next((span for span in spans if own["loss"] <= span[1][1]), spans[-1])
    share = more + (fewer - more) * max(0.0, own["loss"] - low) / (high - low)
    return share * alone["seconds"] / own["seconds"]


def _gain(rows: Sequence[Row], own: Row) -> str:
    return "–" if (gain := at_equal_loss(rows, own)) is None else f"{gain:.2f}×"


def complete(rows: Sequence[Row]) -> str:
    """Return the references, which do not depend on the link, and then every launched job beside DDP."""
    references = [["", "one machine, s", "limit, s", "loss alone", *(f"loss, {name}" for name in DDP.values())]]
    for job, label in JOBS.items():
        alone, limit = (_find(rows, job=job, method=method) for method in ("alone", "limit"))
        losses = [_cell(_find(rows, job=job, method=method), "loss", 2) for method in ("alone", *DDP)]
        references.append([label, _cell(alone), _cell(limit), *losses])
    head = ["`launch`, s", *(f"{name}, s" for name in DDP.values()), "share of the limit", "speed-up", "on the page"]
    times = [["job, workers, link", *head, "loss", "H", "at equal loss", "commit"]]
    for own in (row for row in rows if row["method"] == "launch"):
        alone, limit = (_find(rows, job=own["job"], method=method) for method in ("alone", "limit"))
        share, sooner = (f"{one['seconds'] / own['seconds']:.2f}" if one else "–" for one in (limit, alone))
        label = f"{JOBS[own['job']].partition(' ')[0]}, {own['fleet']}, {_link(own['link'])}"
        seconds = map(_cell, [own, *_peers(rows, own)])
        quality = [_cell(own, "loss", 2), _cell(own, "inner_steps"), _gain(rows, own), own.get("commit", "–")]
        times.append([label, *seconds, share, sooner, _cell(own, "estimated_speedup", 2), *quality])
    return f"{markdown(references)}\n\n{markdown(times)}"


def headline(rows: Sequence[Row]) -> str:
    """Return the speed-up of two equal workers at equal loss, beside plain DDP and DDP's best hook."""
    lines = [["speed-up of two machines at equal loss", "`anabranch launch`", "DDP", "DDP with its best hook"]]
    for own in (row for row in rows if (row["method"], row.get("fleet")) == ("launch", "two equal")):
        plain, *hooks = _peers(rows, own)
        best = max(hooks, key=lambda row: at_equal_loss(rows, row) or 0.0)
        cells = (_gain(rows, row) for row in (own, plain, best))
        lines.append([f"{JOBS[own['job']]}, {_link(own['link'])}", *cells])
    return markdown(lines)
