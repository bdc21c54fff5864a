"""Runs one unchanged `trl sft` command alone, and launched on two workers that share its output folder.

    python -m benchmarks.quality.launched_job --data FOLDER

One worker gets SIGTERM after the first checkpoint and is restarted with `--resume_from_checkpoint`. The host is
killed once. The folder holds gsm8k_train.jsonl and gsm8k_test.jsonl.
Every process has one CPU thread, and time is real.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from subprocess import Popen
from typing import Any

from benchmarks.common import live, machine

RESULTS = Path(__file__).parents[2] / "docs/results/launched_job.json"
LONGEST = 270  # characters of a problem
EXAMPLES = {"train": 192, "test": 24}
MODEL, BATCH, EVERY = "HuggingFaceTB/SmolLM2-135M", 4, 12
SFT = (
    f"trl.cli.main sft --model_name_or_path {MODEL} --use_peft --lora_r 16 --lora_alpha 32 "
    "--lora_target_modules all-linear --learning_rate 5e-4 --num_train_epochs 1 --per_device_train_batch_size 1 "
    f"--gradient_accumulation_steps {BATCH} --eval_strategy steps --eval_steps {EVERY} --save_steps {EVERY} "
    "--save_total_limit 2 --load_best_model_at_end --dtype float32 --use_cpu "
    "--bf16 false --gradient_checkpointing false --report_to none --disable_tqdm true --seed 42"
)
PATIENCE_S, DOWN_S = 1800.0, 10.0


def write_dataset(data: Path, folder: Path) -> None:
    folder.mkdir()
    for part, count in EXAMPLES.items():
        lines = (data / f"gsm8k_{part}.jsonl").read_text("utf-8-sig").splitlines()
        rows = [json.loads(line) for line in lines if line.strip()]
        short = [row for row in rows if len(row["question"] + row["answer"]) <= LONGEST][:count]
        records = [{"prompt": f"{row['question']}\n", "completion": row["answer"]} for row in short]
        (folder / f"{part}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def start(work: Path, name: str, url: str = "", *more: str) -> Popen[bytes]:
    folder = "shared" if url else "alone"
    command = [*SFT.split(), "--dataset_name", str(work / "data"), "--output_dir", str(work / folder), *more]
    launch = ["anabranch", "launch", url, "--name", name, "--", sys.executable, "-m"] if url else []
    return live.start([*launch, *command], work / f"{name}.log")


def result(work: Path, name: str, process: Popen[bytes]) -> dict[str, Any]:
    status, log = process.wait(PATIENCE_S), (work / f"{name}.log").read_text()
    losses = [float(loss) for loss in re.findall(r"'eval_loss': '?([\d.]+)", log)]
    return {"status": status, "eval_losses": losses, "saved_the_model": "Model saved to" in log}


def heldout_loss(work: Path, adapter: Path) -> float:
    """Measure a saved adapter's loss per answer token, without any trainer."""
    import peft
    import torch
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model, total, count = peft.PeftModel.from_pretrained(base, adapter).eval(), 0.0, 0
    for row in map(json.loads, (work / "data/test.jsonl").read_text().splitlines()):
        tokens = tokenizer(row["prompt"] + row["completion"] + tokenizer.eos_token, return_tensors="pt").input_ids
        labels, asked = tokens.clone(), len(tokenizer(row["prompt"]).input_ids)
        labels[:, :asked] = -100
        with torch.no_grad():
            total += model(input_ids=tokens, labels=labels).loss.item() * (tokens.numel() - asked)
        count += tokens.numel() - asked
    return round(total / count, 4)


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
        workers, hosts = {name: start(work, name, run.url) for name in "ab"}, []
        try:
            checkpoint = work / f"shared/checkpoint-{EVERY}"
            live.until((checkpoint / "trainer_state.json").exists, "a checkpoint", PATIENCE_S, [*workers.values()])
            os.kill(int((work / "b.log").read_text().split(maxsplit=1)[0]), signal.SIGTERM)  # the watchdog's line
            workers["b"].wait(PATIENCE_S)
            workers["b-again"] = start(work, "b-again", run.url, "--resume_from_checkpoint", str(checkpoint))
            later = EXAMPLES["train"] // BATCH * 2 // 3
            live.until(lambda: len(run.tape("leased")) > later, "two thirds", PATIENCE_S, [workers["a"]])
            os.kill(run.pid, signal.SIGKILL)
            time.sleep(DOWN_S)
            hosts.append(live.start(["anabranch", "up", "--dir", str(run.directory / "run")], work / "up.log"))
            found: dict[str, Any] = {name: result(work, name, process) for name, process in workers.items()}
            found["host_status"] = hosts[0].wait(PATIENCE_S)
        finally:
            live.end([*workers.values(), *hosts])
        files = sorted(path.name for path in (work / "shared").glob("checkpoint-*"))
        return found | {"examples": merged_examples(run), "checkpoints": files}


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
        for name, folder in (("launched", "shared"), ("alone", "alone")):
            found[name]["heldout_loss"] = heldout_loss(work, work / folder)
    setup = {"command": SFT, "examples": EXAMPLES, "processor": machine.processor(), "commit": machine.commit()}
    RESULTS.write_text(json.dumps({**setup, "cores": machine.cores(), **found}, indent=2) + "\n")
    sys.stdout.write(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
