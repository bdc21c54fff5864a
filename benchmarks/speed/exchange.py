"""Times the exchange of gradients in a step of lockstep, beside Gloo's all-reduce. It writes README.md.

    python -m benchmarks.speed.exchange
    python -m benchmarks.speed.exchange --fleets loopback --sizes 20M --codec fp32

With an option, it only prints its rows. The fleets at 1 Gbit/s need root and iproute2.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple, get_args

from anabranch.queue.protocol.messages import GradientCodec
from benchmarks.common import live
from benchmarks.common.hosts import Host, linked_hosts
from benchmarks.common.latency import delayed
from benchmarks.common.tables import markdown, rewrite
from benchmarks.speed.exchange_worker import Order, Timings

PAGE = Path(__file__).with_name("README.md")
ROW_TIMEOUT_S = 300.0
# The script computes so little that the planner would otherwise leave it to one worker.
SETTINGS = {"job.method": "lockstep", "job.spares": "false"}
HEAD = (
    "fleet",
    "parameters",
    "codec",
    "exchange, ms",
    "Gloo in float32, ms",
    "Gloo in bfloat16, ms",
    "a worker's CPU, ms",
    "the host's CPU, ms",
    "its servers' CPU, ms",
)


class Fleet(NamedTuple):
    label: str
    workers: int
    rate: str = ""  # of each machine's link; "" on loopback
    round_trip_s: float = 0.0


class Size(NamedTuple):
    parameters: int
    exchanges: int  # that are timed
    reductions: int  # likewise, in each of Gloo's formats


FLEETS = {
    "single": Fleet("one worker", 1),
    "loopback": Fleet("two workers on loopback", 2),
    "gigabit": Fleet("four machines at 1 Gbit/s", 4, "1gbit"),
    "distant": Fleet("the same with a round trip of 20 ms", 4, "1gbit", 0.02),
}
SIZES = {"100k": Size(100_000, 100, 100), "20M": Size(20_000_000, 12, 5), "125M": Size(125_000_000, 5, 2)}


def measure(fleet: Fleet, size: Size, codec: GradientCodec | None) -> list[Timings]:
    """Run one job, whose host is on the first worker's machine, and return each worker's timings."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        machines = [Host()] * fleet.workers
        if fleet.rate:
            hub, *machines = stack.enter_context(linked_hosts(fleet.rate, fleet.workers))
            if fleet.round_trip_s:
                stack.enter_context(delayed([hub, *machines], fleet.round_trip_s))
        host = machines[0]
        run = stack.enter_context(live.run_with(SETTINGS, "--host", host.address, prefix=host.prefix))
        order = Order(str(folder), fleet.workers, *size, codec, run.pid)
        script = [sys.executable, "-m", "benchmarks.speed.exchange_worker", json.dumps(order)]
        logs = [folder / f"{rank}.log" for rank in range(fleet.workers)]
        workers = [
            live.start(
                ["anabranch", "launch", run.url, "--ignore", "PLACE", "--", *script],
                log,
                prefix=(*machine.prefix, "env", f"PLACE={rank}"),
            )
            for rank, (machine, log) in enumerate(zip(machines, logs, strict=True))
        ]
        stack.callback(live.end, workers)
        results = [order.result_path(rank) for rank in range(fleet.workers)]
        try:
            live.until(lambda: all(map(Path.exists, results)), "the exchanges are timed", ROW_TIMEOUT_S, workers)
        except RuntimeError, TimeoutError:
            sys.stderr.writelines(log.read_text()[-3000:] for log in [*logs, run.directory / "log"])
            raise
        return [Timings(*json.loads(path.read_text())) for path in results]


def _slowest_s(seconds: Sequence[Sequence[float]]) -> float:
    """Return the median of the repetitions, each of which lasts until its last worker has the sum."""
    return float(median(map(max, zip(*seconds, strict=True))))


def cells(timings: Sequence[Timings]) -> list[str]:
    """Format the columns from the codec on."""
    first = timings[0]
    seconds = [
        _slowest_s([one.exchanges_s for one in timings]),
        _slowest_s([one.float32_s for one in timings]),
        _slowest_s([one.bfloat16_s for one in timings]),
        fmean(one.own_cpu_s for one in timings),
        first.host_cpu_s,
        first.servers_cpu_s,
    ]
    figures = [f"{1000 * one:,.1f}" if one < 0.1 else f"{1000 * one:,.0f}" for one in seconds]
    if len(timings) == 1:  # A single replica sends no gradient.
        return ["–", figures[0], "–", "–", *figures[3:]]
    return [", ".join(first.codecs), *figures]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fleets", nargs="+", choices=FLEETS, default=list(FLEETS))
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--codec", choices=get_args(GradientCodec), help="use it instead of the host's choice")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The namespaces must be deleted.
    os.environ["OMP_NUM_THREADS"] = "1"
    lines: list[Sequence[str]] = [HEAD]
    sys.stdout.write(markdown(lines) + "\n")
    for fleet in (FLEETS[name] for name in options.fleets):
        sizes = options.sizes if fleet.workers > 1 else options.sizes[:1]
        for size in (SIZES[name] for name in sizes):
            lines.append([fleet.label, f"{size.parameters:,}", *cells(measure(fleet, size, options.codec))])
            sys.stdout.write(markdown(lines).splitlines()[-1] + "\n")
            sys.stdout.flush()
    if not sys.argv[1:]:
        rewrite(PAGE, markdown(lines), "exchange")


if __name__ == "__main__":
    main()
