"""The last two layers of a pretrained MiniLM on BANKING77. The Trainer keeps two checkpoints, and loads its best."""

import json
import sys
from pathlib import Path
from typing import Any

import transformers
import witness

NAME = "sentence-transformers/all-MiniLM-L6-v2"


class Reporter(transformers.TrainerCallback):
    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: dict[str, float], **_: Any) -> None:
        witness.report(evaluation=state.global_step, score=metrics["eval_loss"])


def take_time(module: Any, inputs: Any) -> None:
    if module.training:
        witness.train(len(inputs[0]))


def encoded(part: str) -> list[dict[str, Any]]:
    rows = json.loads(Path(f"data/{part}.json").read_text())
    return [{**tokenizer(text, truncation=True, max_length=16), "label": label} for text, label in rows]


transformers.set_seed(witness.SEED)
tokenizer = transformers.AutoTokenizer.from_pretrained(NAME)
source = "out/best" if "--score" in sys.argv else NAME
model = transformers.AutoModelForSequenceClassification.from_pretrained(source, num_labels=77)
model.bert.embeddings.requires_grad_(False)
model.bert.encoder.layer[:4].requires_grad_(False)
model.classifier.register_forward_pre_hook(take_time)
settings = transformers.TrainingArguments(
    "out",
    max_steps=800,
    per_device_train_batch_size=16,
    per_device_eval_batch_size=64,
    learning_rate=5e-4,
    eval_strategy="steps",
    eval_steps=50,
    save_steps=50,
    save_total_limit=2,
    load_best_model_at_end=True,
    seed=witness.SEED,
    report_to="none",
    disable_tqdm=True,
)
trainer = transformers.Trainer(
    model, settings, train_dataset=encoded("train"), eval_dataset=encoded("test"), processing_class=tokenizer
)
if "--score" in sys.argv:
    sys.stdout.write(f"{trainer.evaluate()['eval_loss']}\n")
    sys.exit()

trainer.add_callback(Reporter())
trainer.train()
trainer.save_model("out/best")
trainer.save_state()
