"""The output of `anabranch status`, with and without `--watch`."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from rich.console import Console, Group
from rich.text import Text

from anabranch.orchestrator.core.status.view import needs_attention
from anabranch.terminal.console import plain_console, print_line
from anabranch.terminal.launch_summary import heading, machines_table, time_line
from anabranch.terminal.tables import ledger_table, members_table, network_lines, serving_lines
from anabranch.terminal.wording import loss_text, progress_line, quantity, sentence, share_done


def print_status(console: Console, shown: dict[str, Any]) -> None:
    for standing in _standing(shown).split("\n"):
        print_line(console, standing)
    if "members" not in shown:
        return
    data = shown.get("data")
    if data is not None:
        epochs = f" of {data['epochs']}" if data["epochs"] else ""
        console.print(
            f"data: epoch {data['epoch']}{epochs}, {data['handed_out']} of {data['ranges']} ranges handed out, "
            f"{data['leased']} leased, {data['waiting']} to be redone, {data['done']} done",
            highlight=False,
        )
    here = [member for member in shown["members"] if not member["gone"]]
    if here:
        console.print(members_table(here, console.width))
    for line in [*network_lines(shown["members"]), *serving_lines(shown["members"]), *gone_lines(shown)]:
        print_line(console, line)
    console.print(ledger_table(shown["ledger"], console.width))
    for event in shown.get("events", []):
        console.print(f"  {event['kind']:<10} {event['reason']}", highlight=False)


def print_launch(console: Console, shown: dict[str, Any]) -> None:
    """Show a `launch --on` as its own terminal does."""
    for line in _launch_standing(shown).split("\n"):
        print_line(console, line)
    fleet = shown.get("host", {}).get("fleet")
    workers = [member for member in shown.get("members", ()) if not member["gone"]]
    if fleet:
        console.print(machines_table(fleet, console.width, len(fleet)))
    elif workers:  # No launcher is attached.
        console.print(members_table(workers, console.width))
    print_line(console, Text("--details shows the workers, the rounds and the ledger", style="dim"))


def launch_screen(shown: dict[str, Any], width: int, height: int) -> Group:
    """Render one screen of `--watch` for a launch whose launcher is running."""
    standing = _launch_standing(shown)
    room = height - len(standing.wrap(plain_console(width=width), width)) - 1
    return Group(standing, machines_table(shown["host"]["fleet"], width, max(1, room)))


def _launch_standing(shown: dict[str, Any]) -> Text:
    title = heading(shown["host"]["launch"]) if "host" in shown else "the launch"
    lines = [_phase_and_findings(Text(title, style="bold"), shown)]
    if shown.get("job"):
        lines += [Text(progress_line(shown)), Text(time_line(shown))]
    return Text("\n").join(filter(None, lines))


def _phase_and_findings(title: Text, shown: dict[str, Any]) -> Text:
    first, *others = [sentence(finding) for finding in shown["findings"]] or [""]
    if not first.startswith(shown["phase"]):  # the finding does not stop the run
        others = [line for line in (first, *others) if line]
        first = shown["phase"]
    text = Text.assemble(title, f": {first}")
    for line in others:
        text.append("\n! ", style="yellow")
        text.append(line)
    return text


def _standing(shown: dict[str, Any]) -> Text:
    """Format the phase, findings, throughput and open rounds."""
    text = _phase_and_findings(Text.assemble("run ", (shown["run"], "bold")), shown)
    if "members" not in shown:
        return text
    heldout = shown["heldout"][-1][1] if shown["heldout"] else None
    pace = shown.get("pace") or {}
    rounds = ", ".join(f"{count} {name}" for name, count in shown["rounds"].items())
    text.append(
        f"\ntokens merged {quantity(shown['tokens'])} ({quantity(pace.get('merged_per_s'))}/s), "
        f"held-out loss {loss_text(heldout)}, rounds: {rounds}"
    )
    steps = pace.get("sync_interval_steps")
    if steps is not None:
        settings = shown["settings"]
        chosen = ", automatic" if settings["adaptive"] else ""
        text.append(f"\nsync interval {steps:,.0f} steps (H = {settings['inner_steps']:,}{chosen})")
    done = share_done(shown)
    if done is not None:
        text.append(f"\n{_progress_line(done, shown.get('job') or {}, pace.get('left_s'))}")
    for item in shown["open"]:
        text.append(f"\n  round {item['round']} of fragment {item['fragment']}: {item['waits_for'] or item['phase']}")
    return text


def _progress_line(done: float, job: dict[str, Any], left_s: float | None) -> str:
    parts = [f"progress {done:.0%}"]
    if job.get("steps"):
        parts.append(f"step {job['step']:,} of {job['steps']:,}")
    if left_s and done < 1:
        parts.append(f"{timedelta(seconds=round(left_s))} remaining")
    if job.get("speedup"):
        parts.append(f"about {job['speedup']:.1f}× as fast as the fastest worker alone")
    if job.get("discount", 1) < 1:
        parts.append(f"with {1 / job['discount']:.1f}× the passes, because the parts add up to more than the batch")
    return ", ".join(parts)


def gone_lines(shown: dict[str, Any], most: int = 5) -> list[str]:
    """List departed members that have not rejoined, with reasons, newest first."""
    here = {member["name"] for member in shown["members"] if not member["gone"]}
    gone = {item["name"]: item["gone"] for item in [*shown["departed"], *shown["members"]] if item["gone"]}
    lines = [f"gone: {reason}" for name, reason in reversed(gone.items()) if name not in here]
    return [*lines[:most], *([f"gone: {len(lines) - most} more"] if len(lines) > most else [])]


def status_screen(shown: dict[str, Any], width: int, height: int) -> Group:
    """Render one screen of `--watch`, listing members that need attention first."""
    standing = _standing(shown)
    parts: list[Any] = [standing]
    if "members" in shown:
        gone = gone_lines(shown)
        taken = len(standing.wrap(plain_console(width=width), width)) + len(gone) + 3
        members = sorted(
            (m for m in shown["members"] if not m["gone"]), key=lambda m: (not needs_attention(m), m["name"])
        )
        room = max(1, height - taken)
        parts.append(members_table(members[:room], width))
        if len(members) > room:
            parts.append(Text(f"and {len(members) - room} more: anabranch workers", style="dim"))
        parts += [Text(line) for line in gone]
    return Group(*parts)
