"""Scripts that train several times: `python -m benchmarks.quality.staged_scripts KIND OUT [DATA]`.

Each stage saves its trained tensors as OUT/N.safetensors. Nothing here refers to Anabranch.
"""

from __future__ import annotations

import json
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

MODEL, FOLDS, TINY_JOBS = "HuggingFaceTB/SmolLM2-135M", 3, 50
USUAL: dict[str, Any] = {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
EXAMPLE = Path(__file__).parents[2] / "examples/train.py"


def sorter(width: int) -> torch.nn.Module:
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": 2, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=11, **sizes))  # type: ignore[no-untyped-call]


def folds(out: Path) -> Iterator[torch.nn.Module]:
    rows = runpy.run_path(str(EXAMPLE))["examples"](6000, seed=1)
    for fold in range(FOLDS):
        set_seed(0)
        held_out, trained = rows[fold::FOLDS][:256], [row for n, row in enumerate(rows) if n % FOLDS != fold]
        settings = {"per_device_train_batch_size": 32, "learning_rate": 3e-3, "eval_strategy": "epoch", **USUAL}
        model = sorter(64)
        Trainer(model, TrainingArguments(str(out), **settings), train_dataset=trained, eval_dataset=held_out).train()
        yield model


def tiny_jobs(out: Path) -> Iterator[torch.nn.Module]:
    """The model has 1.3M parameters, so that a copy that the host keeps would show."""
    rows = runpy.run_path(str(EXAMPLE))["examples"](16, seed=1)
    for number in range(TINY_JOBS):
        model, settings = sorter(256), TrainingArguments(str(out), learning_rate=1e-4 * (1 + number), **USUAL)
        Trainer(model, settings, train_dataset=rows).train()
        yield model


def sft_then_dpo(out: Path, data: Path) -> Iterator[torch.nn.Module]:
    """DPO prefers a problem's own answer to another problem's. Its reference is the merged SFT model."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

    train, test = (
        [*map(json.loads, (data / f"{part}.jsonl").read_text().splitlines())] for part in ("train", "test")
    )
    settings = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 4, "num_train_epochs": 1, **USUAL}
    settings |= {"bf16": False, "gradient_checkpointing": False, "eval_strategy": "epoch"}

    def adapter() -> LoraConfig:
        return LoraConfig(r=16, lora_alpha=32, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")

    def pairs(rows: list[dict[str, str]]) -> Dataset:
        others = [row["completion"] for row in (*rows[1:], rows[0])]
        chosen = [{"prompt": row["prompt"], "chosen": row["completion"]} for row in rows]
        return Dataset.from_list([{**one, "rejected": other} for one, other in zip(chosen, others, strict=True)])

    sft = SFTTrainer(
        MODEL,
        SFTConfig(str(out), learning_rate=1e-3, model_init_kwargs={"dtype": torch.float32}, **settings),
        train_dataset=Dataset.from_list(train[:48]),
        eval_dataset=Dataset.from_list(test[:8]),
        peft_config=adapter(),
    )
    sft.train()
    yield sft.model
    dpo = DPOTrainer(
        sft.model.merge_and_unload(),
        args=DPOConfig(str(out), learning_rate=3e-4, **settings),
        train_dataset=pairs(train[48:96]),
        eval_dataset=pairs(test[:8]),
        processing_class=sft.processing_class,
        peft_config=adapter(),
    )
    dpo.train()
    yield dpo.model


def main() -> None:
    kind, out, *data = sys.argv[1], *map(Path, sys.argv[2:])
    out.mkdir(parents=True, exist_ok=True)
    stages: Any = {"folds": folds, "tiny_jobs": tiny_jobs, "sft_then_dpo": sft_then_dpo}[kind]
    for number, model in enumerate(stages(out, *data)):
        trained = {name: one.detach().contiguous() for name, one in model.named_parameters() if one.requires_grad}
        save_file(trained, out / f"{number}.safetensors")


if __name__ == "__main__":
    main()
