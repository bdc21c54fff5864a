"""Compares serving policies at equal synchronization rates: `make serving-bench`.

Tier 1 simulates an hour of each Azure trace, and tier 2 uses real processes. Policies are compared on the same
blocks. Rows from today's merge and scheduling code are kept, so the benchmark can be resumed.
"""

from __future__ import annotations

import argparse
import csv
import json
import random
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from anabranch.orchestrator.core.members.deferral import observe
from anabranch.orchestrator.core.state import Serving
from anabranch.serving.pressure import Pressure
from anabranch.simulate.calibrate import best_times
from anabranch.simulate.fleet import Serves, SimulatedMachine, play
from anabranch.simulate.inference_server import InferenceRequest, Server, Speed
from anabranch.spec import ServingSpec, parse_spec
from benchmarks.common import machine
from benchmarks.common.plots import drawing, svg
from benchmarks.common.provenance import code_digest
from benchmarks.common.tables import interval, rewrite, spread
from benchmarks.serving.blocks import BLOCK_2_S, cut, play_at_random, play_without_synchronizing, play_workload_aware
from benchmarks.serving.colocated import WIDTH, Beside, Seen

TRACES = Path(__file__).parent / "traces"
DOCS = Path(__file__).parents[2] / "docs"
RESULTS = DOCS / "results" / "serving.json"
NOTES = Path(__file__).with_name("README.md")
SAID = ("tier", "trace", "policy", "block", "violations_pct", "sync_violations_pct", "syncs_per_min")
FIGURES = (
    "violations_pct",
    "sync_violations_pct",
    "p50_ms",
    "p95_ms",
    "p99_ms",
    "tokens",
    "syncs_per_min",
    "bytes_per_min",
)
POLICIES = ("no training", "no sync", "always", "fixed", "gate", "random", "workload-aware", "schedule")
MAIN = ("no sync", "random", "workload-aware")  # what tier 2 compares

SPEEDS = {"code": Speed(0.010, 0.0015, chunk=1024), "conv": Speed(0.015, 0.0003)}
LATE = 95  # per cent of the requests are in time where nobody trains
HOUR_S, BLOCK_S, LAST_S = 3300.0, 300.0, 1000.0
EVERY, MOVE_S, FRAGMENTS = 75.0, 1.0, 4  # the published pace: one synchronization of 8 s in 75
TRAINING, MOVING = 0.9, 0.5  # share of the machine that is left for requests
LINE = 125e6  # bytes/s

KIND = {1: "simulated", 2: "real processes"}
FELT_S = 1.0  # after a synchronization there may still be more waiting than without
BLOCKS_2 = 9  # over a trace's hour; later ones follow these directly
APART_S = 280.0  # between their beginnings
ALONE = 3  # blocks without training, at every start: machines differ, and one burst decides a block's percentiles
FIRST_2_S = 300.0  # where the first block begins: the trace has begun by then

Row = dict[str, Any]


def read_trace(path: Path) -> list[InferenceRequest]:
    """Requests in the format of the Azure LLM inference traces; the first comes at 0."""
    with path.open(encoding="utf-8", newline="") as file:
        rows = [
            (datetime.fromisoformat(row["TIMESTAMP"][:26]), int(row["ContextTokens"]), int(row["GeneratedTokens"]))
            for row in csv.DictReader(file)
        ]
    return [InferenceRequest((at - rows[0][0]).total_seconds(), prompt, output) for at, prompt, output in rows]


def load(trace: str) -> list[InferenceRequest]:
    return read_trace(TRACES / f"azure_llm_{trace}_2023.csv")


def row(
    tier: int,
    trace: str,
    policy: str,
    block: int,
    first_s: Sequence[float],
    calm: Sequence[float],
    objective_s: float,
    *,
    tokens: int,
    syncs: float,
    moved: float,
    seconds: float,
    felt: Sequence[bool] | None = None,
) -> Row:
    """`calm`: what the same requests take where the worker trains and never synchronizes. `felt`: which of them can
    have noticed a synchronization; by as much as the others changed, the machine itself did."""
    late, without = (np.asarray(taken) > objective_s for taken in (first_s, calm))
    because = late.astype(float) - without
    if felt is not None and not all(felt):
        met = np.asarray(felt)
        because = met * (because - because[~met].mean())
    p50, p95, p99 = (1000 * float(value) for value in np.percentile(first_s, [50, 95, 99]))
    return {
        "tier": tier,
        "trace": trace,
        "policy": policy,
        "block": block,
        "requests": len(first_s),
        "violations_pct": round(100 * float(late.mean()), 3),
        "sync_violations_pct": round(100 * float(because.mean()), 3),
        "p50_ms": round(p50, 1),
        "p95_ms": round(p95, 1),
        "p99_ms": round(p99, 1),
        "tokens": tokens,
        "syncs_per_min": round(60 * syncs / seconds, 3),
        "bytes_per_min": round(60 * moved / seconds),
        "objective_ms": round(1000 * objective_s, 1),
    }


