"""Runs `script.py` alone, under DDP and under `anabranch launch`. Each function returns rows of results.

A job's time is that of its slowest `Trainer.train()`, which all processes begin together after loading the model.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from benchmarks.common import live
from benchmarks.common.hosts import Host, bits_per_s, limit, linked_hosts, traffic

Row = dict[str, Any]

BATCH = 32
FLEETS = {"two equal": (1.0, 1.0), "three unequal": (1.0, 0.6, 0.4)}  # Both add up to 2, so they have one limit.
SAME_MACHINE = "two equal, one beside the host"
UNLIMITED = "40gbit"
FIRST_STEPS = 2  # DDP builds its buckets in them, and PowerSGD may not compress them.
TIMED_S = 4.0  # DDP's steps are timed for at least this long on each link.
PATIENCE_S = 1800.0
SHORTER = (0.7, 0.85)  # shares of the job's steps


@dataclass(frozen=True)
class Setup:
    data: Path | None
    steps: int = 100
    example_s: float = 0.06  # on a worker of speed 1
    keep: Path | None = None  # a folder for the logs
    script: str = "benchmarks.clock.script"


@dataclass
class Scripts:
    """The processes of one run."""

    setup: Setup
    folder: Path
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start(
        self, job: str, batch: int, speed: float = 1.0, *flags: str, prefix: Sequence[str] = (), url: str = ""
    ) -> None:
        setup, own = self.setup, self.folder / str(len(self.processes))
        options = ["--name", f"w{own.name}", "--ignore", "example-s", "--ignore", "score"]
        launch = ["anabranch", "launch", url, *options, "--", sys.executable, "-m"] if url else []
        sizes = [f"--steps={setup.steps}", f"--batch={batch}", f"--example-s={setup.example_s / speed}"]
        data = [f"--data={setup.data}"] if setup.data else []
        script = [setup.script, *data, f"--job={job}", f"--files={own}", *sizes, *flags]
        self.processes.append(live.start([*launch, *script], own.with_suffix(".log"), prefix=prefix))

    def go(self) -> float:
        count = len(self.processes)
        live.until(lambda: len(list(self.folder.glob("*.ready"))) == count, "all are ready", 600, self.processes)
        (self.folder / "go").touch()
        return time.monotonic()

    def step_ends(self, number: int = 0) -> list[float]:
        path = self.folder / f"{number}.steps"
        return [float(line.split()[0]) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def await_steps(self, count: int, workers: int = 1) -> list[float]:
        """Wait for so many steps of each of the first `workers`, and return the ends of the very first one's."""

        def are_done() -> bool:
            return all(len(self.step_ends(number)) >= count for number in range(workers))

        live.until(are_done, f"step {count}", PATIENCE_S, self.processes)
        return self.step_ends()

    def results(self) -> list[Row]:
        found = []
        for number, process in enumerate(self.processes):
            if status := process.wait(PATIENCE_S):
                raise RuntimeError(f"process {number} ended with status {status}")
            own, ends = json.loads((self.folder / f"{number}.json").read_text()), self.step_ends(number)
            began, ended = own.pop("began"), own.pop("ended")
            times = {
                "seconds": ended - began,
                "until_first_step_s": ends[0] - began,
                "step_s": (ends[-1] - ends[0]) / (len(ends) - 1),
                "after_last_step_s": ended - ends[-1],
            }
            found.append({key: round(value, 2) for key, value in times.items()} | {"steps": len(ends)} | own)
        return found


@contextmanager
def scripts(setup: Setup, name: str) -> Iterator[Scripts]:
    with tempfile.TemporaryDirectory() as folder:
        started = Scripts(setup, Path(folder))
        try:
            yield started
        except (RuntimeError, TimeoutError) as error:
            logs = "\n".join(log.read_text()[-2000:] for log in sorted(started.folder.glob("*.log")))
            raise RuntimeError(f"{name}: {error}. The logs end with:\n{logs}") from None
        finally:
            live.end(started.processes)
            if setup.keep is not None:
                shutil.copytree(folder, setup.keep / name, dirs_exist_ok=True)


def _summary(workers: Sequence[Row]) -> Row:
    if len({worker.pop("weights") for worker in workers}) > 1:
        raise RuntimeError("the workers ended with different weights")
    scores = {key: workers[0].pop(key) for key in ("loss", "accuracy")}
    return {"seconds": max(worker["seconds"] for worker in workers), **scores, "workers": list(workers)}


