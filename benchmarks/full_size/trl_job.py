"""The real `trl sft`: its command, its data from GSM8K, and the figures of the adapter that it trains."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import huggingface_hub

from benchmarks.full_size.cases import Case
from benchmarks.full_size.results import Row

if TYPE_CHECKING:
    from benchmarks.quality.same_model.comparison import Result

MODEL = "HuggingFaceTB/SmolLM2-135M"
ADAPTER = "adapter"
_CALCULATION = re.compile("<<(.*?=)(.*?)>>")  # GSM8K repeats each one for a calculator.
_OPTIONS = (
    f"--model_name_or_path {MODEL} --dataset_name problems --output_dir {ADAPTER} --use_peft --lora_r 64 "
    "--lora_target_modules all-linear --lora_dropout 0 --learning_rate 2e-4 --eval_strategy steps "
    "--save_total_limit 1 --use_cpu --bf16 false --dtype float32 --gradient_checkpointing false"
)


def options(case: Case) -> list[str]:
    job = case.definition
    batch, accumulation = job.part_of_a_step(case.workers if case.method == "ddp" else 1)
    interval = case.epochs * job.batches // job.accumulation // job.pauses
    words = [*_OPTIONS.split(), f"--seed={case.seed}", f"--num_train_epochs={case.epochs}"]
    words += [f"--per_device_train_batch_size={batch}", f"--per_device_eval_batch_size={batch}"]
    words += [f"--gradient_accumulation_steps={accumulation}", f"--eval_steps={interval}", f"--save_steps={interval}"]
    if case.method == "ddp":
        words += ["--ddp_backend=gloo", "--ddp_find_unused_parameters=false", "--ddp_broadcast_buffers=false"]
    if case.compression == "powersgd":
        words.append("--ddp_bucket_cap_mb=1000")  # With Gloo, the hook's steps of several buckets get out of order.
    return words


def _shortest_problems(path: Path, count: int) -> list[dict[str, str]]:
    """Short ones spare the cores. They keep the file's order."""
    problems = [json.loads(line) for line in path.read_text(encoding="utf-8-sig").splitlines()]
    rows = [{"prompt": one["question"] + "\n", "completion": _CALCULATION.sub("", one["answer"])} for one in problems]
    by_length = sorted(range(len(rows)), key=lambda index: sum(map(len, rows[index].values())))
    return [rows[index] for index in sorted(by_length[:count])]


def _first_calculations(path: Path, count: int) -> list[dict[str, str]]:
    """One such as `48/2=24` has about eight tokens, and takes a core a quarter of a problem's time."""
    found = _CALCULATION.findall(path.read_text(encoding="utf-8-sig"))
    return [{"prompt": term, "completion": value} for term, value in found[:count]]


def _splits(case: Case, data: Path) -> dict[str, list[dict[str, str]]]:
    job = case.definition
    read = _first_calculations if job.has_short_examples else _shortest_problems
    return {
        "train": read(data / "gsm8k_train.jsonl", job.batches * job.batch),
        "test": read(data / "gsm8k_test.jsonl", job.held_out_batches * job.batch // job.pauses),
    }


def write_data(project: Path, case: Case, data: Path) -> None:
    """Write the problems, and put the model into the Hub's cache, since the machines have no way to the Hub."""
    huggingface_hub.snapshot_download(MODEL)
    (project / "problems").mkdir(parents=True)
    for name, rows in _splits(case, data).items():
        (project / f"problems/{name}.jsonl").write_text("\n".join(map(json.dumps, rows)))


def judge(project: Path, case: Case, data: Path) -> Result:
    from benchmarks.quality.same_model import trl_sft  # It loads torch.

    splits = _splits(case, data)
    sets = {"training": splits["train"], "held-out": splits["test"], "unrelated": trl_sft.unrelated_texts()}
    return trl_sft.losses_and_chances(*trl_sft.load(project / ADAPTER), sets)


def compare(launch: Row, alone: Sequence[Row]) -> Row:
    """Return the figures of a launch, their tolerances and the names of those that miss them."""
    from benchmarks.full_size import sketches  # Both load torch.
    from benchmarks.quality.same_model import comparison

    launched, *seeds = (comparison.Result(row["figures"], sketches.decode(row["sketch"])) for row in (launch, *alone))
    figures = comparison.figures_of(launched, seeds)
    tolerances = comparison.tolerances_of(seeds)
    return {"figures": figures, "tolerances": tolerances, "misses": comparison.misses(figures, tolerances)}
