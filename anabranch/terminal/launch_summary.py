"""The lines and the table that the launcher's terminal and `anabranch status` share."""

from __future__ import annotations

from typing import Any

from rich.table import Table
from rich.text import Text

from anabranch._util.values import duration_text

BRIEF_S = 5.0  # A shorter stay in a state is not mentioned.


def time_line(shown: dict[str, Any]) -> str:
    """Give the job's speed-up and say where its time goes, or return "" if neither is known."""
    job = shown.get("job") or {}
    parts = []
    if job.get("speedup"):
        parts.append(f"{'measured' if job.get('is_measured') else 'estimated'} speed-up {job['speedup']:.1f}×")
    if job.get("time_shares"):
        parts.append("time: " + ", ".join(f"{one['words']} {one['share']:.0%}" for one in job["time_shares"]))
    return "; ".join(parts)


def machine_text(machine: dict[str, Any]) -> str:
    """`machine` is the result of `MachineState.shown`."""
    parts = [machine["words"]]
    if machine["state"] not in ("training", "finished", "unused", "failed") and machine["seconds"] >= BRIEF_S:
        parts.append(f"for {duration_text(round(machine['seconds']))}")
    if machine["share"] is not None:
        parts.append(f"{machine['share']:.0%} of the examples")
    return ", ".join(parts)


def machines_table(machines: list[dict[str, Any]], width: int, max_rows: int) -> Table:
    """Give each machine one line. If there are too many, those that train are left out first."""
    table = Table.grid(padding=(0, 2))
    table.add_column(no_wrap=True, style="bold")
    table.add_column()
    if len(machines) > max_rows:
        machines = sorted(machines, key=lambda machine: machine["state"] == "training")
    room = max(20, width - 2 - max((len(machine["name"]) for machine in machines), default=0))
    for machine in machines[:max_rows]:
        text = Text(machine_text(machine))
        text.truncate(room, overflow="ellipsis")
        table.add_row(Text(machine["name"]), text)
    if len(machines) > max_rows:
        table.add_row("", f"and {len(machines) - max_rows} more")
    return table


def heading(launch: dict[str, Any]) -> str:
    """`launch` has the fields of a `LaunchHeading`."""
    return f"{launch['project'] or 'the launch'}, with its host on {launch['host_on'] or 'the launching machine'}"
