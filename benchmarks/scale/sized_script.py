"""`python train.py trainer|loop EXAMPLES PARAMETERS STEPS`: a regression of any size, for `ten_times.py`.

After its third step, it prints its age in seconds and its peak memory in MB. It crawls while the file `hold` exists.
"""

import json
import os
import resource
import sys
import time
from typing import Any

import psutil
import torch

KIND = sys.argv[1]
EXAMPLES, PARAMETERS, STEPS = map(int, sys.argv[2:])
WIDTH = 200
LAYERS = 10
BATCH = 4
ACCUMULATION = 4
STARTED_STEPS = 3  # A plain loop joins after its first one.


class Rows(torch.utils.data.Dataset[dict[str, torch.Tensor]]):
    def __len__(self) -> int:
        return EXAMPLES

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        x = torch.cos(torch.arange(WIDTH) * (1 + index % 1009))
        return {"x": x, "labels": x.roll(1)}


class Network(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        hidden = max(1, PARAMETERS // (2 * WIDTH * LAYERS))
        self.blocks = torch.nn.ModuleList(
            torch.nn.Sequential(torch.nn.Linear(WIDTH, hidden), torch.nn.GELU(), torch.nn.Linear(hidden, WIDTH))
            for _ in range(LAYERS)
        )

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        for block in self.blocks:
            x = x + block(x)
        return {"loss": torch.nn.functional.mse_loss(x, labels)}


def end_step(step: int) -> None:
    if step == STARTED_STEPS:
        age_s = time.time() - psutil.Process().create_time()
        peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        sys.stdout.write(f"started {json.dumps([age_s, peak_mb])}\n")
    if os.path.exists("hold"):
        time.sleep(1)


def train_with_trainer(model: Network) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Steps(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            end_step(state.global_step)

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    Trainer(model, arguments, train_dataset=Rows(), callbacks=[Steps()]).train()


def train_with_loop(model: Network) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    for number, batch in enumerate(torch.utils.data.DataLoader(Rows(), BATCH, shuffle=True), 1):
        (model(**batch)["loss"] / ACCUMULATION).backward()
        if number % ACCUMULATION == 0:
            optimizer.step()
            optimizer.zero_grad()
            end_step(number // ACCUMULATION)
        if number == ACCUMULATION * STEPS:
            break


torch.manual_seed(0)
network = Network()
{"trainer": train_with_trainer, "loop": train_with_loop}[KIND](network)
torch.save(network.state_dict(), "model.pt")
