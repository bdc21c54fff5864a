"""An ordinary QLoRA script: a 4-bit language model learns to turn short orders into JSON.

It makes up its own examples, and runs on a GPU or, slowly, on a CPU. To train on your data, replace `make_examples`.
"""

from __future__ import annotations

import argparse
import json
import random
from typing import Any

import torch
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    BitsAndBytesConfig,
    DataCollatorForSeq2Seq,
    Trainer,
    TrainingArguments,
    set_seed,
)

IGNORED = -100  # the label of a token that the loss leaves out
NUMBERS = ["two", "three", "four", "five", "six", "seven", "eight", "nine"]
ITEMS = ["lamp", "chair", "kettle", "ladder", "pillow", "basket", "mirror", "helmet"]
CITIES = ["Oslo", "Lima", "Cairo", "Perth", "Turin", "Osaka", "Quito", "Leeds"]
ORDERS = ["Send {number} {item}s to {city}.", "{city} needs {number} {item}s.", "We owe {city} {number} {item}s."]


def make_examples() -> list[tuple[str, str]]:
    """Return pairs of a prompt and its answer, shuffled in the same way at every call."""
    examples = []
    for count, number in enumerate(NUMBERS, start=2):
        for item in ITEMS:
            for city in CITIES:
                answer = json.dumps({"item": item, "count": count, "to": city})
                for order in ORDERS:
                    prompt = order.format(number=number, item=item, city=city)
                    examples.append((prompt, answer))
    random.Random(0).shuffle(examples)
    return examples


def tokenize(tokenizer: Any, prompt: str, answer: str) -> dict[str, list[int]]:
    """Return one row of the dataset. Only the answer counts in the loss."""
    prompt_ids = tokenizer(prompt + "\n")["input_ids"]
    answer_ids = tokenizer(answer + tokenizer.eos_token, add_special_tokens=False)["input_ids"]
    return {"input_ids": prompt_ids + answer_ids, "labels": [IGNORED] * len(prompt_ids) + answer_ids}


def load_model(name: str) -> Any:
    """Return the model with frozen 4-bit weights and new LoRA adapters, on one device."""
    device = "cpu"
    compute_dtype = torch.float32
    if torch.cuda.is_available():
        device = "cuda:0"
        if torch.cuda.is_bf16_supported(including_emulation=False):
            compute_dtype = torch.bfloat16
    quantization = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=compute_dtype
    )
    model = AutoModelForCausalLM.from_pretrained(name, quantization_config=quantization, device_map=device)
    model = prepare_model_for_kbit_training(model, use_gradient_checkpointing=torch.cuda.is_available())
    adapters = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=16, target_modules="all-linear")
    return get_peft_model(model, adapters)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a hub name or a folder")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--learning-rate", type=float, default=5e-4)
    parser.add_argument("--output-dir", default="out", help="folder for the checkpoints and the adapter")
    arguments = parser.parse_args()

    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    if tokenizer.pad_token is None:
        tokenizer.pad_token = tokenizer.eos_token
    rows = [tokenize(tokenizer, prompt, answer) for prompt, answer in make_examples()]
    settings = TrainingArguments(
        output_dir=arguments.output_dir,
        max_steps=arguments.steps,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=6,
        learning_rate=arguments.learning_rate,
        logging_steps=5,
        save_steps=10,
        save_total_limit=2,
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
    )
    trainer = Trainer(
        model=load_model(arguments.model),
        args=settings,
        train_dataset=rows[32:],
        eval_dataset=rows[:32],
        data_collator=DataCollatorForSeq2Seq(tokenizer, label_pad_token_id=IGNORED),
    )
    trainer.train()
    trainer.save_model(f"{arguments.output_dir}/adapter")
    print(f"held-out loss: {trainer.evaluate()['eval_loss']:.3f}")


if __name__ == "__main__":
    main()
