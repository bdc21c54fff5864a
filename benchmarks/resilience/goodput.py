"""Compares simulated goodput and bandwidth with the published tables: `make simulate`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from rich.console import Console

from anabranch.commands.simulate import TABLES, Shown
from anabranch.simulate.published import CHIPS
from benchmarks.common.plots import drawing, svg
from benchmarks.common.tables import rewrite

DOCS = Path(__file__).parents[2] / "docs"


def markdown(shown: Shown) -> str:
    lines = [
        f"{shown.title[0].upper()}{shown.title[1:]}:",
        "",
        f"| {' | '.join(shown.head)} |",
        f"| --- |{' --: |' * (len(shown.head) - 1)}",
        *(f"| {' | '.join(row)} |" for row in shown.rows),
    ]
    return "\n".join([*lines, *(f"\n{note[0].upper()}{note[1:]}." for note in shown.notes)])


def draw(cells: list[dict[str, Any]]) -> str:
    """Goodput over chips: lines are ours, dots are published."""
    drawn = drawing(6.4, 3.2)
    axes = drawn.subplots()
    for number, (learners, elastic) in enumerate(dict.fromkeys((c["learners"], c["elastic"]) for c in cells)):
        row = [c for c in cells if (c["learners"], c["elastic"]) == (learners, elastic)]
        name = f"{learners} learner{'s' * (learners > 1)}{'' if elastic else ', not elastic'}"
        [line] = axes.plot(CHIPS, [c["goodput"] for c in row], color=f"C{number}", label=name)
        axes.plot(CHIPS, [c["goodput_published"] for c in row], "o", color=line.get_color(), markersize=4)
    axes.set_xscale("log")
    axes.set_xticks(CHIPS, [f"{chips // 1000}k" for chips in CHIPS])
    axes.minorticks_off()
    axes.set_ylim(0, 100)
    axes.set_xlabel("chips, each with a failure a year")
    axes.set_ylabel("goodput in % (dots: published)")
    drawn.legend(loc="outside right center")
    return svg(drawn)


def main() -> None:
    results, parts = {}, []
    for name, (find, show) in TABLES.items():
        results[name] = find(0)
        shown = show(results[name])
        shown.print(Console())
        parts.append(markdown(shown))
    (DOCS / "results" / "simulated.json").write_text(json.dumps(results, indent=1) + "\n")
    (DOCS / "goodput.svg").write_text(draw(results["published"]["cells"]))
    rewrite(Path(__file__).with_name("README.md"), "\n\n".join(parts), "simulated")


if __name__ == "__main__":
    main()
