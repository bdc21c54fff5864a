"""Measures the CPU time per contribution with two thousand workers, for README.md (half an hour).

Synthetic workers send 80 KB fragments as fast as one machine allows.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch._util.loops import run_async
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.url import RunUrl
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common import live, machine
from benchmarks.common.cluster import Cluster, Node
from benchmarks.common.tables import rewrite
from benchmarks.speed.fleet_speed import spec_for

ROOT = Path(__file__).parents[2]
RESULTS, PAGE = ROOT / "docs" / "results" / "many_members.json", Path(__file__).with_name("README.md")
LAYOUTS = ("1+0", "2+2", "4+4")  # primaries and mergers
MEMBERS = 2048
SIZE = 20_000  # parameters of each fragment: large enough for the nodes of payloads
STEPS_PER_S = 48.0  # of everybody together; with each step a fragment is due
MERGES = 3  # that are measured
PROCESSES = 4  # that play members
CONNECTIONS = 8  # of each member; the server's own limit, 10,000, is too low for two thousand
JOINS_PER_S = 15.0
JOIN_S = 480.0  # for thousands
TICK_S = 1 / os.sysconf("SC_CLK_TCK")


async def fleet(url: RunUrl, first: int, count: int, members: int) -> None:
    pace = Pace(step_s=members / STEPS_PER_S)

    async def member(number: int) -> None:
        await asyncio.sleep(number * PROCESSES / JOINS_PER_S)
        await SyntheticWorker(url, f"w{first + number}", pace).run()

    await asyncio.gather(*[member(number) for number in range(count)])


def measure(primaries: int, mergers: int, members: int) -> dict[str, Any]:
    """Nodes, members, mergers and synchronizer, in processes of their own."""
    with tempfile.TemporaryDirectory() as folder, Cluster(Path(folder) / "nodes", primaries, 0) as cluster:
        for node in cluster.nodes:
            node.ask("CONFIG", "SET", "maxclients", CONNECTIONS * members)
        url, log = cluster.url("run"), Path(folder) / "log"
        (Path(folder) / "run").mkdir()
        term = live.start(["benchmarks.scale.many_members", "--lead", url, folder, str(members)], log)
        logs = [log, *(Path(folder) / f"merger {number} log" for number in range(mergers))]
        merge = [live.start(["anabranch", "merger", url], own) for own in logs[1:]]
        run, share = live.Live(url, Path(folder), term.pid), members // PROCESSES
        played = [
            live.start(["benchmarks.scale.many_members", "--fleet", url, *map(str, (first, share, members))])
            for first in range(0, members, share)
        ]
        try:
            live.until(lambda: _merges(run), "half of them were merged at once", JOIN_S, [term])
            pids = [int(own.read_text().split()[0]) for own in logs]  # the first that each log says
            before, spent, began = len(run.event_log("merged")), _spent(pids, cluster.nodes), time.monotonic()
            live.until(lambda: _merges(run) >= before + MERGES, "they were merged again", JOIN_S, [term])
            merged, lasted = run.event_log("merged")[before:], time.monotonic() - began
            each = [after - first for after, first in zip(_spent(pids, cluster.nodes), spent, strict=True)]
        finally:
            live.end([*played, term, *merge])
    count = sum(len(event["weights"]) for event in merged)
    leader, *others = [round(1000 * cpu_s / max(1, count), 3) for cpu_s in each]
    return {
        "primaries": primaries,
        "mergers": mergers,
        "members": members,
        "contributions_per_s": round(count / lasted, 1),
        "leader_ms": leader,
        "merger_ms": others[:mergers],
        "node_ms": others[mergers:],
    }


def _merges(run: live.Live) -> int:
    time.sleep(1.0)  # the event log is long
    return len(run.event_log("merged"))


def _spent(pids: Sequence[int], nodes: Sequence[Node]) -> list[float]:
    """Processor seconds of each process until now."""
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    own = [TICK_S * (int(stat[11]) + int(stat[12])) for stat in stats]
    told = [node.ask("INFO", "cpu") for node in nodes]
    return own + [float(cpu["used_cpu_user"]) + float(cpu["used_cpu_sys"]) for cpu in told]


def table(record: dict[str, Any]) -> str:
    rows = record["rows"]
    lines = [
        f"{rows[0]['members']:,} members, {record['processor']}, {record['cores']} cores for everything.",
        "Milliseconds of CPU time for each contribution:",
        "",
        "| primaries | mergers | contributions/s | synchronizer | each merger | each node |",
        "| --: | --: | --: | --: | --- | --- |",
    ]
    for row in rows:
        mergers, nodes = (", ".join(f"{value:.2f}" for value in row[key]) for key in ("merger_ms", "node_ms"))
        lines.append(
            f"| {row['primaries']} | {row['mergers']} | {row['contributions_per_s']:.0f} | {row['leader_ms']:.2f} | "
            f"{mergers or '–'} | {nodes} |"
        )
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layouts", nargs="+", default=LAYOUTS, help="primaries+mergers")
    parser.add_argument("--members", type=int, default=MEMBERS)
    parser.add_argument("--out", type=Path, help="another JSON file; README.md stays as it is")
    parser.add_argument("--lead", nargs=3, help=argparse.SUPPRESS)
    parser.add_argument("--fleet", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.lead:
        url, folder, members = options.lead
        run_async(Synchronizer(RunUrl.parse(url), spec_for(int(members), SIZE), directory=Path(folder) / "run").run())
        return
    if options.fleet:
        url, *counts = options.fleet
        run_async(fleet(RunUrl.parse(url), *map(int, counts)))
        return
    path, record = options.out or RESULTS, {"processor": machine.processor(), "cores": machine.cores(), "rows": []}
    for layout in options.layouts:
        row = measure(*map(int, layout.split("+")), options.members)
        sys.stdout.write(f"{json.dumps(row)}\n")
        sys.stdout.flush()
        store(path, record, row)
    if not options.out:
        rewrite(PAGE, table(json.loads(path.read_text())), "many members")


def store(path: Path, record: dict[str, Any], row: dict[str, Any]) -> None:
    """Beside those of other layouts that this machine has measured with as many members."""

    def is_other(earlier: dict[str, Any]) -> bool:
        alike = earlier["members"] == row["members"]
        return alike and (earlier["primaries"], earlier["mergers"]) != (row["primaries"], row["mergers"])

    known = json.loads(path.read_text()) if path.exists() else record
    rows = known["rows"] if known["processor"] == record["processor"] else []
    rows = sorted([row, *filter(is_other, rows)], key=lambda r: (r["primaries"], r["mergers"]))
    path.write_text(json.dumps({**record, "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
