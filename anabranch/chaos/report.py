"""Results of a chaos run, compared with a fault-free run and with synchronous baselines."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from anabranch.chaos import barriers
from anabranch.chaos.faults import plan
from anabranch.chaos.storm import Storm, StormOptions
from anabranch.orchestrator.reporting.event_log import events_in


async def chaos(options: StormOptions, log_line: Callable[[str], None]) -> dict[str, Any]:
    """Run the same fleet without and with faults, and summarize both."""
    return summary(await left_alone(options, log_line), await under_faults(options, log_line))


async def left_alone(options: StormOptions, log_line: Callable[[str], None]) -> Storm:
    log_line(f"{options.minutes:g} minutes without faults")
    fleet = Storm(replace(options, directory=options.directory / "calm"), (), log_line)
    await fleet.run()
    return fleet


async def under_faults(options: StormOptions, log_line: Callable[[str], None]) -> Storm:
    faults = plan(options.faults, options.workers, 60 * options.minutes, options.faults_per_hour, options.seed)
    log_line(f"{options.minutes:g} minutes with {len(faults)} faults, seed {options.seed}")
    fleet = Storm(replace(options, directory=options.directory / "storm"), faults, log_line)
    await fleet.run()
    return fleet


def summary(calm: Storm, storm: Storm) -> dict[str, Any]:
    """Return the results under stable keys, with shares in percent and times in seconds."""
    options = storm.options
    seconds = 60 * storm.options.minutes
    recovery = sorted(death.back_at - death.at for death in storm.deaths if death.back_at is not None)
    away = [barriers.Away(d.at, d.there_at or seconds, lost=True) for d in storm.deaths]
    away += [
        barriers.Away(f.at_s, f.at_s + f.lasts_s, lost=False) for f in storm.faults if f.kind in ("stop", "partition")
    ]
    merges = [event["time"] for event in events_in(storm.directory / "run") if event["kind"] == "merged"]
    live = [sample.live for sample in storm.samples]
    return {
        "seed": options.seed,
        "workers": options.workers,
        "minutes": options.minutes,
        "faults_per_hour": options.faults_per_hour,
        "faults": [vars(fault) for fault in storm.faults],
        "away": [tuple(each) for each in away],
        "goodput": 100 * (storm.shown["goodput"] or 0.0),
        "goodput_fault_free": 100 * (calm.shown["goodput"] or 0.0),
        "participation_mean": 100 * statistics.fmean(s.participating / max(1, s.live) for s in storm.samples),
        "live_mean": statistics.fmean(live),
        "rounds_committed": storm.made("rounds"),
        "rounds_committed_fault_free": calm.made("rounds"),
        "tokens_merged": storm.made("tokens"),
        "tokens_merged_fault_free": calm.made("tokens"),
        "kills": len(storm.deaths),
        "kills_recovered": len(recovery),
        "recovery_s": {"median": _quantile(recovery, 0.5), "p90": _quantile(recovery, 0.9)},
        "longest_without_merge_s": max((b - a for a, b in pairwise(merges)), default=None),
        "ledger_balanced": not storm.shown["refused"].get("ledger mismatches", 0),
        "loss": storm.samples[-1].loss,
        "loss_fault_free": calm.samples[-1].loss,
        "baselines": {
            "barrier": {"goodput": 100 * barriers.rigid(away, seconds)},
            "elastic": {"goodput": 100 * barriers.elastic(away, options.workers, seconds)},
        },
        "samples": [vars(sample) for sample in storm.samples],
        "samples_fault_free": [vars(sample) for sample in calm.samples],
    }


def _quantile(values: Sequence[float], share: float) -> float | None:
    if not values:
        return None
    return values[min(len(values) - 1, int(share * len(values)))]


def describe(found: Mapping[str, Any]) -> str:
    recovery = found["recovery_s"]
    barrier, elastic = (found["baselines"][name]["goodput"] for name in ("barrier", "elastic"))
    parts = [
        f"goodput {found['goodput']:.0f} %, without faults {found['goodput_fault_free']:.0f} %; under the same "
        f"faults synchronous training would reach {barrier:.0f} %, elastic training {elastic:.0f} % (computed)",
        f"{found['rounds_committed']} rounds and {found['tokens_merged']:,} tokens merged, "
        f"without faults {found['rounds_committed_fault_free']} and {found['tokens_merged_fault_free']:,}",
        f"{found['participation_mean']:.0f} % of the live workers contributed, on average; {found['live_mean']:.1f} "
        f"of {found['workers']} were live",
        f"{found['kills_recovered']} of {found['kills']} killed workers came back"
        + (f", half of them within {recovery['median']:.1f} s" if recovery["median"] is not None else ""),
        "the ledger is balanced" if found["ledger_balanced"] else "the ledger is NOT balanced",
    ]
    return "\n".join(parts)
