"""A `Trainer` script with FSDP2: `torchrun ... sharded_trainer.py sharded|plain FOLDER NAME OPTIONS`.

Accelerate selects FSDP only for accelerators. This script selects it for CPU ranks, and all else is as on GPUs.
"""

import json
import os
import sys
import time
from pathlib import Path

import accelerate
import torch
import transformers

from tests.support.training.job_scripts import wait_at_gate
from tests.support.training.tiny_llama import SIZES

EXAMPLES = 96


def allow_fsdp_on_cpus():
    usual = accelerate.state.AcceleratorState.__init__

    def init(state, *args, fsdp_plugin=None, **named):
        usual(state, *args, fsdp_plugin=fsdp_plugin, **named)
        if (fsdp_plugin := fsdp_plugin or vars(state).get("fsdp_plugin")) is not None:
            state.distributed_type, state.fsdp_plugin = accelerate.DistributedType.FSDP, fsdp_plugin

    accelerate.state.AcceleratorState.__init__ = init


def main(_, folder, name, options):
    options, rank = {"gate": ""} | json.loads(options), os.environ.get("RANK", "")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    allow_fsdp_on_cpus()
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))
    rows = [{"input_ids": (ids := [n, *range(100 + n % 4, 108 + n % 4)]), "labels": ids} for n in range(EXAMPLES)]

    def collate(examples):
        time.sleep(0.02 * len(examples))
        return transformers.default_data_collator(examples)

    arguments = transformers.TrainingArguments(
        f"{folder}/{name}",
        num_train_epochs=2,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=3e-3,
        eval_strategy="epoch",
        save_strategy="epoch",
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        fsdp=True,
        fsdp_config={"version": 2},
    )
    trainer = transformers.Trainer(model, arguments, collate, rows, rows[:16])
    wait_at_gate(options)
    trainer.train()
    trainer.save_model()
    kinds = sorted({type(one).__name__ for one in model.parameters()})
    result = {"step": trainer.state.global_step, "loss": trainer.evaluate()["eval_loss"], "kinds": kinds}
    Path(folder, f"{name}{rank}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
