"""The live panel and final summary of `anabranch demo`."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.padding import Padding
from rich.panel import Panel
from rich.progress_bar import ProgressBar
from rich.text import Text

from anabranch.commands.demo.adapter import question
from anabranch.terminal.tables import members_table
from anabranch.terminal.wording import loss_text, quantity

_MAX_SHOWN = 200  # characters of an answer
LINE_EVERY_S = 10.0  # without a terminal: one line of progress
NEXT_STEP = """
Next, put `anabranch launch` before your own script, in its folder and environment:
  to see whether it pays:  anabranch launch --estimate -- python train.py
  on this machine's GPUs:  anabranch launch --per-gpu -- python train.py
  on machines with SSH:    anabranch launch --on gpu1,gpu2 -- python train.py"""


@dataclass
class DemoState:
    """What the display shows of the demo at one moment."""

    phase: str = "starting"
    page: str = ""
    elapsed_s: float = 0.0
    total_s: float = 0.0
    status: dict[str, Any] = field(default_factory=dict)
    ended: dict[str, int] = field(default_factory=dict)  # exit statuses of children that ended early


class DemoDisplay:
    """Shows the demo's progress as a live panel on a terminal, and as periodic lines elsewhere."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None
        self._line_at = 0.0
        self._phase: tuple[str, int] | None = None

    def __enter__(self) -> Callable[[DemoState], None]:
        if self._live is not None:
            self._live.start()
        return self.show

    def __exit__(self, *_: object) -> None:
        if self._live is not None:
            self._live.stop()

    def show(self, state: DemoState) -> None:
        """Update the live panel. Without one, print a line for each new phase and at intervals."""
        if self._live is not None:
            self._live.update(self._panel(state), refresh=True)
            return
        now = time.monotonic()
        phase = (state.phase, len(state.ended))
        if phase != self._phase or now - self._line_at >= LINE_EVERY_S:
            if not self._phase:
                self._console.print(f"status page: {state.page}", soft_wrap=True)
            self._phase = phase
            self._line_at = now
            self._console.print(self._line(state), soft_wrap=True, highlight=False)

    def _line(self, state: DemoState) -> str:
        shown = state.status
        rounds = sum(shown.get("rounds", {}).values())
        heldout = shown.get("heldout") or [[0, None]]
        ended = "".join(f"  {name} has ended (status {status})" for name, status in state.ended.items())
        return (
            f"{state.elapsed_s:5.0f} s  {state.phase}  held-out loss {loss_text(heldout[-1][1])}  "
            f"tokens {quantity(shown.get('tokens', 0))}  rounds {rounds}  "
            f"live {shown.get('live', 0)}  participating {shown.get('participating', 0)}{ended}"
        )

    def _panel(self, state: DemoState) -> Panel:
        shown = state.status
        parts: list[Any] = [
            Padding(ProgressBar(total=max(1.0, state.total_s), completed=state.elapsed_s)),  # which ends its line
            Text(self._line(state)),
            Text(f"status page: {state.page}", overflow="fold"),
        ]
        if shown.get("members"):
            parts.append(members_table(shown["members"], self._console.width - 4))
        return Panel(Group(*parts), title="anabranch demo", title_align="left")


def print_summary(console: Console, summary: dict[str, Any], directory: str) -> None:
    rounds = summary["rounds"]
    goodput = summary["goodput"]
    page = summary["page"]
    answers = summary.get("answers")
    how = ", ".join(f"{count} {name}" for name, count in rounds.items())
    console.print(
        Text.assemble(
            f"held-out loss of the global model: {loss_text(summary['heldout_loss_start'])} → ",
            (loss_text(summary["heldout_loss_end"]), "bold"),
            f" nats/{'token' if answers else 'byte'} in {summary['seconds']:.0f} s of training",
        )
    )
    if answers:
        for title, words in (("asked", "question"), ("before", "before"), ("after", "after")):
            line = " ".join(answers[words].split())
            if not (len(line) <= _MAX_SHOWN):
                line = f"{line[:_MAX_SHOWN]} …"
            console.print(f"{title + ':':<8}{line}", highlight=False)
    merged = [f"{row['name']} {quantity(row['tokens_applied'])}" for row in summary["workers"]]
    console.print(f"tokens merged: {', '.join(merged) or '–'}")
    console.print(f"rounds: {how}")
    console.print(f"goodput: {goodput:.1%} of workers' time went into merged steps" if goodput else "goodput: –")
    console.print(f"payload sent by workers: {quantity(summary['bytes_sent'])}B")
    console.print(f"status page: answered {page['answers']} times, failed {page['failures']}")
    console.print(f"checkpoint: {summary['checkpoint']}", soft_wrap=True)
    for name, status in summary["ended"].items():
        ended = f"{name} ended with status {status} before the demo did"
        console.print(Text.assemble((ended, "bold red"), f"; its log: {directory}/logs"))
    ask = f" --prompt '{question('str.split')}'" if answers else ""
    sample = f"anabranch sample {shlex.quote(directory)}{ask}"
    console.print(f"\nsample from the model:  {sample}", soft_wrap=True, highlight=False)
    console.print(NEXT_STEP, soft_wrap=True, highlight=False)