# --- tier 1 -----------------------------------------------------------------------------------------------


def _alone(requests: Sequence[InferenceRequest], speed: Speed, share: float) -> Server:
    server = Server(speed, requests, share=share)
    server.advance(HOUR_S + LAST_S)
    return server


def known_load(requests: Sequence[InferenceRequest], speed: Speed) -> list[float]:
    """When a synchronization would meet the fewest requests, if all were known."""
    server, running = Server(speed, requests, share=TRAINING), []
    for second in range(int(HOUR_S)):
        server.advance(float(second))
        said = server.reading()
        running.append(said.running + said.waiting)
    so_far = np.concatenate([[0.0], np.cumsum(running)])
    lasts = int(2 * FRAGMENTS * MOVE_S)

    def cost(start: float) -> float:
        return float(so_far[min(int(start) + lasts, len(so_far) - 1)] - so_far[int(start)])

    return best_times(cost, int(HOUR_S / EVERY), HOUR_S)


class Played(NamedTuple):
    first_token_s: list[tuple[float, float]]  # arrival, and how long it took
    merges: list[float]  # instants
    tokens: int  # merged


def forecast(trace: str) -> dict[str, Any]:
    """Mean error of the pressure that is expected for the time of a synchronization, beside two naive forecasts."""
    server, pressure = Server(SPEEDS[trace], load(trace), share=TRAINING), Pressure(SPEEDS[trace].slots)
    serving, settings, lasts = Serving(), ServingSpec(), int(2 * FRAGMENTS * MOVE_S)
    now, expected = [], []
    for second in range(1, int(HOUR_S)):
        server.advance(float(second))
        found = pressure.take(server.reading(), float(second)).pressure
        observe(serving, found, settings, EVERY, 1.0)
        now.append(found or 0.0)
        expected.append(serving.expected)
    came = np.convolve(now, np.ones(lasts) / lasts, "valid")[1:]
    ways = {"average": expected[: len(came)], "persistence": now[: len(came)], "overall_mean": fmean(now)}
    errors = {way: round(float(np.abs(np.asarray(said) - came).mean()), 4) for way, said in ways.items()}
    return {"trace": trace, "seconds": lasts, **errors}


def forecasts(found: Sequence[dict[str, Any]]) -> str:
    lines = [
        f"Mean error of the pressure expected for the next {found[0]['seconds']} s (0 to 1), simulated:",
        "",
        "| trace | moving average | last value | overall mean |",
        "| --- | --: | --: | --: |",
    ]
    lines += [
        f"| {f['trace']} | {f['average']:.3f} | {f['persistence']:.3f} | {f['overall_mean']:.3f} |" for f in found
    ]
    return "\n".join(lines)


def simulated(trace: str, policy: str, seed: int, schedule: Sequence[float], objective_s: float) -> Played:
    """The hour, with a worker that synchronizes by this policy."""
    serving = {"policy": policy, "every_s": EVERY, "schedule": schedule if policy == "schedule" else []}
    spec = parse_spec({"seed": seed, "rounds": {"fragments": FRAGMENTS}, "serving": serving})
    serves = Serves(load(trace), SPEEDS[trace], objective_s, TRAINING, MOVING)
    joins_at = 0.0 if policy == "schedule" else random.Random(seed).uniform(0.0, EVERY)
    box = SimulatedMachine("box", 1.0, 0.05, up_s=MOVE_S, down_s=MOVE_S, joins_at=joins_at, serves=serves)
    merges: list[float] = []
    world = play(spec, [box], HOUR_S, seed, on_merged=lambda world: merges.append(world.now))
    server = world.workers[0].server
    assert server is not None
    server.advance(HOUR_S + LAST_S)
    return Played(server.first_token_s, merges, world.state.tokens)


def _blocks(firsts: Sequence[tuple[float, float]]) -> dict[int, list[float]]:
    """Time to the first token by when a request came."""
    found: dict[int, list[float]] = {}
    for at, took_s in sorted(firsts):
        if at < HOUR_S:
            found.setdefault(int(at / BLOCK_S), []).append(took_s)
    return found


