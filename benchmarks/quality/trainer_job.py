"""Compares examples/hf_classifier.py alone with the same script on two workers of a run with default settings.

    python -m benchmarks.quality.trainer_job --data FOLDER

The folder holds banking77_train.csv and banking77_test.csv. Every process makes the same number of steps on one CPU
thread, in real time. The run's model is taken from `anabranch export` and loaded with `from_pretrained`.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from benchmarks.common import live, machine
from examples import hf_classifier

RESULTS = Path(__file__).parents[2] / "docs/results/trainer_job.json"
WORKERS = 2


def train(options: list[str], outputs: list[Path]) -> float:
    """Run the example once per output folder, concurrently. Returns the wall time in seconds, including start-up."""
    began = time.monotonic()
    command = [hf_classifier.__name__, *options, "--output"]
    processes = [live.start([*command, str(output)], output.with_suffix(".log")) for output in outputs]
    try:
        for process, output in zip(processes, outputs, strict=True):
            if process.wait() or not (output / "model.safetensors").exists():
                raise RuntimeError(f"{output.name} failed:\n{output.with_suffix('.log').read_text()}")
    finally:
        live.end(processes)
    return round(time.monotonic() - began, 1)


def score(folder: Path, data: Path) -> dict[str, float]:
    model, report = AutoModelForSequenceClassification.from_pretrained(folder, output_loading_info=True)
    if any(report.values()):
        raise RuntimeError(f"{folder} did not load completely: {report}")
    return hf_classifier.evaluate(model, AutoTokenizer.from_pretrained(folder), data / "banking77_test.csv")


def measure(data: Path, steps: int, seed: int, work: Path) -> dict[str, dict[str, Any]]:
    options = ["--train", str(data / "banking77_train.csv"), "--steps", str(steps), "--seed", str(seed)]
    alone_s = train(options, [work / "alone"])
    with live.run_with({}) as run:
        run_s = train([run.url, *options], [work / f"worker{number}" for number in range(WORKERS)])
        for command in (["checkpoint", run.url], ["export", str(run.directory / "run"), str(work / "export")]):
            subprocess.run([sys.executable, "-m", "anabranch", *command], check=True)
        merges = len(run.tape("merged"))
    return {
        "alone": {**score(work / "alone", data), "wall_s": alone_s},
        "two_workers": {**score(work / "export", data), "wall_s": run_s, "merges": merges},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the BANKING77 CSV files")
    parser.add_argument("--steps", type=int, default=150, help="optimizer steps of each process")
    parser.add_argument("--seed", type=int, default=42, help="the script's seed, the same in all processes")
    parser.add_argument("--out", type=Path, default=RESULTS, help="JSON file for the results")
    parser.add_argument("--keep", type=Path, help="new folder in which to keep the models and the workers' logs")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    if arguments.keep is not None:
        arguments.keep.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as work:
        results = measure(arguments.data, arguments.steps, arguments.seed, arguments.keep or Path(work))
    for name, row in results.items():
        sys.stdout.write(
            f"{name:12} test loss {row['loss']:.3f}  accuracy {row['accuracy']:.1%}  {row['wall_s']:.0f} s\n"
        )
    setup = {
        "model": hf_classifier.MODEL,
        "learning_rate": hf_classifier.LEARNING_RATE,
        "batch": hf_classifier.BATCH,
        "steps": arguments.steps,
        "seed": arguments.seed,
        "processor": machine.processor(),
        "cores": machine.cores(),
    }
    arguments.out.write_text(json.dumps({**setup, **results}, indent=2) + "\n")


if __name__ == "__main__":
    main()
