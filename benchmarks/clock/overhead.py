"""Time what a second launch of a small job adds before its first step and after its last, beside the script alone.

    python -m benchmarks.clock.overhead [--commit COMMIT]

It takes three minutes, and writes its table in docs/design/speed.md. It needs root and the programs of `machines.py`.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from statistics import median

from benchmarks.clock import machines, releases
from benchmarks.clock.releases import ROOT
from benchmarks.common import machine
from benchmarks.common.tables import markdown, rewrite

RESULTS = ROOT / "docs/results/overhead.json"
PAGE = ROOT / "docs/design/speed.md"
LINK = "100mbit"
ROUND_TRIP_MS = 20
REPETITIONS = 3
ALONE = "alone"
#: Each row of the table is the time between two moments.
SPANS = {
    "until the script starts": ("typed", "started"),
    "its imports and its model": ("started", "loaded"),
    "its first step, with joining": ("loaded", "first step"),
    "saving, with the last merge": ("last step", "saved"),
    "exiting and fetching": ("saved", "ended"),
}
ADDED = {
    "**added until the first step ends**": ("typed", "first step"),
    "**added after the last step**": ("last step", "ended"),
}
_TWO_GPUS = "#!/bin/sh\necho '0, 580, 0, 24000, 0, GPU-0'; echo '1, 580, 0, 24000, 0, GPU-1'\n"

Moments = dict[str, float]


def _time_command(command: Sequence[str], project: Path, reports: Path) -> Moments:
    """Return the seconds after which the slowest worker has reached each moment."""
    typed_at = time.monotonic()
    done = subprocess.run([*command, "python", "train.py", reports], cwd=project, capture_output=True, text=True)
    moments = {"typed": typed_at, "ended": time.monotonic()}
    if done.returncode:
        raise RuntimeError(f"the command has ended with status {done.returncode}:\n{done.stdout}{done.stderr}")
    (project / "model.pt").unlink()
    for report in reports.iterdir():
        for name, moment in json.loads(report.read_text()).items():
            moments[name] = max(moment, moments.get(name, 0.0))
        report.unlink()
    return {name: round(moment - typed_at, 2) for name, moment in moments.items()}


def measure(package: Path) -> dict[str, list[Moments]]:
    """Run the commands in turn. Each one's first run installs Anabranch, and does not count."""
    with machines.network(2, LINK, ROUND_TRIP_MS) as net:
        nvidia_smi = net.folder / "bin/nvidia-smi"
        nvidia_smi.write_text(_TWO_GPUS)
        nvidia_smi.chmod(0o755)
        reports = net.folder / "reports"
        reports.mkdir()
        laptop = [*net.on_laptop, f"PYTHONPATH={package}", f"HOME={net.folder}"]
        launch = [*laptop, "python", "-m", "anabranch", "launch"]
        commands = {
            ALONE: laptop,
            "`--per-gpu`": [*launch, "--per-gpu", "--"],
            "`--on`": [*launch, "--on", ",".join(net.machines), "--python", str(net.python), "--"],
        }
        projects = {name: net.folder / f"project-{number}" for number, name in enumerate(commands)}
        for project in projects.values():
            project.mkdir()
            shutil.copy(ROOT / "benchmarks/clock/small_script.py", project / "train.py")
        runs: dict[str, list[Moments]] = {name: [] for name in commands}
        for _ in range(1 + REPETITIONS):
            for name, command in commands.items():
                runs[name].append(_time_command(command, projects[name], reports))
    return {name: timed[1:] for name, timed in runs.items()}


def table(runs: Mapping[str, Sequence[Moments]]) -> str:
    def seconds(name: str, span: tuple[str, str]) -> float:
        return median(moments[span[1]] - moments[span[0]] for moments in runs[name])

    lines = [["seconds", *runs]]
    for label, span in SPANS.items():
        lines.append([label, *(f"{seconds(name, span):.1f}" for name in runs)])
    for label, span in ADDED.items():
        added = [f"{seconds(name, span) - seconds(ALONE, span):.1f}" for name in runs if name != ALONE]
        lines.append([label, "–", *added])
    return markdown(lines)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", help="time this commit's package instead; not published")
    options = parser.parse_args(arguments)
    if os.geteuid() != 0 or machines.missing_programs():
        parser.error(f"the machines need root and these programs: {', '.join(machines.PROGRAMS)}")
    os.environ["OMP_NUM_THREADS"] = "1"
    with releases.checked_out(options.commit) if options.commit else nullcontext(ROOT) as package:
        runs = measure(package)
    sys.stdout.write(table(runs) + "\n")
    if not options.commit:
        results = {"processor": machine.processor(), "cores": machine.cores(), "commit": machine.commit()}
        RESULTS.write_text(json.dumps(results | {"runs": runs}, indent=1) + "\n")
        rewrite(PAGE, table(runs), "overhead")


if __name__ == "__main__":
    main()