def tier_1(trace: str, seeds: Sequence[int], policies: Sequence[str], done: Callable[..., bool]) -> Iterator[Row]:
    requests, speed = load(trace), SPEEDS[trace]
    alone = _alone(requests, speed, 1.0)
    objective_s = float(np.percentile([took_s for _, took_s in alone.first_token_s], LATE))
    calm = _alone(requests, speed, TRAINING).first_token_s
    schedule = known_load(requests, speed) if "schedule" in policies else []
    without = _blocks(calm)

    def rows_of(policy: str, played: Played) -> Iterator[Row]:
        for block, taken in _blocks(played.first_token_s).items():
            syncs = sum(int(at / BLOCK_S) == block for at in played.merges) / FRAGMENTS
            yield row(
                1,
                trace,
                policy,
                block,
                taken,
                without[block],
                objective_s,
                tokens=round(played.tokens * BLOCK_S / HOUR_S),
                syncs=syncs,
                seconds=BLOCK_S,
                moved=syncs * 2 * FRAGMENTS * MOVE_S * LINE,
            )

    for policy in policies:
        if done(tier=1, trace=trace, policy=policy):
            continue
        if policy.startswith("no "):
            hours = [Played(alone.first_token_s if policy == "no training" else calm, [], 0)]
        else:
            hours = [simulated(trace, policy, seed, schedule, objective_s) for seed in seeds]
        yield from map(mean_over_seeds, zip(*(rows_of(policy, played) for played in hours), strict=True))


def mean_over_seeds(rows: Sequence[Row]) -> Row:
    """Return one row for those of one policy and block."""
    return rows[0] | {key: round(fmean(each[key] for each in rows), 4) for key in FIGURES}


# --- tier 2 -----------------------------------------------------------------------------------------------


def block_of(hour: Sequence[InferenceRequest], block_s: float, block: int) -> list[InferenceRequest]:
    later, place = divmod(block, BLOCKS_2)
    begins = FIRST_2_S + place * APART_S + later * block_s
    # The bursty trace has minutes without a request.
    return cut(hour, next(r.at for r in hour if r.at >= begins), block_s)


def objective_of(without_training: Iterable[Seen]) -> float:
    """Return the time to the first token, in seconds, beyond which a request is late."""
    return float(np.median([np.percentile(seen.first_s, LATE) for seen in without_training]))


def tier_2(
    trace: str, blocks: Sequence[int], block_s: float, alone: int = ALONE, width: int = WIDTH
) -> Iterator[list[Row]]:
    """Yield the rows of each block. `alone` blocks are played without training first, and set the latency objective.
    `width` is that of the worker's model."""
    if not blocks:
        return
    beside, requests_of = Beside(trace, width), partial(block_of, load(trace), block_s)
    with beside.served():
        calm = {block: beside.play(requests_of(block), block_s) for block in range(alone)}
        objective_s = beside.objective_s = objective_of(calm.values())
        with beside.trained():
            for block in blocks:
                played = _play_all(beside, requests_of(block), block_s, random.Random(block))
                played |= {"no training": calm[block]} if block in calm else {}
                yield [
                    _row_of(trace, policy, block, seen, played["no sync"], objective_s, requests_of(block))
                    for policy, seen in played.items()
                ]


def _play_all(
    beside: Beside, requests: Sequence[InferenceRequest], block_s: float, rng: random.Random
) -> dict[str, Seen]:
    """Play one block with each policy. `random` follows `workload-aware`, and synchronizes as often as that did."""
    order, played = ["workload-aware", "random"], dict[str, Seen]()
    order.insert(rng.randrange(3), "no sync")
    for policy in order:
        if policy == "workload-aware":
            played[policy] = play_workload_aware(beside, requests, block_s)
        elif policy == "random":
            count = round(played["workload-aware"].synchronizations)
            played[policy] = play_at_random(beside, requests, block_s, count, rng)
        else:
            played[policy] = play_without_synchronizing(beside, requests, block_s)
    return played


def _row_of(
    trace: str,
    policy: str,
    block: int,
    seen: Seen,
    calm: Seen,
    objective_s: float,
    requests: Sequence[InferenceRequest],
) -> Row:
    felt = [any(begun <= r.at <= over + FELT_S for begun, over in seen.windows) for r in requests]
    return row(
        2,
        trace,
        policy,
        block,
        seen.first_s,
        calm.first_s,
        objective_s,
        felt=felt,
        tokens=seen.tokens,
        syncs=seen.synchronizations,
        moved=seen.bytes_moved,
        seconds=seen.seconds,
    )


