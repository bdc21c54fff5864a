"""Measures memory per cluster node and per merger, for README.md (five minutes).

All processes share one machine, so the results show how load is divided and not how throughput scales.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from anabranch._util.loops import run_async
from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.url import RunUrl
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.synthetic import NumpyStore, Pace, SyntheticWorker
from benchmarks.common import live, machine
from benchmarks.common.cluster import Cluster
from benchmarks.common.machine import resident_bytes
from benchmarks.common.tables import rewrite

ROOT = Path(__file__).parents[2]
RESULTS, PAGE = ROOT / "docs" / "results" / "payload_nodes.json", Path(__file__).with_name("README.md")
LAYOUTS = ("1+0", "2+0", "4+0", "1+1", "2+2", "4+4")  # primaries and mergers
FRAGMENTS, WORKERS = 8, 4
LOOK_S = 0.25


def spec_for(parameters: int) -> RunSpec:
    """bfloat16 both ways: many bytes for little arithmetic."""
    return parse_spec(
        {
            "name": "run",
            "rounds": {"fragments": FRAGMENTS, "inner_steps": FRAGMENTS, "quorum": "all"},
            "workers": {"codec": "bf16", "broadcast": "bf16"},
            "task": {"name": "synthetic", "options": {"tensors": FRAGMENTS, "size": parameters // FRAGMENTS}},
        }
    )


def nudge(store: NumpyStore, step: int) -> float | None:
    """A step that costs next to nothing, and leaves something to merge in each fragment."""
    for theta in store.theta:
        theta[step % len(theta)] += np.float32(0.01)
    return None


async def fleet(url: RunUrl) -> None:
    workers = [SyntheticWorker(url, f"w{number}", Pace(step_s=0.02), train=nudge) for number in range(WORKERS)]
    await asyncio.gather(*[worker.run() for worker in workers])


def measure(primaries: int, mergers: int, parameters: int, seconds: float) -> dict[str, Any]:
    """Nodes, fleet, mergers and synchronizer, each a process."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder) / "nodes", primaries, 0) as cluster:
        url, log = cluster.url("run"), Path(folder) / "log"
        (Path(folder) / "run").mkdir()
        empty = _used(cluster)
        term = live.start(["benchmarks.scale.payload_nodes", "--lead", url, folder, str(parameters)], log)
        members = live.start(["benchmarks.scale.payload_nodes", "--fleet", url], Path(folder) / "fleet log")
        logs = [log, *(Path(folder) / f"merger {number} log" for number in range(mergers))]
        merge = [live.start(["anabranch", "merger", url], own) for own in logs[1:]]
        run = live.Live(url, Path(folder), term.pid)
        try:
            live.until(lambda: len(run.event_log("merged")) >= 3 * FRAGMENTS, "every fragment was merged", by=[term])
            pids = [int(own.read_text().split()[0]) for own in logs]  # the first that each log says
            began, before, held, resident = time.monotonic(), len(run.event_log("merged")), [], []
            while time.monotonic() - began < seconds:
                held.append([used - least for used, least in zip(_used(cluster), empty, strict=True)])
                resident.append([resident_bytes(pid) for pid in pids])
                time.sleep(LOOK_S)
            merged, lasted = run.event_log("merged")[before:], time.monotonic() - began
        finally:
            live.end([members, term, *merge])
    leader, *each = [round(statistics.mean(process) / 1e6) for process in zip(*resident, strict=True)]
    size = encoded_bytes("bf16", parameters // FRAGMENTS)
    return {
        "primaries": primaries,
        "mergers": mergers,
        "leader_mb": leader,
        "merger_mb": each,
        "parameters": parameters,
        "workers": WORKERS,
        "node_mb": [round(statistics.mean(node) / 1e6) for node in zip(*held, strict=True)],
        "most_mb": round(max(map(max, held)) / 1e6),
        "merged_mb_per_s": round(sum(len(event["weights"]) for event in merged) * size / 1e6 / lasted, 1),
    }


def _used(cluster: Cluster) -> list[int]:
    return [int(node.ask("INFO", "memory")["used_memory"]) for node in cluster.nodes]


def table(record: dict[str, Any]) -> str:
    rows = record["rows"]
    lines = [
        f"{rows[0]['parameters'] / 1e6:.0f} million parameters, {rows[0]['workers']} workers, bfloat16; "
        f"{record['processor']}, {record['cores']} cores for everything.",
        f"The load average was {record['load_before']} before the benchmark began.",
        "Each was measured once."
        if record["turns"] == 1
        else f"Each was measured {record['turns']} times, in turns.",
        "",
        "| primaries | synchronizer | mergers |",
        "| --: | --: | --- |",
    ]
    for layout in dict.fromkeys((row["primaries"], row["mergers"]) for row in rows):
        turns = [row for row in rows if (row["primaries"], row["mergers"]) == layout]
        mergers = _means([row["merger_mb"] for row in turns])
        leader = statistics.mean(row["leader_mb"] for row in turns)
        lines.append(f"| {layout[0]} | {leader:.0f} MB | {mergers} |")
    return "\n".join(lines)


def _means(turns: list[list[int]]) -> str:
    """Of each process, over turns."""
    found = ", ".join(f"{statistics.mean(one):.0f}" for one in zip(*turns, strict=True))
    return f"{found} MB" if found else "–"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layouts", nargs="+", default=LAYOUTS, help="primaries+mergers")
    parser.add_argument("--parameters", type=int, default=32_000_000)
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--turns", type=int, default=2, help="there, back, and so on")
    parser.add_argument("--out", type=Path, help="another JSON file; README.md stays as it is")
    parser.add_argument("--lead", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--fleet", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.lead:
        url, folder, parameters = options.lead
        run_async(Synchronizer(RunUrl.parse(url), spec_for(int(parameters)), directory=Path(folder) / "run").run())
        return
    if options.fleet:
        run_async(fleet(RunUrl.parse(options.fleet)))
        return
    rows, load = [], round(os.getloadavg()[0], 1)
    for turn in range(options.turns):
        for layout in options.layouts if turn % 2 == 0 else reversed(options.layouts):
            primaries, mergers = map(int, layout.split("+"))
            rows.append(measure(primaries, mergers, options.parameters, options.seconds))
            sys.stdout.write(f"{json.dumps(rows[-1])}\n")
            sys.stdout.flush()
    where = {"processor": machine.processor(), "cores": machine.cores()}
    record = {**where, "load_before": load, "turns": options.turns, "rows": rows}
    (options.out or RESULTS).write_text(json.dumps(record, indent=1) + "\n")
    if not options.out:
        rewrite(PAGE, table(record), "payload nodes")


if __name__ == "__main__":
    main()
