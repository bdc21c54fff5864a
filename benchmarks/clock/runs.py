"""Runs `script.py` alone, under DDP and under `anabranch launch`. Each function returns a row of results.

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
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from anabranch.spec import RoundsSpec
from benchmarks.common import live
from benchmarks.common.hosts import Host, linked_hosts, traffic

Row = dict[str, Any]

BATCH = 32
WORKERS = 2
FIRST_STEPS = 2  # DDP builds its buckets in them, and PowerSGD may not compress them.
TIMED_STEPS = 2  # that tell how long DDP would take
LONGEST_S = 900.0  # A longer job under DDP is extrapolated.
APART_S = 2.7  # between the starts of copies, so that they compute at different times
PATIENCE_S = 1800.0
SHORTER = (0.7, 0.85)  # shares of the job's steps


@dataclass(frozen=True)
class Setup:
    data: Path | None
    steps: int = 100
    example_s: float = 0.06  # on a worker of speed 1
    keep: Path | None = None  # a folder for the logs
    script: str = "benchmarks.clock.script"
    launch_options: tuple[str, ...] = ()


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
        options = ["--name", f"w{own.name}", "--ignore", "example-s", "--ignore", "score", *setup.launch_options]
        launch = ["anabranch", "launch", url, *options, "--", sys.executable, "-m"] if url else []
        sizes = [f"--steps={setup.steps}", f"--batch={batch}", f"--example-s={setup.example_s / speed}"]
        data = [f"--data={setup.data}"] if setup.data else []
        script = [setup.script, *data, f"--job={job}", f"--files={own}", *sizes, *flags]
        self.processes.append(live.start([*launch, *script], own.with_suffix(".log"), prefix=prefix))

    def await_ready(self) -> None:
        count = len(self.processes)
        live.until(lambda: len(list(self.folder.glob("*.ready"))) == count, "all are ready", 600, self.processes)

    def go(self) -> float:
        self.await_ready()
        (self.folder / "go").touch()
        return time.monotonic()

    def step_ends(self, number: int = 0) -> list[float]:
        return _step_ends(self.folder / str(number))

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
            found.append(result_of(self.folder / str(number)))
        return found


def _step_ends(own: Path) -> list[float]:
    path = own.with_suffix(".steps")
    return [float(line.split()[0]) for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def result_of(own: Path) -> Row:
    """Read the files of the script whose `--files` was `own`."""
    result = json.loads(own.with_suffix(".json").read_text())
    ends = _step_ends(own)
    began = result.pop("began")
    ended = result.pop("ended")
    times = {"seconds": ended - began, "after_s": ended - ends[-1]}
    if own.with_suffix(".first").exists():
        first = float(own.with_suffix(".first").read_text())
        times |= {"before_s": first - began, "within_s": ends[-1] - first}
    return {key: round(value, 2) for key, value in times.items()} | {"steps": len(ends)} | result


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
                shutil.copytree(folder, setup.keep / f"{name} {Path(folder).name}")


def summary(workers: Sequence[Row]) -> Row:
    if len({worker.pop("weights") for worker in workers}) > 1:
        raise RuntimeError("the workers ended with different weights")
    scores = {key: workers[0].pop(key) for key in ("loss", "accuracy")}
    return {"seconds": max(worker["seconds"] for worker in workers), **scores, "workers": list(workers)}


def alone(setup: Setup, job: str) -> Row:
    with scripts(setup, f"alone {job}") as run:
        run.start(job, BATCH, 1.0, "--score")
        run.go()
        return summary(run.results())


def limit(setup: Setup, job: str, count: int = WORKERS) -> Row:
    """Train each worker's part of the batch without any communication."""
    with scripts(setup, f"limit {job}") as run:
        for _ in range(count):
            run.start(job, BATCH // count)
        run.go()
        workers = [{key: value for key, value in one.items() if key != "weights"} for one in run.results()]
    return {"seconds": max(worker["seconds"] for worker in workers), "workers": workers}


def launch(setup: Setup, job: str, link: str, package: Path) -> Row:
    """`package` is the folder with the release that runs."""
    within = "env", "-C", str(package)
    with (
        linked_hosts(link, WORKERS) as hosts,
        live.run_with({}, "--host", hosts[0].address, "--stay", prefix=(*hosts[0].prefix, *within)) as host,
        scripts(setup, f"launch {job} {link}") as run,
    ):
        for number, machine in enumerate(hosts[1:]):
            run.start(job, BATCH, 1.0, *["--score"] * (number == 0), prefix=(*machine.prefix, *within), url=host.url)
        run.go()
        try:
            row = summary(run.results())
        finally:
            shutil.copy(host.directory / "log", run.folder / "host.log")
            shutil.copy(host.directory / "run" / "tape.jsonl", run.folder)
        chosen = [event["value"] for event in host.tape("set") if event["key"] == "rounds.inner_steps"]
        row["inner_steps"] = chosen[-1] if chosen else RoundsSpec().inner_steps
        row["sent_mb"], row["received_mb"] = (round(count / 1e6) for count in traffic(hosts[-1]))
    return row


def ddp(setup: Setup, job: str, link: str, hook: str, copies: int = 1) -> list[Row]:
    """Several `copies` run at the same time, each on a network of its own."""
    with ExitStack() as stack:
        started = []
        for _ in range(copies):
            hosts = stack.enter_context(linked_hosts(link, WORKERS))
            started.append(run := stack.enter_context(scripts(setup, f"ddp {job} {link} {hook}")))
            for rank, machine in enumerate(hosts[1:]):
                flags = [f"--hook={hook}", *["--score"] * (rank == 0)]
                run.start(job, BATCH // WORKERS, 1.0, *flags, prefix=as_rank(machine, rank, hosts))
        for run in started:
            run.await_ready()
        began = []
        for run in started:
            time.sleep(APART_S if began else 0.0)
            began.append(run.go())
        return [_ddp_result(*one) for one in zip(started, began, strict=True)]


def _ddp_result(run: Scripts, began: float) -> Row:
    ends = run.await_steps(FIRST_STEPS + TIMED_STEPS)
    step_s = (ends[-1] - ends[FIRST_STEPS - 1]) / (len(ends) - FIRST_STEPS)
    if (seconds := ends[-1] - began + (run.setup.steps - len(ends)) * step_s) > LONGEST_S:
        return {"seconds": round(seconds), "is_extrapolated": True}
    return summary(run.results())


def as_rank(machine: Host, rank: int, hosts: Sequence[Host]) -> list[str]:
    """Return a prefix with the variables that torchrun sets."""
    group = [f"WORLD_SIZE={len(hosts) - 1}", f"MASTER_ADDR={hosts[1].address}", "MASTER_PORT=29500"]
    return [*machine.prefix, f"RANK={rank}", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", *group]
