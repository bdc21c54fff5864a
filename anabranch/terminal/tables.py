"""Tables of members, ledgers and runs for a terminal."""

from __future__ import annotations

from typing import Any

from rich.table import Table
from rich.text import Text

from anabranch._util.values import duration_text
from anabranch.admin.operate import LEFT_OVER
from anabranch.orchestrator.core.status.findings import OVER
from anabranch.orchestrator.core.status.view import LEDGER, activity_of, needs_attention
from anabranch.terminal.wording import loss_text, quantity, share_text

NARROW = 100  # terminals narrower than this get fewer columns
_JOB_SETTINGS = ("task", "script", "model", "examples", "steps", "batch", "learning rate")


def members_table(members: list[dict[str, Any]], width: int) -> Table:
    """One row each; in a narrow terminal fewer columns instead of cut words."""
    wide = width >= NARROW
    columns: tuple[str, ...] = ("member", "state", "steps", "step", "loss", "trained", "merged", "recent", "behind")
    table = Table(box=None, pad_edge=False)
    if not wide:
        columns = ("member", "state", "loss", "trained", "recent")
    for name in columns:
        left = name in ("member", "state")
        table.add_column(name, justify="left" if left else "right", no_wrap=not left, overflow="fold")
    for member in members:
        evaluator = member["role"] == "evaluator"
        loss = loss_text(member["heldout_loss"] if evaluator else member["loss"])
        cells: dict[str, str | Text] = {
            "member": member["name"] + (f" ({member['label']})" if wide and member["label"] else ""),
            "state": Text(activity_of(member), style="yellow" if needs_attention(member) else "green"),
            "loss": loss + (" held out" if wide and evaluator else ""),
        }
        if not evaluator:
            cells["recent"] = share_text((member["lately"] or {}).get("merged"))
            cells["steps"] = str(member["steps"])
            cells["step"] = f"{member['step_s'] * 1000:.0f} ms"
            summed = member.get("summed", 0)  # The status that an earlier release has stored lacks it.
            cells["trained"] = quantity(member["processed"] + summed)
            cells["merged"] = quantity(member["applied"] + summed)
            cells["behind"] = str(member["behind"])
        table.add_row(*(cells.get(str(column.header), "") for column in table.columns))
    return table


def job_lines(jobs: list[dict[str, Any]]) -> list[str]:
    """Describe each job in a few lines, which stay copyable in a narrow terminal."""
    lines = []
    for job in jobs:
        metric = job["metric"]
        settings = job["settings"]
        figures = [
            ("interrupted" if job["interrupted"] else job["state"])
            + (f" after {duration_text(job['seconds'])}" if job["seconds"] is not None else ""),
            metric and f"{metric['name']} {metric['value']:.4g}",
            job["speedup"] and f"speed-up about {job['speedup']:.1f}×",
        ]
        what = ", ".join(f"{name} {settings[name]}" for name in _JOB_SETTINGS if name in settings)
        lines.append(f"job {job['number']}: {', '.join(filter(None, figures))}")
        more = {"trains": what, "ended": job["interruption"], "changed": job["change"], "export": job["export"]}
        lines += [f"  {name + ':':<9}{text}" for name, text in more.items() if text]
    return lines or ["no script has started a job here"]


def network_lines(members: list[dict[str, Any]]) -> list[str]:
    """Explain why each slow-link worker is in push mode."""
    return [f"{member['name']} {why}" for member in members if (why := member.get("network"))]


def serving_lines(members: list[dict[str, Any]]) -> list[str]:
    """Describe the sync state and late requests of workers that also serve inference."""
    lines = []
    for member in members:
        load = member.get("serving")
        if load is None:
            continue
        if load["requests"]:
            late = f", {load['late'] / load['requests']:.1%} of {load['requests']:,} requests late"
        else:
            late = ""
        meanwhile = load["requests_meanwhile"]
        if meanwhile:
            late += f", {load['late_meanwhile'] / meanwhile:.1%} while synchronizing"
        lines.append(f"{member['name']} {load['says']}{late}")
    return lines


def ledger_table(rows: list[dict[str, Any]], width: int) -> Table:
    """processed = applied + rejected + discarded + lost + pending, in tokens; as sentences in a narrow terminal."""
    table = Table(title="ledger (tokens, parameter-weighted)", title_justify="left", box=None, pad_edge=False)
    signs = dict.fromkeys(LEDGER[2:], "+ ") | {"applied": "= "}
    figures = [{name: f"{row.get(f'tokens_{name}', row.get(name, 0)):,.0f}" for name in LEDGER} for row in rows]
    table.add_column("worker", overflow="fold")
    if width < 68 + max((len(row["name"]) for row in rows), default=0):  # width of the full table
        table.add_column("")
        table.show_header = False
        for row, cells in zip(rows, figures, strict=True):
            table.add_row(row["name"], " ".join(f"{signs.get(name, '')}{cells[name]} {name}" for name in LEDGER))
        return table
    for name in LEDGER:
        table.add_column(signs.get(name, "") + name, justify="right", no_wrap=True)
    for row, cells in zip(rows, figures, strict=True):
        table.add_row(row["name"], *cells.values())
    return table


def runs_table(rows: list[dict[str, Any]]) -> Table:
    """Build the table of `anabranch runs`."""
    table = Table(box=None, pad_edge=False)
    for name in ("run", "state", "workers", "tokens", "parameters", "memory"):
        table.add_column(name, justify="left" if name in ("run", "state") else "right", overflow="fold")
    for row in rows:
        known = row["leader"] or row["phase"] in (*OVER, LEFT_OVER)
        phase = row["phase"] if known else "no synchronizer leads this run"
        if row["bytes"] is not None:
            held = f"{quantity(row['bytes'])}B"
        else:
            held = "–"
        figures = quantity(row["tokens"]), quantity(row["parameters"]), held
        table.add_row(row["run"], phase, str(row["live"]), *figures)
    return table
