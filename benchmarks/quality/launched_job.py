"""Runs one unchanged `trl sft` command alone, and launched on two workers of which one is killed and restarted.

    python -m benchmarks.quality.launched_job --data FOLDER

The folder holds gsm8k_train.jsonl and gsm8k_test.jsonl. Every process has one CPU thread, and time is real. Each loss
is the script's own evaluation after its last step.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import sys
import tempfile
from collections import Counter
from pathlib import Path
from subprocess import Popen
from typing import Any

from benchmarks.common import live, machine

RESULTS = Path(__file__).parents[2] / "docs/results/launched_job.json"
LONGEST = 270  # characters of a problem
EXAMPLES = {"train": 256, "test": 48}
BATCH = 4
SFT = (
    "trl.cli.main sft --model_name_or_path HuggingFaceTB/SmolLM2-135M --use_peft --lora_r 16 --lora_alpha 32 "
    "--lora_target_modules all-linear --learning_rate 5e-4 --num_train_epochs 1 --per_device_train_batch_size 1 "
    f"--gradient_accumulation_steps {BATCH} --eval_strategy epoch --save_strategy no --dtype float32 --use_cpu "
    "--bf16 false --gradient_checkpointing false --report_to none --disable_tqdm true --seed 42"
)
PATIENCE_S = 1800.0


def write_dataset(data: Path, folder: Path) -> None:
    folder.mkdir()
    for part, count in EXAMPLES.items():
        lines = (data / f"gsm8k_{part}.jsonl").read_text("utf-8-sig").splitlines()
        rows = [json.loads(line) for line in lines if line.strip()]
        short = [row for row in rows if len(row["question"] + row["answer"]) <= LONGEST][:count]
        records = [{"prompt": f"{row['question']}\n", "completion": row["answer"]} for row in short]
        (folder / f"{part}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def start(work: Path, name: str, url: str = "") -> Popen[bytes]:
    command = [*SFT.split(), "--dataset_name", str(work / "data"), "--output_dir", str(work / name)]
    launch = ["anabranch", "launch", url, "--name", name, "--", sys.executable, "-m"] if url else []
    return live.start([*launch, *command], work / f"{name}.log")


def result(work: Path, name: str, process: Popen[bytes]) -> dict[str, float]:
    status, log = process.wait(PATIENCE_S), (work / f"{name}.log").read_text()
    if status or not (work / name / "adapter_model.safetensors").exists():
        raise RuntimeError(f"{name} failed:\n{log}")
    return {key: float(re.findall(rf"'{key}': '?([\d.]+)", log)[-1]) for key in ("eval_loss", "train_runtime")}


def merged_examples(run: live.Live) -> dict[str, int]:
    """Count each incarnation's examples. A range that is leased again ends where its next lease begins."""
    counts, owners = Counter[str](), dict[int, str]()
    for event in run.tape("leased"):
        owner = f"{event['reason'].partition(':')[0]}, incarnation {event['incarnation']}"
        for _, _, range_, position in event["leases"]:
            if range_ in owners:
                counts[owners[range_]] -= BATCH - position
            counts[owner] += BATCH - position
            owners[range_] = owner
    return dict(counts)


def launched(work: Path) -> dict[str, Any]:
    with live.run_with({}) as run:
        workers = {name: start(work, name, run.url) for name in "ab"}
        try:
            third = EXAMPLES["train"] // BATCH // 3
            live.until(lambda: len(run.tape("leased")) > third, "a third is leased", PATIENCE_S, [*workers.values()])
            killed = workers["b"]
            os.killpg(killed.pid, signal.SIGKILL)
            live.end([killed])
            workers["b"] = start(work, "b", run.url)
            found = {name: result(work, name, process) for name, process in workers.items()}
        finally:
            live.end([*workers.values()])
        saved = {(work / name / "adapter_model.safetensors").read_bytes() for name in workers}
        return {**found, "examples": merged_examples(run), "same_adapter": len(saved) == 1}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, required=True, help="folder with the GSM8K files")
    parser.add_argument("--keep", type=Path, help="new folder in which to keep the adapters and the logs")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder:
        (work := arguments.keep or Path(folder) / "work").mkdir(parents=True)
        write_dataset(arguments.data, work / "data")
        found = {"launched": launched(work), "alone": result(work, "alone", start(work, "alone"))}
    setup = {"command": SFT, "examples": EXAMPLES, "processor": machine.processor(), "commit": machine.commit()}
    RESULTS.write_text(json.dumps({**setup, "cores": machine.cores(), **found}, indent=2) + "\n")
    sys.stdout.write(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
