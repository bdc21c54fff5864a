"""Compare a launch of the real `trl sft` on SmolLM2-135M with five runs alone.

    python -m benchmarks.quality.same_model.trl_sft DATA FOLDER --on MACHINES

Further options go to `anabranch launch`. Without any, only the runs alone are made, which FOLDER keeps.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional

from benchmarks.quality.same_model import comparison, runs
from benchmarks.quality.same_model.fine_tunings import problems, prose

MODEL = "HuggingFaceTB/SmolLM2-135M"
COMMAND = (
    f"trl sft --model_name_or_path {MODEL} --dataset_name answers --use_peft --learning_rate 1e-3 "
    "--per_device_train_batch_size 1 --gradient_accumulation_steps 8 --num_train_epochs 1 "
    "--use_cpu --bf16 false --dtype float32 --gradient_checkpointing false"
)
ROWS = 384
SCORED = 48
LONGEST = 80  # tokens of a generated answer


def answers(path: Path, count: int) -> list[dict[str, str]]:
    """Half of the answers give only the number, and the others the whole working."""
    rows = []
    for index, problem in enumerate(problems(path, count)):
        working, _, number = problem["answer"].partition("####")
        completion = f"Answer{number}" if index % 2 else f"First {working}"
        rows.append({"prompt": problem["question"] + "\n", "completion": completion})
    return rows


def predict(model: Any, tokenizer: Any, rows: list[dict[str, str]]) -> tuple[float, list[torch.Tensor]]:
    """Return the loss per token of the completions, and the chances of the first four tokens of each."""
    losses = []
    chances = []
    for row in rows:
        prompt = tokenizer(row["prompt"]).input_ids
        completion = tokenizer(row["completion"] + tokenizer.eos_token).input_ids
        logits = model(torch.tensor([prompt + completion[:-1]]), logits_to_keep=len(completion)).logits[0]
        losses.append(functional.cross_entropy(logits, torch.tensor(completion), reduction="none"))
        chances.append(logits[:4].softmax(1))
    return float(torch.cat(losses).mean()), chances


def unrelated_texts() -> list[dict[str, str]]:
    return [{"prompt": "\n", "completion": text[:200]} for text in prose()[::8][:16]]


def load(adapter: Path) -> tuple[Any, Any]:
    """Return the model with this adapter, and its tokenizer."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(MODEL, padding_side="left")
    tokenizer.pad_token = tokenizer.eos_token
    base = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    return PeftModel.from_pretrained(base, adapter).merge_and_unload().eval(), tokenizer


@torch.no_grad()
def losses_and_chances(model: Any, tokenizer: Any, sets: dict[str, list[dict[str, str]]]) -> comparison.Result:
    outputs = {name: predict(model, tokenizer, rows[:SCORED]) for name, rows in sets.items()}
    figures = {f"{name} loss": loss for name, (loss, _) in outputs.items()}
    return comparison.Result(figures, torch.cat(outputs["held-out"][1]).sqrt())


@torch.no_grad()
def judge(adapter: Path, sets: dict[str, list[dict[str, str]]]) -> comparison.Result:
    model, tokenizer = load(adapter)
    figures, predictions = losses_and_chances(model, tokenizer, sets)
    _, chances = predict(model, tokenizer, sets["held-out"][:SCORED])
    short = tokenizer("Answer").input_ids[0]
    figures["short answers"] = float(torch.stack([row[0, short] for row in chances]).mean())
    prompts = tokenizer([row["prompt"] for row in sets["held-out"]], padding=True, return_tensors="pt")
    torch.manual_seed(0)
    generated = model.generate(**prompts, do_sample=True, max_new_tokens=LONGEST)[:, prompts.input_ids.shape[1] :]
    figures["answer length"] = float((generated != tokenizer.eos_token_id).sum() / len(generated))
    return comparison.Result(figures, predictions)


def train(project: Path, seed: int, launcher: list[str], sets: dict[str, list[dict[str, str]]]) -> comparison.Result:
    (project / "answers").mkdir(parents=True, exist_ok=True)
    (project / "answers/train.jsonl").write_text("\n".join(map(json.dumps, sets["training"])))
    command = [*launcher, *COMMAND.split(), "--seed", str(seed), "--output_dir", "adapter"]
    subprocess.run(command, cwd=project, check=True, stdout=sys.stderr)
    return judge(project / "adapter", sets)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="folder with GSM8K")
    parser.add_argument("folder", type=Path, help="folder for the projects, outside any repository")
    options, of_launch = parser.parse_known_args()
    torch.set_num_threads(1)
    os.environ.update(OMP_NUM_THREADS="1", PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    sets = {
        "training": answers(options.data / "gsm8k_train.jsonl", ROWS),
        "held-out": answers(options.data / "gsm8k_test.jsonl", SCORED),
        "unrelated": unrelated_texts(),
    }
    alone = []
    for seed in runs.SEEDS_ALONE:
        kept = options.folder / f"alone-{seed}.pt"
        if not kept.exists():
            torch.save(tuple(train(kept.with_suffix(""), seed, [], sets)), kept)
        alone.append(comparison.Result(*torch.load(kept, weights_only=True)))
    tolerances = comparison.tolerances_of(alone)
    sys.stdout.write(json.dumps({"alone": [run.figures for run in alone], "tolerances": tolerances}) + "\n")
    if not of_launch:
        return 0
    launched = train(options.folder / "launched", runs.SEEDS[0], ["anabranch", "launch", *of_launch, "--"], sets)
    figures = comparison.figures_of(launched, alone)
    missed = comparison.misses(figures, tolerances)
    sys.stdout.write(json.dumps({"launched": figures, "misses": missed}) + "\n")
    return int(bool(missed))


if __name__ == "__main__":
    sys.exit(main())
