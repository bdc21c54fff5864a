"""Times a job alone and under DDP."""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common import live
from benchmarks.common.hosts import Host, linked_hosts
from benchmarks.common.latency import delayed
from benchmarks.full_size import project
from benchmarks.full_size.cases import Case, Folders
from benchmarks.full_size.fleet import ROUND_TRIP_S, set_rate
from benchmarks.full_size.results import Row
from benchmarks.full_size.script.reports import GO, Reader

PATIENCE_S = 3600.0
FIRST_STEPS = 3  # DDP builds its buckets in them, and PowerSGD begins.
LEAST_TIMED_STEPS = 2  # of DDP,
LEAST_TIMED_S = 20.0  # whose other steps are extrapolated
SET_UP_LINK = "10gbit"  # DDP's broadcast of the initial model is not timed.


def _as_rank(machine: Host, rank: int, hosts: Sequence[Host]) -> list[str]:
    """Return a prefix with the variables that torchrun sets."""
    group = [f"WORLD_SIZE={len(hosts) - 1}", f"MASTER_ADDR={hosts[1].address}", "MASTER_PORT=29500"]
    return [*machine.prefix, f"RANK={rank}", "LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", *group]


def _start(
    case: Case, folders: Folders, folder: Path, name: str, prefix: Sequence[str] = ()
) -> subprocess.Popen[bytes]:
    variables = [f"MACHINE_NAME={name}", f"PATH={folder}/env/bin:{os.environ['PATH']}", "HF_HUB_OFFLINE=1"]
    within = [*prefix, "env", "-C", str(folder / "project"), *variables]
    command = project.command(case, folders, folder / "reports")
    return live.start_command([*within, *command], folders.logs / f"{name}.log")


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def alone(case: Case, folders: Folders, folder: Path) -> Row:
    reports = folder / "reports"
    [name] = project.write(folder, case, folders)
    (reports / GO).touch()
    typed_at = time.monotonic()
    cpu_before_s = _children_cpu_s()
    script = _start(case, folders, folder, name)
    try:
        status = script.wait()
    finally:
        live.end([script])
        shutil.copytree(reports, folders.logs / reports.name)
    row = {"status": status, "command_s": round(time.monotonic() - typed_at, 1)}
    row["cpu_s"] = round(_children_cpu_s() - cpu_before_s, 1)
    reader = Reader(reports, name)
    if not reader.events("finished"):
        return row | {"error": "the script has failed"}
    seconds = reader.events("finished")[0]["at"] - reader.events("began")[0]["at"]
    row["seconds"] = round(seconds / case.stretch, 1)
    return row | project.score(folder / "project", case, folders)


def ddp(case: Case, folders: Folders, folder: Path) -> Row:
    """Extrapolate from a few steps. The ranks are assumed to divide each evaluation, and to save in no time."""
    job = case.definition
    ends = _ddp_step_ends(case, folders, folder)
    step_s = (ends[-1] - ends[0]) / (len(ends) - 1) / case.stretch
    batch, accumulation = job.part_of_a_step(case.workers)
    steps = job.batches * job.batch / (case.workers * batch * accumulation)
    epoch_s = steps * step_s + job.evaluation_s / case.workers / min(case.speeds)
    return {"seconds": round(case.epochs * epoch_s, 1), "step_s": round(step_s, 3), "timed_steps": len(ends) - 1}


def _ddp_step_ends(case: Case, folders: Folders, folder: Path) -> list[float]:
    reports = folder / "reports"
    names = project.write(folder, case, folders)
    readers = [Reader(reports, name) for name in names]

    def timed_ends() -> list[float]:
        ends = [event["at"] for event in readers[0].events("step")][FIRST_STEPS - 1 :]
        is_enough = len(ends) > LEAST_TIMED_STEPS and ends[-1] - ends[0] >= LEAST_TIMED_S
        return ends if is_enough else []

    with linked_hosts(SET_UP_LINK, case.workers) as hosts, delayed(hosts, ROUND_TRIP_S * case.stretch):
        ranks = []
        try:
            for rank, name in enumerate(names):
                ranks.append(_start(case, folders, folder, name, _as_rank(hosts[1 + rank], rank, hosts)))
            live.until(lambda: all(one.events("ready") for one in readers), "all ranks are ready", PATIENCE_S, ranks)
            set_rate(hosts, case.mbit / (case.definition.scale * case.stretch))
            (reports / GO).touch()
            return live.until(timed_ends, "enough steps are timed", PATIENCE_S, ranks)
        finally:
            live.end(ranks)
