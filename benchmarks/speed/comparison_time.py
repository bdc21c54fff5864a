"""`python -m benchmarks.speed.comparison_time`: the time that the choice of a job adds before the first step."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator
from typing import Any

import datasets
import numpy as np
import peft
import pyarrow as pa
import torch
import transformers

from anabranch.frontends.huggingface.script import script_of
from anabranch.identity.comparison import differences
from anabranch.identity.outline import outline_of
from anabranch.job.selection import JobChoice, _first_batches

MODEL, TOKENS, BATCH = "HuggingFaceTB/SmolLM2-135M-Instruct", 64, 8


def table(rows: int) -> datasets.Dataset:
    ids = np.random.default_rng(0).integers(0, 40_000, rows * TOKENS, dtype=np.int32)
    column = pa.ListArray.from_arrays(np.arange(rows + 1, dtype=np.int32) * TOKENS, ids)
    return datasets.Dataset(pa.table({"input_ids": column, "labels": column}), fingerprint="random")


def all_data() -> Iterator[tuple[str, Any]]:
    yield "1,000 rows", table(1000)
    yield "a million rows of `datasets`", table(1_000_000)
    yield "a million rows in a list", table(1000).to_list() * 1000
    yield "a shuffled stream", table(100_000).to_iterable_dataset().shuffle(seed=0)


class Timing(transformers.TrainerCallback):
    def __init__(self, trainer: Any) -> None:
        self._trainer, self.times = trainer, []

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        began, trainer = time.perf_counter(), self._trainer
        script = script_of(trainer, own_data=False)
        outline = outline_of(script, trainer.model, [trainer.optimizer], _first_batches(script, JobChoice(False)))
        differences(outline, outline, "the job")
        self.seconds, self.outline = time.perf_counter() - began, outline

    def on_step_end(self, *_: Any, **__: Any) -> None:
        self.times.append(time.perf_counter())


def main() -> None:
    torch.set_num_threads(1)
    base = transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM"))
    for name, data in all_data():
        with tempfile.TemporaryDirectory() as folder:
            arguments = transformers.TrainingArguments(
                folder, per_device_train_batch_size=BATCH, max_steps=2, save_strategy="no", report_to="none"
            )
            trainer = transformers.Trainer(model, arguments, train_dataset=data)
            trainer.add_callback(timing := Timing(trainer))
            trainer.train()
        steps, outline = timing.seconds / (timing.times[1] - timing.times[0]), timing.outline
        read = f"unchecked {outline.unchecked}, loss {outline.losses}"
        sys.stdout.write(f"{name}: {timing.seconds:.1f} s, or {steps:.1f} steps; {read}\n")


if __name__ == "__main__":
    main()
