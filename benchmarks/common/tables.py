"""Helpers for the tables in docs/: means with 95 % intervals (Student's t), and blocks that a benchmark rewrites."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from pathlib import Path

#: 97.5 % quantiles of Student's t, by degrees of freedom from 1 on.
T = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201)


def interval(values: Sequence[float]) -> float:
    """Half the width of the 95 % interval of their mean; infinite for one value."""
    count = len(values)
    if count < 2:
        return math.inf
    return T[min(count - 2, len(T) - 1)] * statistics.stdev(values) / math.sqrt(count)


def spread(values: Sequence[float], digits: int = 4) -> str:
    """Mean and interval."""
    if not values:
        return "–"
    mean = f"{statistics.fmean(values):.{digits}f}"
    return mean if len(values) == 1 else f"{mean} ± {interval(values):.{digits}f}"


def markdown(lines: Sequence[Sequence[str]]) -> str:
    """Format a table whose first line is its head, and whose first column labels the rows."""
    head, *body = lines
    return "\n".join(f"| {' | '.join(line)} |" for line in (head, ["---", *["--:"] * (len(head) - 1)], *body))


def rewrite(path: Path, text: str, name: str) -> None:
    """Put `text` between a file's markers of this name; at its end if it has none."""
    old = path.read_text()
    begin, end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
    block = f"{begin}\n{text}\n{end}"
    if begin in old and end in old:
        before, _, rest = old.partition(begin)
        path.write_text(before + block + rest.partition(end)[2])
    else:
        path.write_text(old.rstrip() + "\n\n" + block + "\n")
