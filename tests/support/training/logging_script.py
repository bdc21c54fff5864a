"""`python train.py trainer|loop [fails]`: a regression that prints its own figures, as lines of JSON.

Its steps are slow until the file PACE_FILE exists. With `fails`, the Trainer fails at its last save, and the loop at
its 100th step.
"""

import json
import os
import sys
import time

import torch

STEPS = 120
OFFSET = 100  # Beside it, the noise of one step's loss is small.
FAILS = "fails" in sys.argv

torch.manual_seed(0)
inputs = torch.randn(2048, 4)
rows = [{"x": x, "labels": x.sum(0, keepdim=True) + torch.randn(1)} for x in inputs]


class Net(torch.nn.Linear):
    def forward(self, x, labels):
        if self.training:
            time.sleep(0.02 if os.path.exists(os.environ["PACE_FILE"]) else 0.4)
        return {"loss": (super().forward(x) - labels).square().mean() + OFFSET}


def say(figures):
    print("figures", json.dumps(figures), flush=True)  # noqa: T201


def train_with_trainer(model):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Saying(TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            say(logs)

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        learning_rate=0.01,
        gradient_accumulation_steps=2,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=STEPS // 2,
        save_strategy="no",
        report_to="tensorboard",
        disable_tqdm=True,
        use_cpu=True,
    )
    held_out = {"near": rows[:32], "far": rows[32:64]}
    Trainer(model, arguments, train_dataset=rows[64:], eval_dataset=held_out, callbacks=[Saying()]).train()


def train_with_loop(model):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for number, batch in enumerate(torch.utils.data.DataLoader(rows[: 16 * STEPS], 8, shuffle=True), 1):
        (model(**batch)["loss"] / 2).backward()
        if number % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        if FAILS and number == 200:
            raise ZeroDivisionError("the script's own error")
    model.eval()
    with torch.no_grad():
        say({"loss": model(**torch.utils.data.default_collate(rows))["loss"].item()})


net = Net(4, 1)
{"trainer": train_with_trainer, "loop": train_with_loop}[sys.argv[1]](net)
torch.save(net.state_dict(), "missing/model.pt" if FAILS else "model.pt")
