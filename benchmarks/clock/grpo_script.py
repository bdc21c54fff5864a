"""An ordinary GRPO script, in which LoRA adapters of Pythia-14M learn to use many different characters.

It knows nothing of Anabranch. Each step waits until its completions' time is used, as if a large model had
made them. The script talks to `runs.py` through the files that `script.py` describes.
"""

from __future__ import annotations

import argparse
import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback, set_seed
from trl import GRPOConfig, GRPOTrainer

from benchmarks.clock.script import Clock, timed

MODEL = "EleutherAI/pythia-14m"
GROUP, TOKENS, SCORED = 4, 10, 512


def prompts(data: Path, part: str) -> list[str]:
    lines = (data / f"gsm8k_{part}.jsonl").read_text("utf-8-sig").splitlines()
    return [" ".join(json.loads(line)["question"].split()[:6]) for line in lines]


def variety(completions: list[str], **_: Any) -> list[float]:
    return [float(len(set(text))) for text in completions]


class Padding(TrainerCallback):
    """Lets the time from a generation's start to the optimizer step be that of its completions."""

    def __init__(self, model: Any, example_s: float) -> None:
        self._generate, self._example_s, self._until = model.generate, example_s, 0.0
        model.generate = self.generate

    def generate(self, **named: Any) -> Any:
        self._until = time.monotonic() + self._example_s * len(named["input_ids"])
        return self._generate(**named)

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        time.sleep(max(0.0, self._until - time.monotonic()))


def score(trainer: GRPOTrainer, data: Path) -> dict[str, Any]:
    """Return the mean reward of one sample for each held-out prompt."""
    torch.manual_seed(0)
    tokenizer, model = trainer.processing_class, trainer.model.get_base_model().eval()
    batch = tokenizer(prompts(data, "test")[:SCORED], padding=True, padding_side="left", return_tensors="pt")
    generated = model.generate(**batch, generation_config=trainer.generation_config)
    rewards = variety(tokenizer.batch_decode(generated[:, batch["input_ids"].shape[1] :], skip_special_tokens=True))
    first = next(entry["reward"] for entry in trainer.state.log_history if "reward" in entry)
    return {"reward": round(sum(rewards) / len(rewards), 2), "first_reward": round(first, 2)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--job", choices=["grpo"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True, help="completions per step")
    parser.add_argument("--example-s", type=float, required=True)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--files", type=Path, required=True, help="FOLDER/NAME")
    parser.add_argument("--score", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    set_seed(options.seed)
    tokenizer, model = AutoTokenizer.from_pretrained(MODEL), AutoModelForCausalLM.from_pretrained(MODEL).float()
    tokenizer.pad_token = tokenizer.eos_token
    settings = GRPOConfig(
        str(options.files), max_steps=options.steps, per_device_train_batch_size=8, seed=options.seed,
        gradient_accumulation_steps=options.batch // 8, num_generations=GROUP, max_completion_length=TOKENS,
        learning_rate=1e-3, use_cpu=True, bf16=False, gradient_checkpointing=False, save_strategy="no",
        logging_steps=5, report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = GRPOTrainer(
        model, variety, settings, Dataset.from_dict({"prompt": prompts(options.data, "train")}),
        processing_class=tokenizer, callbacks=[Padding(model, options.example_s), Clock(options.files)],
        peft_config=LoraConfig("CAUSAL_LM", r=16, lora_alpha=32, target_modules="all-linear"),
    )  # fmt: skip
    timed(trainer, options.files, partial(score, trainer, options.data) if options.score else dict)


if __name__ == "__main__":
    main()
