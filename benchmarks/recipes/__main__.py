"""Trains each recipe of `script.py` alone and on a host with default settings, and prints one row for each.

python -m benchmarks.recipes [RECIPE ...] [--steps 600] [--speeds 1 1] [--logs FOLDER]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common import live
from benchmarks.recipes import script


def timed(command: list[str], speed: float, log: Path) -> dict[str, float]:
    """Return the script's figures, and the seconds of the whole command."""
    environment = os.environ | {"OMP_NUM_THREADS": "1", script.SPEED_VARIABLE: str(speed)}
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, log.open("w") as errors:
        output = subprocess.run(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True, check=True
        ).stdout
    return json.loads(output.splitlines()[-1]) | {"command_s": time.monotonic() - began}


def row_of(recipe: str, options: argparse.Namespace) -> str:
    """The script alone runs at the same time, since all processes mostly sleep."""
    command = [sys.executable, script.__file__, recipe, str(options.steps)]
    with live.run_with({}, "--stay") as run, ThreadPoolExecutor() as pool:
        launch = [sys.executable, "-m", "anabranch", "launch", run.url, "--ignore", script.SPEED_VARIABLE, "--"]
        logs = [options.logs / f"{recipe}.{number}.log" for number in range(1 + len(options.speeds))]
        commands = [command, *[launch + command] * len(options.speeds)]
        alone, *workers = pool.map(timed, commands, [1.0, *options.speeds], logs)
    gains = [f"{alone[key] / max(worker[key] for worker in workers):.2f}×" for key in ("loop_s", "command_s")]
    figures = [f"{one[key]:.4f}" for key in ("loss", "zeros") for one in (workers[0], alone)]
    return f"| {' | '.join([recipe, *gains, *figures])} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recipes", description=__doc__.partition("\n")[0])
    parser.add_argument("recipes", nargs="*", choices=list(script.RECIPES))
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--speeds", type=float, nargs="+", default=[1.0, 1.0], help="one for each worker")
    parser.add_argument("--logs", type=Path, default=Path("runs/recipes"))
    options = parser.parse_args()
    options.logs.mkdir(parents=True, exist_ok=True)
    sys.stdout.write("| recipe | loop | whole command | held-out loss | alone | zeros | alone |\n")
    sys.stdout.write("| --- | --: | --: | --: | --: | --: | --: |\n")
    for recipe in options.recipes or script.RECIPES:
        sys.stdout.write(row_of(recipe, options) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
