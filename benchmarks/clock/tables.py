"""The tables of docs/speed.md and the README, from the rows of `runs.py`."""

from __future__ import annotations

from collections.abc import Sequence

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


def complete(rows: Sequence[Row]) -> str:
    """Return the references, which do not depend on the link, and then every launched job beside DDP."""
    references = [["", "one machine, s", "limit, s", "loss alone", *(f"loss, {name}" for name in DDP.values())]]
    for job, label in JOBS.items():
        alone, limit = (_find(rows, job=job, method=method) for method in ("alone", "limit"))
        losses = [_cell(_find(rows, job=job, method=method), "loss", 2) for method in ("alone", *DDP)]
        references.append([label, _cell(alone), _cell(limit), *losses])
    head = ["`launch`, s", *(f"{name}, s" for name in DDP.values()), "share of the limit", "speed-up", "on the page"]
    times = [["job, workers, link", *head, "loss"]]
    for own in (row for row in rows if row["method"] == "launch"):
        alone, limit = (_find(rows, job=own["job"], method=method) for method in ("alone", "limit"))
        share, sooner = (f"{one['seconds'] / own['seconds']:.2f}" if one else "–" for one in (limit, alone))
        label = f"{JOBS[own['job']].partition(' ')[0]}, {own['fleet']}, {_link(own['link'])}"
        seconds = map(_cell, [own, *_peers(rows, own)])
        times.append([label, *seconds, share, sooner, _cell(own, "estimated_speedup", 2), _cell(own, "loss", 2)])
    return f"{markdown(references)}\n\n{markdown(times)}"


def headline(rows: Sequence[Row]) -> str:
    """Return the seconds of two equal workers, beside one machine, plain DDP and DDP's fastest hook."""
    lines = [["seconds on two machines", "one machine", "`anabranch launch`", "DDP", "DDP with its fastest hook"]]
    for own in (row for row in rows if (row["method"], row.get("fleet")) == ("launch", "two equal")):
        plain, *hooks = _peers(rows, own)
        fastest = min(filter(None, hooks), key=lambda row: row["seconds"], default={})
        cells = map(_cell, (_find(rows, job=own["job"], method="alone"), own, plain, fastest))
        lines.append([f"{JOBS[own['job']]}, {_link(own['link'])}", *cells])
    return markdown(lines)