# --- what they say ----------------------------------------------------------------------------------------


def by_block(rows: Sequence[Row], policy: str, key: str = "sync_violations_pct") -> dict[int, float]:
    return {r["block"]: r[key] for r in rows if r["policy"] == policy}


class Compared(NamedTuple):
    """Requests that a synchronization makes late, under two policies on the same blocks."""

    blocks: int
    fewer_pct: float  # than under the other
    low: float  # 95 % of resampled blocks
    high: float
    p: float  # paired sign-flip test, two-sided


def _per_block(rows: Sequence[Row], policy: str) -> dict[int, tuple[float, float]]:
    """Return the requests that are late because of synchronizations, and how many of these there were."""
    return {
        each["block"]: (each["sync_violations_pct"] / 100 * each["requests"], each["syncs_per_min"])
        for each in rows
        if each["policy"] == policy
    }


def compare(rows: Sequence[Row], policy: str, other: str, draws: int = 20_000) -> Compared | None:
    """Per synchronization: in a short block one policy may come to synchronize once more than another, and would lose
    by that alone."""
    ours, theirs = _per_block(rows, policy), _per_block(rows, other)
    blocks = sorted(ours.keys() & theirs.keys())
    pairs = np.asarray([(*ours[block], *theirs[block]) for block in blocks])
    if len(pairs) < 3 or min(pairs[:, 1].sum(), pairs[:, 2].sum(), pairs[:, 3].sum()) <= 0:
        return None

    def fewer(sums: NDArray[np.float64]) -> NDArray[np.float64]:
        late, syncs, late_there, syncs_there = np.moveaxis(sums, -1, 0)
        each, there = late / np.maximum(syncs, 1e-9), late_there / np.maximum(syncs_there, 1e-9)
        share: NDArray[np.float64] = 100 * (1 - each / np.where(there > 0, there, np.nan))
        return share

    rng, sums = np.random.default_rng(0), pairs.sum(axis=0)
    low, high = np.nanpercentile(
        fewer(pairs[rng.integers(len(pairs), size=(draws, len(pairs)))].sum(axis=1)), [2.5, 97.5]
    )
    apart = pairs[:, 0] - pairs[:, 2] * sums[1] / sums[3]
    return Compared(len(pairs), float(fewer(sums)), float(low), float(high), sign_flip_p(apart, rng, draws))


def sign_flip_p(differences: NDArray[np.float64], rng: np.random.Generator, draws: int) -> float:
    """Return the two-sided p-value for the hypothesis that each paired difference could have had either sign."""
    flipped = np.abs((rng.choice([-1, 1], size=(draws, len(differences))) * differences).sum(axis=1))
    return float(np.mean(flipped >= abs(differences.sum()) - 1e-9))


def groups(rows: Sequence[Row]) -> dict[tuple[int, str], list[Row]]:
    found: dict[tuple[int, str], list[Row]] = {}
    for each in rows:
        found.setdefault((each["tier"], each["trace"]), []).append(each)
    return dict(sorted(found.items()))


def table(rows: Sequence[Row]) -> str:
    parts = []
    for (tier, trace), group in groups(rows).items():
        objective = sorted({r["objective_ms"] for r in group})
        lines = [
            f"**{KIND[tier].capitalize()}, trace `{trace}`.** Late: a first token after "
            + (
                f"{objective[0]:.0f} ms." if len(objective) == 1 else f"{objective[0]:.0f} to {objective[-1]:.0f} ms."
            ),
            "",
            "| policy | blocks | late, % | because of synchronizing, points | p50 / p95 / p99, ms | tokens a minute "
            "| synchronizations a minute | MB a minute |",
            "| --- |" + " --: |" * 7,
        ]
        length_min = (BLOCK_S if tier == 1 else BLOCK_2_S) / 60
        for policy in [policy for policy in POLICIES if by_block(group, policy)]:
            mean = {key: fmean(by_block(group, policy, key).values()) for key in FIGURES}
            because = "–" if policy == "no training" else spread(list(by_block(group, policy).values()), 2)
            lines.append(
                f"| {policy} | {len(by_block(group, policy))} | {mean['violations_pct']:.2f} | {because} "
                f"| {mean['p50_ms']:.0f} / {mean['p95_ms']:.0f} / {mean['p99_ms']:.0f} "
                f"| {mean['tokens'] / length_min:,.0f} | {mean['syncs_per_min']:.2f} "
                f"| {mean['bytes_per_min'] / 1e6:,.0f} |"
            )
        for other in ("random", "fixed", "schedule"):
            if (found := compare(group, "workload-aware", other)) is not None:
                lines += ["", verdict(other, found)]
        parts.append("\n".join(lines))
    return "\n\n".join(parts)