def alone(setup: Setup, jobs: Sequence[str], method: str) -> Iterator[Row]:
    """Train on one machine. The `limit` trains half of the batch, as each of two workers with free communication.
    The jobs run side by side, since each leaves most of a core idle."""
    with scripts(setup, method) as run:
        for job in jobs:
            run.start(job, BATCH // 2 if method == "limit" else BATCH, 1.0, "--score")
        run.go()
        for job, result in zip(jobs, run.results(), strict=True):
            yield {"job": job, "method": method, **_summary([result])}


def shorter(setup: Setup, jobs: Sequence[str]) -> Iterator[Row]:
    """Find the loss of one machine with fewer steps and a schedule to match. These runs are not padded or timed."""
    for share in SHORTER:
        for row in alone(replace(setup, steps=round(share * setup.steps), example_s=0.0), jobs, "shorter"):
            yield {"job": row["job"], "method": "shorter", "share": share, "loss": row["loss"]}


def launch(setup: Setup, job: str, fleet: str, link: str) -> Iterator[Row]:
    speeds, beside = FLEETS.get(fleet, (1.0, 1.0)), fleet == SAME_MACHINE
    with (
        linked_hosts(link, len(speeds) - beside) as hosts,
        live.run_with({}, "--host", hosts[0].address, "--stay", prefix=hosts[0].prefix) as host,
        scripts(setup, f"launch {job} {fleet} {link}") as run,
    ):
        for number, (speed, machine) in enumerate(zip(speeds, hosts[not beside :], strict=True)):
            run.start(job, BATCH, speed, *["--score"] * (number == 0), prefix=machine.prefix, url=host.url)
        run.go()
        try:
            run.await_steps(setup.steps // 3, len(speeds))  # By then, every worker has measured its link.
            status = _status(host, hosts[0])
            estimate = status["job"]["speedup"]
            row = _summary(run.results()) | {"estimated_speedup": estimate and round(estimate, 2)}
            row["inner_steps"] = status["settings"]["inner_steps"]
        finally:
            shutil.copy(host.directory / "log", run.folder / "host.log")
            shutil.copy(host.directory / "run" / "tape.jsonl", run.folder)
        row["sent_mb"], row["received_mb"] = (round(count / 1e6) for count in traffic(hosts[-1]))
    yield {"job": job, "method": "launch", "fleet": fleet, "link": link, **row}


def _status(run: live.Live, machine: Host) -> Row:
    """Return what the page shows."""
    command = [*machine.prefix, "nice", sys.executable, "-m", "anabranch", "status", run.url, "--json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def ddp(setup: Setup, job: str, fleet: str, hook: str, links: Sequence[str]) -> Iterator[Row]:
    """A whole job at 20 Mbit/s would take an hour, and DDP's result does not depend on the link. So one run times
    some steps on each link, and the job's time is extrapolated. With two ranks it then finishes, for the loss."""
    speeds = FLEETS[fleet]
    with linked_hosts(UNLIMITED, len(speeds)) as hosts, scripts(setup, f"ddp {job} {fleet} {hook}") as run:
        for rank, (speed, machine) in enumerate(zip(speeds, hosts[1:], strict=True)):
            flags, prefix = [f"--hook={hook}", *["--score"] * (rank == 0)], _as_rank(machine, rank, hosts)
            run.start(job, round(BATCH / len(speeds)), speed, *flags, prefix=prefix)
        began = run.go()
        first_s = run.await_steps(FIRST_STEPS)[FIRST_STEPS - 1] - began
        first_bytes = max(count for machine in hosts[1:] for count in traffic(machine))
        step_s = {link: _time_steps(run, hosts, link) for link in links}
        scores = {}
        if len(speeds) == 2:
            limit(hosts, UNLIMITED)
            (run.folder / "hurry").touch()
            scores = {key: value for key, value in _summary(run.results()).items() if key in ("loss", "accuracy")}
    for link in links:
        start_s = first_s + 8 * first_bytes / bits_per_s(link)
        yield {
            "job": job, "method": f"ddp {hook}".strip(), "fleet": fleet, "link": link,
            "seconds": round(start_s + (setup.steps - FIRST_STEPS) * step_s[link], 1), **scores,
            "start_s": round(start_s, 1), "step_s": round(step_s[link], 2),
        }  # fmt: skip


def _as_rank(machine: Host, rank: int, hosts: Sequence[Host]) -> list[str]:
    """Return a prefix with the variables that torchrun sets."""
    group = [f"WORLD_SIZE={len(hosts) - 1}", f"MASTER_ADDR={hosts[1].address}", "MASTER_PORT=29500"]
    return [*machine.prefix, f"RANK={rank}", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", *group]


def _time_steps(run: Scripts, hosts: Sequence[Host], link: str) -> float:
    """Call this right after a step. The rate then changes during the forward pass, while the link is idle."""
    limit(hosts, link)
    first = len(ends := run.step_ends()) - 1
    while ends[-1] - ends[first] < TIMED_S * min(1.0, run.setup.steps / Setup.steps):
        ends = run.await_steps(len(ends) + 1)
    return (ends[-1] - ends[first]) / (len(ends) - 1 - first)
