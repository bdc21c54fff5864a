"""Time the README's command from a laptop with a slow link, and rewrite its tables in the manual.

    python -m benchmarks.clock.laptop --data FOLDER

It takes ten minutes, and needs root, BANKING77 in the folder, and the programs that `machines.py` names.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks.clock import __main__ as clock
from benchmarks.clock import machines, releases, runs, tables
from benchmarks.clock.releases import ROOT
from benchmarks.clock.runs import Row, Setup
from benchmarks.common import live, machine
from benchmarks.common.hosts import traffic


class Run(NamedTuple):
    method: str  # `alone`, `ddp`, `limit`, `default`, or `local` for --host-on local
    machines: int


PLAN = [Run("alone", 1), Run("default", runs.WORKERS), Run("ddp", runs.WORKERS)]
ON_REQUEST = [Run("limit", 2), Run("local", 2), Run("limit", 4), Run("default", 4), Run("local", 4)]


def measure_links() -> Row:
    with machines.network(2) as net:
        return {
            "laptop": machines.measure(net, net.laptop, "m1", 10_000_000),
            "machines": machines.measure(net, net.machines["m2"], "m1", 100_000_000),
        }


def _write_project(project: Path) -> None:
    package = project / "benchmarks/clock"
    package.mkdir(parents=True)
    shutil.copy(ROOT / "benchmarks/clock/script.py", package)
    shutil.copy(ROOT / "benchmarks/clock/laptop_script.py", project / "train.py")


def _arguments(setup: Setup, files: Path) -> list[str]:
    arguments = [f"--data={setup.data}", f"--job={clock.JOB}", f"--steps={setup.steps}", f"--batch={runs.BATCH}"]
    return [*arguments, f"--example-s={setup.example_s}", f"--files={files}"]


def alone(setup: Setup) -> Row:
    """Time the same script on the user's own machine, from its start until it has saved its model."""
    with runs.scripts(setup, "alone") as scripts:
        project = scripts.folder / "project"
        _write_project(project)
        (scripts.folder / "go").touch()
        command = ["train", *_arguments(setup, scripts.folder)]
        began = time.monotonic()
        scripts.processes.append(
            live.start(command, scripts.folder / "alone.log", prefix=["env", "-C", str(project)])
        )
        if status := scripts.processes[0].wait(runs.PATIENCE_S):
            raise RuntimeError(f"the script ended with status {status}")
        row: Row = {"command_s": round(time.monotonic() - began, 1)}
        [result] = scripts.folder.glob("*.json")
        return row | runs.summary([runs.result_of(result) | _score(project / "model", setup)])


def measure(setup: Setup, run: Run) -> Row:
    if run.method == "alone":
        return alone(setup)
    if run.method == "ddp":  # With bf16 it is fastest on the machines' links. It does not use the laptop's.
        return runs.ddp(setup, clock.JOB, machines.FAST_LINK, "bf16")[0]
    if run.method == "limit":
        return runs.limit(setup, clock.JOB, run.machines)
    return launch(setup, run)


def launch(setup: Setup, run: Run) -> Row:
    with machines.network(run.machines) as net, runs.scripts(setup, f"{run.method} {run.machines}") as scripts:
        project = scripts.folder / "project"
        _write_project(project)
        files = net.folder / "files"
        files.mkdir()
        options = ["--on", ",".join(net.machines), "--python", str(net.python)]
        if run.method == "local":
            options += ["--host-on", "local"]
        command = ["anabranch", "launch", *options, "--", "python", "train.py", *_arguments(setup, files)]
        prefix = [*net.on_laptop, f"PYTHONPATH={ROOT}", "env", "-C", str(project)]
        began = time.monotonic()
        scripts.processes.append(live.start(command, scripts.folder / "launcher.log", prefix=prefix))
        live.until(lambda: len(list(files.glob("*.ready"))) == run.machines, "all are ready", 600, scripts.processes)
        (files / "go").touch()
        ready_s = time.monotonic() - began
        if status := scripts.processes[0].wait(runs.PATIENCE_S):
            raise RuntimeError(f"the launcher ended with status {status}")
        row: Row = {"command_s": round(time.monotonic() - began, 1), "ready_s": round(ready_s, 1)}
        row["host_on"] = json.loads((project / ".anabranch/1/launch.json").read_text())["host_on"]
        row["laptop_mb"] = round(sum(traffic(net.laptop)) / 1e6)
        workers = [runs.result_of(files / str(number)) for number in range(1, run.machines + 1)]
        workers[0] |= _score(project / "model", setup)
        return row | runs.summary(workers)


def _score(folder: Path, setup: Setup) -> Row:
    """Evaluate the model that has come back to the laptop."""
    from safetensors.torch import load_file

    from benchmarks.clock import script

    options = argparse.Namespace(data=setup.data, job=clock.JOB, steps=1, batch=1, example_s=0.0, hook="")
    trainer = script.build(options, folder.with_name("scoring"))
    trainer.model.load_state_dict(load_file(folder / "model.safetensors"))
    assert setup.data is not None
    return script.score(trainer, setup.data)


def _options(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the BANKING77 files")
    parser.add_argument("--steps", type=int, default=Setup.steps, help="another number is not published")
    parser.add_argument(
        "--only", nargs="+", metavar="RUN", help="such as default:2, local:2 or limit:4; not published"
    )
    parser.add_argument("--keep", type=Path, help="folder in which to keep the logs")
    options = parser.parse_args(arguments)
    clock.check_data(parser, options.data)
    if os.geteuid() != 0 or machines.missing_programs():
        parser.error(f"the machines need root and these programs: {', '.join(machines.PROGRAMS)}")
    return options


def main(arguments: list[str] | None = None) -> None:
    options = _options(arguments)
    os.environ.update(OMP_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false")
    from benchmarks.clock import script

    script.download()  # The namespaces cannot reach the hub.
    releases.warm_up(ROOT)
    os.environ["HF_HUB_OFFLINE"] = "1"
    setup = Setup(options.data.absolute(), options.steps, keep=options.keep)
    results: Row = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
    results |= {"steps": setup.steps, "example_s": setup.example_s, "links": measure_links(), "rows": []}
    sys.stderr.write(json.dumps(results) + "\n")
    chosen = PLAN
    if options.only:
        chosen = [run for run in PLAN + ON_REQUEST if f"{run.method}:{run.machines}" in options.only]
    for run in chosen:
        results["rows"].append(run._asdict() | measure(setup, run))
        sys.stderr.write(json.dumps(results["rows"][-1]) + "\n")
    if not options.only and setup.steps == Setup.steps:
        clock.LAPTOP_RESULTS.write_text(json.dumps(results, indent=1) + "\n")
        clock.publish()
        sys.stdout.write(tables.from_laptop(results["rows"]) + "\n")


if __name__ == "__main__":
    main()
