"""Trains one of the fine-tunings with the real Trainer. Each worker runs in a folder that is named by its number.

python trainer_script.py CLASS DATA SEED SPEED...
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import torch
from transformers import Trainer, TrainingArguments

from benchmarks.quality.same_model import fine_tunings
from benchmarks.quality.workloads import WARMUP, Folders

EXAMPLE_S = 0.03  # A sleep stands in for a GPU, because the planner would not use more workers than there are cores.


def main(name: str, data: str, seed: str, *speeds: str) -> None:
    job = getattr(fine_tunings, name)(Folders(Path(data)))
    model = job.model()
    examples = job.dataset(job.steps)

    def sleep(_module: Any, inputs: Any) -> None:
        time.sleep((len(speeds) - 1) * EXAMPLE_S * len(inputs[0]) / float(speeds[int(Path.cwd().name)]))

    class OrderedTrainer(Trainer):
        def _get_train_sampler(self, *_: Any) -> Any:
            return job.sampler(examples)

    model.get_input_embeddings().register_forward_pre_hook(sleep)
    arguments = TrainingArguments(
        "out",
        max_steps=job.steps,
        per_device_train_batch_size=job.batch // job.accumulation,
        gradient_accumulation_steps=job.accumulation,
        learning_rate=job.learning_rate,
        warmup_steps=round(WARMUP * job.steps),
        seed=int(seed),
        save_strategy="no",
        use_cpu=True,
    )
    OrderedTrainer(model, arguments, job.collate, examples).train()
    torch.save(model.state_dict(), "weights.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