def verdict(other: str, found: Compared) -> str:
    few = round(found.fewer_pct)
    what = f"{abs(few)} % {'fewer' if few >= 0 else 'more'}"
    between = f"{-found.high:+.0f} to {-found.low:+.0f} %"
    return (
        f"A synchronization under `workload-aware` makes {what} requests late than under `{other}` "
        f"(resampled blocks, 95 %: {between}; sign-flip test over {found.blocks} blocks: p = {found.p:.3f})."
    )


def draw(rows: Sequence[Row]) -> str:
    """Of each policy, what synchronizing adds to late requests."""
    found = groups(rows)
    drawn = drawing(2.6 * len(found) + 1.2, 2.4)
    panels = drawn.subplots(1, len(found), sharey=True, squeeze=False)[0]
    shown = [policy for policy in reversed(POLICIES) if policy not in ("no training", "no sync", "always")]
    for axes, ((tier, trace), group) in zip(panels, found.items(), strict=True):
        for height, policy in enumerate(shown):
            if values := list(by_block(group, policy).values()):
                color = "#1f6fb2" if policy == "workload-aware" else "#888888"
                error = interval(values) if len(values) > 1 else 0.0
                axes.errorbar([fmean(values)], [height], xerr=[error], fmt="o", color=color, capsize=3)
        axes.set_yticks(range(len(shown)), shown)
        axes.set_title(f"{KIND[tier]}, {trace}", fontsize=9)
        axes.axvline(0, color="#cccccc", linewidth=0.8, zorder=0)
    drawn.supxlabel("late because of synchronizing, points of 100 requests", fontsize=9)
    return svg(drawn)


def write(rows: Sequence[Row], results: Path) -> None:
    results.write_text("[\n" + ",\n".join(json.dumps(each) for each in rows) + "\n]\n")
    if results == RESULTS:
        (DOCS / "serving.svg").write_text(draw(rows))
        rewrite(NOTES, table(rows), "serving")


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=8, help="of tier 1")
    parser.add_argument("--blocks", type=int, default=BLOCKS_2, help="of tier 2 and each trace")
    parser.add_argument("--short", action="store_true", help="20 minutes: a few more blocks of one trace")
    parser.add_argument("--quick", action="store_true", help="a minute, to see that it works")
    parser.add_argument("--out", type=Path, default=RESULTS)
    options = parser.parse_args(arguments)
    stored: list[Row] = json.loads(options.out.read_text()) if options.out.exists() else []
    rows = [each for each in stored if each.get("code") == code_digest()]
    labels = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}

    def done(**wanted: object) -> bool:
        return any(all(each[key] == value for key, value in wanted.items()) for each in rows)

    def take(batch: Iterable[Row]) -> None:
        for each in batch:
            rows.append(each | labels | {"code": code_digest()})
            sys.stderr.write(" ".join(f"{key}={each[key]}" for key in SAID) + "\n")
        write(rows, options.out)

    def play_missing(trace: str, blocks: int, block_s: float, **sizes: int) -> None:
        missing = [block for block in range(blocks) if not done(tier=2, trace=trace, block=block)]
        for batch in tier_2(trace, missing, block_s, **sizes):
            take(batch)

    if options.quick:
        take(tier_1("code", [0], MAIN, done))
        play_missing("code", 1, 8.0, alone=1, width=128)  # many steps in so short a time
        return
    for trace in SPEEDS:
        take(tier_1(trace, range(options.seeds), POLICIES, done))
    for trace in ("code",) if options.short else SPEEDS:
        known = {r["block"] for r in rows if (r["tier"], r["trace"]) == (2, trace)}
        play_missing(trace, len(known) + 8 if options.short else options.blocks, BLOCK_2_S)
    foreseen = [forecast(trace) for trace in SPEEDS]
    (DOCS / "results" / "forecasts.json").write_text(json.dumps(foreseen, indent=1) + "\n")
    rewrite(NOTES, forecasts(foreseen), "forecasts")
    sys.stdout.write(table(rows) + "\n")


if __name__ == "__main__":
    main()
