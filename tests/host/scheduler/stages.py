"""A Trainer script with several stages: `stages.py FOLDER NAME`, with a JSON list of `Stage`s in $STAGES.

It appends each stage's result to FOLDER/NAME.jsonl, and waits for files in FOLDER instead of for the clock.
"""

import hashlib
import json
import os
import signal
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

EXAMPLES = 64


@dataclass(frozen=True)
class Stage:
    rate: float = 0.01
    epochs: int = 1
    batch: int = 8
    fold: int | None = None  # begins with a new model, and leaves out this third of the data
    evaluates: bool = False
    best: bool = False  # The first evaluation is the best, and its model is loaded at the end.
    before: str = ""  # a file to wait for before the stage
    during: str = ""  # likewise in this worker's second step
    signal: str = ""  # that this worker sends itself then
    after: str = ""  # a file to wait for after an evaluation


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 4))
        self.numbers = []

    def forward(self, x, labels, number):
        if self.training and torch.is_grad_enabled():
            self.numbers += number.tolist()
        logits = self.layers(x)
        return {"loss": torch.nn.functional.mse_loss(logits, labels), "logits": logits}


def digest(tensors):
    return hashlib.sha256(b"".join(tensors[name].numpy().tobytes() for name in sorted(tensors))).hexdigest()


def await_file(path):
    while not path.exists():
        time.sleep(0.02)


class Cues(TrainerCallback):
    def __init__(self, folder, name, stage, model):
        self._folder, self._name, self._stage, self._model = folder, name, stage, model
        self._steps = 0

    def on_train_begin(self, args, state, control, **kwargs):
        self._model.numbers.clear()

    def on_optimizer_step(self, args, state, control, **kwargs):
        self._steps += 1
        if self._steps == 1:
            (self._folder / f"{self._name} trains").touch()
        if self._steps == 2 and self._stage.during:
            await_file(self._folder / self._stage.during)
        if self._steps == 2 and self._stage.signal:
            os.kill(os.getpid(), getattr(signal, self._stage.signal))

    def on_evaluate(self, args, state, control, **kwargs):
        if self._stage.after:
            (self._folder / f"{self._name} has evaluated").touch()
            await_file(self._folder / self._stage.after)


def train(folder, name, number, stage, model):
    inputs = torch.randn(EXAMPLES, 16, generator=torch.Generator().manual_seed(0))
    rows = [{"x": x, "labels": x[:4].tanh(), "number": place} for place, x in enumerate(inputs)]
    evaluation = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    evaluation |= {"metric_for_best_model": "loss", "greater_is_better": True}
    plain = {"save_strategy": "no", "eval_strategy": "epoch" if stage.evaluates else "no"}
    arguments = TrainingArguments(
        str(folder / name / str(number)),
        per_device_train_batch_size=stage.batch,
        learning_rate=stage.rate,
        num_train_epochs=stage.epochs,
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
        **(evaluation if stage.best else plain),
    )
    data = [row for row in rows if row["number"] % 3 != stage.fold]
    cues = Cues(folder, name, stage, model)
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=rows[:8], callbacks=[cues])
    trainer.train()
    return [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]


def main(folder, name, stages):
    model = Network()  # Every process draws other initial weights.
    for number, stage in enumerate(stages):
        model = model if stage.fold is None else Network()
        if stage.before:
            await_file(folder / stage.before)
        heldout = train(folder, name, number, stage, model)
        result = {"weights": digest(model.state_dict()), "numbers": model.numbers, "drawn": torch.rand(()).item()}
        with (folder / f"{name}.jsonl").open("a") as file:
            file.write(json.dumps(result | {"heldout": heldout}) + "\n")


if __name__ == "__main__":
    torch.seed()
    main(Path(sys.argv[1]), sys.argv[2], [Stage(**one) for one in json.loads(os.environ["STAGES"])])
