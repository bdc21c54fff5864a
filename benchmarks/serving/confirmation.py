"""Tests whether workload-aware timing makes fewer requests late than random timing: `make serving-confirm`.

The plan was committed before the first block was played:

- **Size.** In the nine `code` blocks of `policies.py`, random timing made 13.3 more requests late per block, with a
  standard deviation of 31.2. A paired test needs 45 blocks to find that difference with a power of 80 %.
- **Blocks.** The `code` trace is cut into slices of 40 s, and the 45 with the most requests are played in order.
- **Equal rates.** Random timing schedules as many synchronizations as `workload-aware` made in the same block. One
  that it misses, because the previous one still runs, is added to the next block.
- **Result.** The measure is the number of late requests per block. The test is a two-sided, paired sign-flip test at
  the 5 % level. No block is left out or repeated, and nothing is tested before the last block.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from anabranch.simulate.inference_server import InferenceRequest
from benchmarks.common import machine
from benchmarks.common.tables import rewrite
from benchmarks.serving.blocks import BLOCK_2_S, cut, play_at_random, play_workload_aware
from benchmarks.serving.colocated import Beside, Seen
from benchmarks.serving.policies import ALONE, DOCS, NOTES, block_of, load, objective_of, sign_flip_p

RESULTS = DOCS / "results" / "serving_confirmation.json"
PAGE = NOTES
TRACE = "code"
BLOCKS = 45
POLICIES = ("random", "workload-aware")
DRAWS = 100_000

Block = dict[str, Any]


def busiest_starts(trace: Sequence[InferenceRequest], count: int) -> list[float]:
    """Return the start times of the `count` slices with the most requests, in the order of the trace."""
    requests = Counter(int(each.at // BLOCK_2_S) for each in trace)
    return sorted(number * BLOCK_2_S for number, _ in requests.most_common(count))


def measure(beside: Beside, trace: Sequence[InferenceRequest], recorded: Sequence[Block]) -> Iterator[Block]:
    """Play the planned blocks that follow the recorded ones."""
    starts = busiest_starts(trace, BLOCKS)[len(recorded) :]
    owed = total(recorded, "workload-aware", "synchronizations") - total(recorded, "random", "synchronizations")
    with beside.served():
        if recorded:
            beside.objective_s = recorded[0]["objective_s"]
        else:
            untrained = [beside.play(block_of(trace, BLOCK_2_S, block), BLOCK_2_S) for block in range(ALONE)]
            beside.objective_s = objective_of(untrained)
        with beside.trained():
            for begins_s in starts:
                requests = cut(trace, begins_s, BLOCK_2_S)
                aware = play_workload_aware(beside, requests, BLOCK_2_S)
                owed += aware.synchronizations
                control = play_at_random(beside, requests, BLOCK_2_S, round(owed), random.Random(begins_s))
                owed -= control.synchronizations
                yield {
                    "begins_s": begins_s,
                    "requests": len(requests),
                    "objective_s": beside.objective_s,
                    "workload-aware": _outcome(aware, beside.objective_s),
                    "random": _outcome(control, beside.objective_s),
                }


def _outcome(seen: Seen, objective_s: float) -> dict[str, float]:
    return {
        "late": sum(taken > objective_s for taken in seen.first_s),
        "p95_ms": round(1000 * float(np.percentile(seen.first_s, 95)), 1),
        "synchronizations": seen.synchronizations,
        "tokens": seen.tokens,
        "seconds": round(seen.seconds, 1),
    }


def total(blocks: Sequence[Block], policy: str, key: str) -> float:
    return float(sum(block[policy][key] for block in blocks))


class Difference(NamedTuple):
    """The late share under `workload-aware` minus that under random timing, in percentage points."""

    points: float
    low: float  # The interval holds 95 % of the resampled sets of blocks.
    high: float
    p: float


def difference(blocks: Sequence[Block]) -> Difference:
    more = np.asarray([block["workload-aware"]["late"] - block["random"]["late"] for block in blocks], dtype=float)
    requests = np.asarray([block["requests"] for block in blocks])
    rng = np.random.default_rng(0)
    drawn = rng.integers(len(blocks), size=(DRAWS, len(blocks)))
    low, high = np.percentile(100 * more[drawn].sum(axis=1) / requests[drawn].sum(axis=1), [2.5, 97.5])
    return Difference(100 * more.sum() / requests.sum(), float(low), float(high), sign_flip_p(more, rng, DRAWS))


def table(blocks: Sequence[Block]) -> str:
    requests, found = sum(block["requests"] for block in blocks), difference(blocks)
    lines = ["| timing | synchronizations | late requests | late, % | tokens trained |", "| --- |" + " --: |" * 4]
    for policy in POLICIES:
        synchronizations, late, tokens = (
            total(blocks, policy, key) for key in ("synchronizations", "late", "tokens")
        )
        lines.append(
            f"| {policy} | {synchronizations:g} | {late:,.0f} | {100 * late / requests:.1f} | {tokens:,.0f} |"
        )
    processors = ", ".join(sorted({block["processor"] for block in blocks}))
    caption = (
        f"The difference is {found.points:+.1f} points (95 % interval: {found.low:+.1f} to {found.high:+.1f}; "
        f"p = {found.p:.4f}), over {len(blocks)} blocks with {requests:,} requests. A request is late if its first "
        f"token takes more than {1000 * blocks[0]['objective_s']:.0f} ms. Hardware: {processors}."
    )
    return "\n".join([*lines, "", caption])


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=RESULTS, help="an unfinished file is continued")
    out = parser.parse_args(arguments).out
    blocks: list[Block] = json.loads(out.read_text("utf-8")) if out.exists() else []
    if len(blocks) < BLOCKS:
        labels = {"processor": machine.processor(), "commit": machine.commit()}
        for block in measure(Beside(TRACE), load(TRACE), list(blocks)):
            blocks.append(block | labels)
            out.write_text("[\n" + ",\n".join(map(json.dumps, blocks)) + "\n]\n", "utf-8")
            sys.stderr.write(f"recorded block {len(blocks)} of {BLOCKS}\n")
    else:
        sys.stderr.write(f"{out} is complete. Delete it, or pass --out, to measure again.\n")
    if out == RESULTS:
        rewrite(PAGE, table(blocks), "confirmation")
    sys.stdout.write(table(blocks) + "\n")


if __name__ == "__main__":
    main()
