"""Compares whole rounds with torchft's DiLoCo and hivemind's averager: `make bench-peers`.

Each peer is installed into its own environment, and all are timed in turn on the same model.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import venv
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from anabranch.merge.codecs import Codec, encoded_bytes
from benchmarks.common import live, machine
from benchmarks.common.rows import HEAD, Row, as_json, line, ratio, records
from benchmarks.common.tables import rewrite
from benchmarks.speed.round_speed import DOWN, LAYERS, MOST, WIDTH, round_of

HERE = Path(__file__).parent
ENVIRONMENTS = Path(__file__).parents[2] / ".peers"
RESULTS = HERE.parents[1] / "docs" / "results" / "peers.json"
PAGE = HERE.parents[1] / "docs" / "speed.md"
TURNS = 3
SIZE = WIDTH * WIDTH * LAYERS  # parameters


@dataclass(frozen=True)
class Peer:
    """`most`: times its own that a round of ours may take, by the number of workers."""

    module: str
    name: str
    requirements: str
    most: dict[int, float]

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

    def seconds(self, workers: int, rounds: int) -> float:
        """Median of a whole round."""
        with tempfile.TemporaryDirectory() as folder:
            out, logs = Path(folder) / "seconds", [Path(folder) / f"log-{rank}" for rank in range(workers)]
            arguments = [f"benchmarks.peers.{self.module}", folder]
            numbers = [[rank, workers, WIDTH, LAYERS, rounds] for rank in range(workers)]
            processes = [
                live.start([*arguments, *map(str, row)], log, self.python)
                for row, log in zip(numbers, logs, strict=True)
            ]
            try:
                return float(live.until(lambda: out.exists() and out.read_text(), f"{self.name} is timed", 300.0))
            except TimeoutError as error:
                raise RuntimeError(f"{error}; its log ends with:\n{logs[0].read_text()[-2000:]}") from None
            finally:
                live.end(processes)


PEERS = (
    Peer("torchft_diloco", "torchft's DiLoCo (Gloo, float32)", "torchft.txt", {2: 3.5, 4: 2.0}),
    Peer("hivemind_averager", "hivemind's averager (float32)", "hivemind.txt", {2: 0.3, 4: 0.3}),
)


def rows(rounds: int) -> Iterator[Row]:
    for workers in (2, 4):
        ours: dict[Codec, list[float]] = {codec: [] for codec in MOST}
        theirs: dict[str, list[float]] = {peer.name: [] for peer in PEERS}
        for _ in range(TURNS):
            for peer in PEERS:
                theirs[peer.name].append(peer.seconds(workers, rounds))
            for codec, seconds in ours.items():
                seconds.append(round_of(workers, codec, WIDTH, LAYERS, rounds))
        reduced_mb = 2 * (workers - 1) / workers * 4 * SIZE / 1e6
        for codec, seconds in ours.items():
            sent_mb = (encoded_bytes(codec, SIZE) + encoded_bytes(DOWN[codec], SIZE)) / 1e6
            own = statistics.median(seconds)
            for peer in PEERS:
                other = statistics.median(theirs[peer.name])
                measured = f"{own:.2f} s and {sent_mb:.0f} MB a worker, theirs {other:.2f} s and {reduced_mb:.0f} MB"
                what, most = f"whole round of {workers} workers, {codec}", peer.most[workers]
                yield ratio(what, own / other, peer.name, measured, most=most)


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
    RESULTS.write_text(as_json(records(found, machine=where)))
    rewrite(PAGE, "\n".join([f"{where}; missed targets are bold.", "", HEAD, *map(line, found)]), "peers")


if __name__ == "__main__":
    main()
