"""An ordinary Trainer script, in which MiniLM learns the 77 intents of BANKING77. It knows nothing of Anabranch.

Gradients are real. Each step then waits until its examples' time is used, as if it ran on a device of its own. The
wait lies in the backward pass before the first layer, so DDP can overlap the other layers' all-reduce with it.

The script talks to `runs.py` through files: it creates `NAME.ready`, waits for `go`, writes when its first step
begins to `NAME.first`, appends the end of each step to `NAME.steps`, and writes `NAME.json`.
"""

from __future__ import annotations

import argparse
import csv
import hashlib
import json
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
RATES = {"full": 3e-4, "lora": 4e-3}
POWER_SGD_RANK = 4
SEED = 1


def download(model: str = MODEL) -> None:
    AutoTokenizer.from_pretrained(model)
    AutoModelForSequenceClassification.from_pretrained(model)


def as_device(model: Any, example_s: float) -> None:
    began = [0.0]

    def pad(_module: object, _inputs: object, output: Any) -> None:
        hidden = output[0] if isinstance(output, tuple) else output
        if hidden.requires_grad:
            until = began[0] + example_s * len(hidden)
            hidden.register_hook(lambda _: time.sleep(max(0.0, until - time.monotonic())))

    model.bert.embeddings.register_forward_pre_hook(lambda *_: began.__setitem__(0, time.monotonic()))
    model.bert.encoder.layer[0].register_forward_hook(pad)


def compress(ddp: Any, hook: str) -> None:
    if hook == "bf16":  # DDP refuses the function's own name without NCCL, although Gloo can add bfloat16.
        ddp.register_comm_hook(None, lambda group, bucket: default_hooks.bf16_compress_hook(group, bucket))
    elif hook == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, POWER_SGD_RANK, start_powerSGD_iter=2)  # the earliest allowed
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)


def read(data: Path, part: str) -> list[dict[str, str]]:
    with (data / f"banking77_{part}.csv").open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


class Clock(TrainerCallback):
    def __init__(self, own: Path) -> None:
        self._own, self._has_begun = own, False

    def on_step_begin(self, *_: object, **__: object) -> None:
        if not self._has_begun:
            self._own.with_suffix(".first").write_text(str(time.monotonic()))
        self._has_begun = True

    def on_optimizer_step(self, *_: object, **__: object) -> None:
        with self._own.with_suffix(".steps").open("a") as file:
            file.write(f"{time.monotonic()}\n")


def build(options: argparse.Namespace, own: Path) -> Trainer:
    set_seed(SEED)
    rows, tokenizer = read(options.data, "train"), AutoTokenizer.from_pretrained(MODEL)
    labels = sorted({row["category"] for row in rows})
    model = AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=len(labels))
    as_device(model, options.example_s)
    if options.job == "lora":
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig("SEQ_CLS", r=16, lora_alpha=32, target_modules="all-linear"))

    def collate(chosen: list[dict[str, str]]) -> dict[str, torch.Tensor]:
        texts = [row["text"] for row in chosen]
        batch = tokenizer(texts, truncation=True, max_length=16, padding=True, return_tensors="pt")
        return {**batch, "labels": torch.tensor([labels.index(row["category"]) for row in chosen])}

    class Compression(TrainerCallback):
        def on_train_begin(self, *_: object, **__: object) -> None:
            compress(trainer.model_wrapped, options.hook)

    settings = TrainingArguments(
        str(own), max_steps=options.steps, per_device_train_batch_size=options.batch,
        learning_rate=RATES[options.job], warmup_steps=max(1, options.steps // 20), use_cpu=True, save_strategy="no",
        logging_strategy="no", report_to="none", disable_tqdm=True, remove_unused_columns=False,
        ddp_find_unused_parameters=False,
        # Gloo would mix up the chained all-reduces of several PowerSGD buckets.
        ddp_bucket_cap_mb=1024 if options.hook == "powersgd" else None,
    )  # fmt: skip
    trainer = Trainer(model, settings, collate, rows, callbacks=[Compression(), Clock(own)])
    return trainer


@torch.no_grad()
def score(trainer: Trainer, data: Path) -> dict[str, Any]:
    batch = trainer.data_collator(read(data, "test")[::4])
    output = trainer.model.eval()(**batch)
    accuracy = (output.logits.argmax(1) == batch["labels"]).float().mean().item()
    return {"loss": round(output.loss.item(), 3), "accuracy": round(100 * accuracy, 1)}


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--job", choices=RATES, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True, help="per process")
    parser.add_argument("--example-s", type=float, required=True)
    parser.add_argument("--hook", choices=("", "bf16", "powersgd"), default="")
    parser.add_argument("--files", type=Path, required=True, help="FOLDER/NAME")
    parser.add_argument("--score", action="store_true")
    torch.set_num_threads(1)
    return parser.parse_args()


def timed(trainer: Trainer, own: Path, scores: Callable[[], dict[str, Any]]) -> None:
    own.with_suffix(".ready").write_text(str(os.getpid()))
    while not own.with_name("go").exists():
        time.sleep(0.01)
    began = time.monotonic()
    trainer.train()
    result: dict[str, Any] = {"began": began, "ended": time.monotonic()}
    weights = hashlib.sha256()
    for parameter in trainer.model.parameters():
        weights.update(parameter.detach().numpy())
    os.nice(19)  # Other workers may still be timed.
    own.with_suffix(".json").write_text(json.dumps(result | scores() | {"weights": weights.hexdigest()}))


def main() -> None:
    options = arguments()
    trainer = build(options, options.files)
    timed(trainer, options.files, partial(score, trainer, options.data) if options.score else dict)


if __name__ == "__main__":
    main()
