"""Trains a public script alone or on three machines, one of which is killed. It prints one row for each run.

    python -m benchmarks.pretraining CLONES PACKAGES nanoGPT llama2.c nanochat --mbit 0 1000 100

CLONES has a clone of each script, and PACKAGES what they import besides this environment's packages. A rate of 0
stands for the run alone. The machines need root, iproute2, OpenSSH and rsync.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.common import live, ssh_machines
from benchmarks.common.checkout import ROOT
from benchmarks.full_size.cases import Case
from benchmarks.full_size.fleet import fleet_for
from benchmarks.pretraining import padding
from benchmarks.pretraining.scripts import ACCUMULATION, SCRIPTS, STEPS

PATIENCE_S = 900.0
KILLED_AFTER = STEPS * ACCUMULATION * 0.3  # batches of all workers
UNCOMPILED = "TORCHDYNAMO_DISABLE=1"  # nanochat has no option for that.


class PaddedBatch(NamedTuple):
    ended_at: float
    machine: str
    process: int


class ScriptTrial:
    """A copy of one clone with its data, in a folder that is also the user's home and has the environment `env`."""

    def __init__(self, name: str, folder: Path, options: argparse.Namespace) -> None:
        self.log = options.logs / f"{name}.log"
        self.clone = folder / name
        self.script = SCRIPTS[name]
        self.python = str(folder / "env/bin/python")
        self.in_clone = ["env", "-C", str(self.clone), f"HOME={folder}", "OMP_NUM_THREADS=1"]
        self._home = folder
        [self._packages] = folder.glob("env/lib/*/site-packages")
        shutil.copytree(options.clones / name, self.clone)
        shutil.copy(padding.__file__, self._packages)
        (self._packages / "more.pth").write_text(
            f"{options.packages.absolute()}\nimport padding; padding.install()\n"
        )
        self.script.prepare(self.clone, folder, [*self.in_clone, self.python])

    def batches(self) -> list[PaddedBatch]:
        file = self._packages / padding.BATCHES
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [PaddedBatch(float(end), machine, int(process)) for end, machine, process in map(str.split, lines)]

    def result(self, process: subprocess.Popen[bytes]) -> dict[str, Any]:
        if process.wait(PATIENCE_S):
            raise RuntimeError(f"the command has failed: see {self.log}")
        batches = self.batches()
        seconds = batches[-1].ended_at - batches[0].ended_at + padding.BATCH_S
        return {"seconds": round(seconds, 1), "loss": round(self.script.held_out_loss(self.clone, self._home), 4)}


def alone(name: str, folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    ssh_machines.make_environment(folder)
    trial = ScriptTrial(name, folder, options)
    command = [*trial.in_clone, UNCOMPILED, trial.python, *shlex.split(trial.script.command)]
    return trial.result(live.start_command(command, trial.log))


def launched(name: str, mbit: int, folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    with fleet_for(Case("launch", "trl-sft", 1, mbit=mbit, speeds=(1.0,) * 3, laptop_mbit=mbit), folder) as fleet:
        network = fleet.network
        trial = ScriptTrial(name, folder, options)
        trial.log = trial.log.with_stem(f"{name}-{mbit}")
        record = trial.clone / ".anabranch/1"
        launch = ["anabranch", "launch", "--on", ",".join(network.machines), "--python", trial.python, "--trust"]
        command = [*launch, "--", UNCOMPILED, "python", *shlex.split(trial.script.command)]
        launcher = live.start(command, trial.log, prefix=[*network.on_laptop, *trial.in_clone, f"PYTHONPATH={ROOT}"])

        def is_due() -> bool:
            network.share_kernels()
            return len(trial.batches()) > KILLED_AFTER

        try:
            live.until(is_due, "a machine can be killed", PATIENCE_S, [launcher])
            host = json.loads((record / "launch.json").read_text())["host_on"]
            victim = [batch for batch in trial.batches() if batch.machine != host][-1]
            os.kill(victim.process, signal.SIGKILL)
            row = trial.result(launcher)
        finally:
            live.end([launcher])
            shutil.copytree(record / "logs", trial.log.with_suffix(""), dirs_exist_ok=True)
        later = [one for one in trial.batches() if one.machine == victim.machine and one.process != victim.process]
        account = json.loads((record / "summary.json").read_text())["run"]
        return row | {
            "reported": round(account["job"]["speedup"], 2),
            "lockstep": account["shown"]["job"]["lockstep"],
            "batches_after_return": len(later),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clones", type=Path)
    parser.add_argument("packages", type=Path)
    parser.add_argument("scripts", nargs="+", choices=SCRIPTS)
    parser.add_argument("--mbit", type=int, nargs="+", default=[0, 1000, 100])
    parser.add_argument("--logs", type=Path, default=Path("runs/pretraining"))
    options = parser.parse_args()
    options.logs.mkdir(parents=True, exist_ok=True)
    for name, mbit in product(options.scripts, options.mbit):
        with tempfile.TemporaryDirectory() as folder:
            row = launched(name, mbit, Path(folder), options) if mbit else alone(name, Path(folder), options)
        sys.stdout.write(json.dumps({"script": name, "mbit": mbit} | row) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The namespaces must be removed.
    main()
