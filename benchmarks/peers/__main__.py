"""Compares whole rounds with torchft's DiLoCo and hivemind's averager: `make bench-peers`.

Each peer is installed into its own environment, and all are timed in turn on the same model.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
import venv
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from anabranch.spec import RunSpec
from benchmarks.common import live, machine, paced_worker
from benchmarks.common.hosts import Host, linked_hosts
from benchmarks.common.rows import HEAD, Row, as_json, line, published, ratio, records
from benchmarks.common.tables import rewrite

HERE = Path(__file__).parent
ENVIRONMENTS = Path(__file__).parents[2] / ".peers"
RESULTS = HERE.parents[1] / "docs" / "results" / "peers.json"
PAGE = HERE.parent / "speed" / "README.md"
WIDTH, LAYERS = 1024, 24  # the model "square"
STEP_S = 0.02


@dataclass(frozen=True)
class Peer:
    module: str
    name: str
    requirements: str

    @property
    def python(self) -> Path:
        """Of its environment, which is made if it is not there."""
        folder = ENVIRONMENTS / self.module
        python, done = folder / "bin" / "python", folder / "installed"
        if not done.exists():
            sys.stderr.write(f"installing {self.name} into {folder.relative_to(ENVIRONMENTS.parent)}\n")
            venv.create(folder, with_pip=True)
            listed = HERE / self.requirements
            subprocess.run([python, "-m", "pip", "install", "--quiet", "-r", listed], check=True)
            done.touch()
        return python

    def seconds(self, hosts: list[Host], rounds: int) -> float:
        """Return the median time of a round, with one worker on each host."""
        workers = len(hosts)
        with tempfile.TemporaryDirectory() as folder:
            out, logs = Path(folder) / "seconds", [Path(folder) / f"log-{rank}" for rank in range(workers)]
            arguments = [f"benchmarks.peers.{self.module}", folder]
            numbers = [[rank, workers, WIDTH, LAYERS, rounds] for rank in range(workers)]
            processes = [
                live.start(
                    [*arguments, *map(str, row)],
                    log,
                    self.python,
                    [*host.prefix, "env", f"HOST_ADDRESS={host.address}"],
                )
                for row, log, host in zip(numbers, logs, hosts, strict=True)
            ]
            try:
                return float(live.until(lambda: out.exists() and out.read_text(), f"{self.name} is timed", 300.0))
            except TimeoutError as error:
                raise RuntimeError(f"{error}; its log ends with:\n{logs[0].read_text()[-2000:]}") from None
            finally:
                live.end(processes)


PEERS = (
    Peer("torchft_diloco", "torchft's DiLoCo (Gloo, float32)", "torchft.txt"),
    Peer("hivemind_averager", "hivemind's averager (float32)", "hivemind.txt"),
)


def cycle_seconds(hosts: list[Host], rounds: int, settings: dict[str, str]) -> float:
    """Return the mean time in which every fragment of both workers is merged once. Both are on the second host."""
    per_cycle = 2 * RunSpec().rounds.fragments
    with (
        live.run_with(settings, "--host", hosts[0].address, prefix=hosts[0].prefix) as run,
        paced_worker.workers(run, "square", 2, STEP_S, hosts[1].prefix),
    ):

        def merged_at() -> list[float]:
            time.sleep(2)  # Reading the event log takes CPU time from the run.
            times = [event["time"] for event in run.event_log("merged") for _ in event["weights"]]
            return times if len(times) > 2 * rounds * per_cycle else []

        times = live.until(merged_at, "the warm-up and the measured cycles are over")
    return (times[-1] - times[-1 - rounds * per_cycle]) / rounds


def compare(network: str, hosts: list[Host], rounds: int, peers: dict[Peer, float | None]) -> Iterator[Row]:
    """`peers` maps each peer to the target for our time relative to its."""
    ours, radial = (cycle_seconds(hosts, rounds, settings) for settings in ({}, {"merge.matrix": "radial"}))
    for peer, most in peers.items():
        theirs = peer.seconds(hosts, rounds)
        yield ratio(network, round(ours / theirs, 2), peer.name, f"{ours:.2f} s against {theirs:.2f} s", most=most)
    yield ratio(
        network, round(ours / radial, 2), "no spectral step (`radial`)", f"{ours:.2f} s against {radial:.2f} s"
    )


def rows(rounds: int) -> Iterator[Row]:
    torchft, hivemind = PEERS
    yield from compare("loopback", [Host(), Host()], rounds, {torchft: 2.0, hivemind: None})
    if os.geteuid() != 0:
        sys.stderr.write("The 1 Gbit/s rows are skipped, because network namespaces need root.\n")
        return
    with linked_hosts("1gbit") as hosts:
        yield from compare("1 Gbit/s, ours with TLS", hosts, rounds, {torchft: 0.6})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=8)
    rounds = parser.parse_args().rounds
    for peer in PEERS:
        assert peer.python.exists()
    where = f"{machine.processor()}, {machine.cores()} cores"
    sys.stdout.write(f"{where}\n\n{HEAD}\n")
    found = []
    for row in rows(rounds):
        found.append(row)
        sys.stdout.write(line(row) + "\n")
        sys.stdout.flush()
    RESULTS.parent.mkdir(exist_ok=True)
    stored = records(found, machine=where)
    RESULTS.write_text(as_json(stored))
    rewrite(PAGE, published(stored), "peers")


if __name__ == "__main__":
    main()
