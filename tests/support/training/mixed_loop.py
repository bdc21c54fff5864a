"""A loop with optional habits of ordinary scripts: `python mixed_loop.py PATTERN...`. It never calls Anabranch.

Its model has parameters whose gradients are known, so that each file shows what has been trained into it:

- `odometer` rises by 1 in each epoch. The validation loss is its distance from `BEST_EPOCH`.
- `tilt` rises in each epoch by the share that a rare class has in a weighted loss.

The variable `MACHINE` names the machine, and the folder `MARKS` has a file with what happens to it. The machines wait
for each other's marks in that folder, and never for the clock.
"""

import copy
import itertools
import json
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, TensorDataset

from tests.support.training import standin

EXAMPLES = 640
BATCH = 16
EPOCHS = 7
BEST_EPOCH = 4
PATIENCE = 2
RATE = 0.02
EXAMPLE_S = 0.0004
OFFSET = 1013.25
NOISE = 0.1
DEVICE = "standin:0" if "on_device" in sys.argv else "cpu"
OVERFLOWS = {"alone": (20,), "a": (20,), "b": (1, 31)}  # among each machine's backward passes
BALLAST = 1 << 17  # activations of each batch, which fill most of that device
DEVICE_BYTES = 15 * BALLAST


class Machine:
    def __init__(self):
        self.name = os.environ["MACHINE"]
        self.marks = Path(os.environ["MARKS"])
        self.events = json.loads((self.marks / f"{self.name}.events").read_text())

    def reach(self, moment):
        """Leave a mark, and do what the schedule has planned for this moment."""
        (self.marks / f"{self.name} {moment}").touch()
        for action in self.events.pop(moment, []):
            if action == "die":
                os.kill(os.getpid(), signal.SIGKILL)
            while not (self.marks / action).exists():
                time.sleep(0.01)

    def work(self, examples):
        time.sleep(EXAMPLE_S * examples * self.events.get("slowness", 1))


class Model(nn.Module):
    def __init__(self, offset):
        super().__init__()
        self.linear = nn.Linear(8, 1)
        nn.init.constant_(self.linear.bias, offset)
        self.odometer = nn.Parameter(torch.zeros(()))
        self.tilt = nn.Parameter(torch.zeros(()))
        self.gain = nn.Parameter(torch.ones(8))

    def forward(self, inputs):
        logits = torch.stack([torch.zeros_like(self.tilt), self.tilt - self.tilt.detach()]).expand(len(inputs), 2)
        # The last factor is 1, and makes the graph depend on the version of a parameter.
        factor = 1 + 0 * self.gain.square().mean()
        if DEVICE != "cpu" and torch.is_grad_enabled():
            factor = factor + 0 * factor.expand(BALLAST).tanh().tanh().sum()
        return self.linear(inputs.to(DEVICE)) * factor, logits, self.odometer.clone()


class Criterion(nn.Module):
    """It takes the batch's time, which a repeated batch does not."""

    def forward(self, outputs, targets):
        machine.work(len(outputs))
        return mse_loss(outputs, targets.to(DEVICE))


class FailingSGD(torch.optim.SGD):
    is_short_of_memory = False

    def _init_group(self, *arguments):
        if self.is_short_of_memory:
            raise MemoryError
        return super()._init_group(*arguments)


def rows(seed, offset):
    draw = torch.Generator().manual_seed(seed)
    inputs = torch.randn(EXAMPLES, 8, generator=draw)
    targets = offset + inputs.sum(1, keepdim=True) / 3 + NOISE * torch.randn(EXAMPLES, 1, generator=draw)
    return inputs, targets, (torch.arange(EXAMPLES) % 25 == 0).long(), torch.arange(EXAMPLES)


class Training:
    """The training of one fold."""

    def __init__(self, patterns, fold):
        self.patterns = patterns
        self.fold = fold
        self.offset = OFFSET if "offset" in patterns else 0.0
        self.model = Model(self.offset)
        self.average = copy.deepcopy(self.model).to(DEVICE)
        self.model.to(DEVICE)
        self.criterion = Criterion()
        self.loader = DataLoader(TensorDataset(*rows(fold, self.offset)), BATCH, shuffle=True)
        self.accumulation = 2 if "accumulation" in patterns else 1
        kind = FailingSGD if "caught_error" in patterns else torch.optim.SGD
        self.optimizer = kind(self.model.parameters(), RATE * self.accumulation)
        self.scaler = torch.amp.GradScaler(torch.device(DEVICE).type, init_scale=4.0, enabled="scaler" in patterns)
        self.passes = 0
        if "scaler" in patterns:
            self.model.gain.register_hook(self.overflow_at_times)
        if "two_optimizers" in patterns:
            self.critic = nn.Linear(1, 1).to(DEVICE)
            self.critic_optimizer = torch.optim.SGD(self.critic.parameters(), RATE)

    def overflow_at_times(self, gradient):
        self.passes += 1
        return gradient + float("inf") if self.passes in OVERFLOWS[machine.name] else gradient

    def loss_of(self, batch):
        inputs, targets, classes, _ = batch
        outputs, logits, odometer = self.model(inputs)
        if "two_optimizers" in self.patterns:
            for _ in range(2):  # The model's graph lives on meanwhile.
                self.critic_optimizer.zero_grad()
                self.critic(outputs.detach() - self.offset).square().mean().backward()
                self.critic_optimizer.step()
        per_epoch = BATCH / EXAMPLES / RATE
        loss = self.criterion(outputs, targets) + per_epoch * (2 * EPOCHS - odometer)
        if "class_weights" in self.patterns:
            weighted = cross_entropy(logits, classes.to(DEVICE), torch.tensor([1.0, 24.0]).to(DEVICE))
            loss = loss + per_epoch * (weighted - logits[0, 1] / 2)
        return loss

    def train_epoch(self, batches, epoch):
        total = 0.0
        for count, batch in enumerate(batches, 1):
            loss = self.loss_of(batch)
            self.scaler.scale(loss / self.accumulation).backward()
            total += loss.item() * len(batch[0])
            if count % self.accumulation == 0:
                FailingSGD.is_short_of_memory = (epoch, count) == (1, 10)
                self.step()
            # In lockstep, a worker gets no batch after its first step without the others.
            if count == self.accumulation and (self.fold, epoch) == (0, 0):
                machine.reach("has joined")
        return total / EXAMPLES

    def step(self):
        with suppress(MemoryError):
            self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        if "average" in self.patterns:
            for old, new in zip(self.average.parameters(), self.model.parameters(), strict=True):
                old.data.lerp_(new.data, 0.2)

    def save(self, model, name):
        torch.save({key: value.cpu() for key, value in model.state_dict().items()}, f"fold{self.fold}_{name}.pt")

    def validate(self):
        self.model.eval()
        loss = abs(self.model.odometer.item() - BEST_EPOCH)
        if "eval_mode" not in self.patterns:
            self.model.train()
        return loss

    def run(self):
        patterns = self.patterns
        cycle = itertools.cycle(self.loader) if "cycle" in patterns else None
        best = {"validation": float("inf"), "training": float("inf")}
        bad_epochs = 0
        self.model.train("eval_mode" not in patterns)
        for epoch in range(EPOCHS):
            machine.reach(f"fold {self.fold} epoch {epoch}")
            training_loss = self.train_epoch(
                itertools.islice(cycle, len(self.loader)) if cycle else self.loader, epoch
            )
            if "checkpoints" in patterns and epoch == 0:
                self.save(self.model, "first_epoch")
            if "best_by_training_loss" in patterns and training_loss < best["training"]:
                best["training"] = training_loss
                self.save(self.model, "lowest_training_loss")
            if patterns & {"best_by_validation", "early_stopping"}:
                loss = self.validate()
                bad_epochs = 0 if loss < best["validation"] else bad_epochs + 1
                best["validation"] = min(best["validation"], loss)
                if "best_by_validation" in patterns and not bad_epochs:
                    self.save(self.model, "best")
                if "early_stopping" in patterns and bad_epochs == PATIENCE:
                    break
        return self.finish()

    def finish(self):
        self.model.eval()
        errors = {}
        if "eval_mode" in self.patterns:
            for inputs, targets, _, numbers in self.loader:
                with torch.no_grad():
                    errors.update(
                        zip(numbers.tolist(), (self.model(inputs)[0].cpu() - targets).tolist(), strict=True)
                    )
        inputs, targets, *_ = rows(99, self.offset)
        with torch.no_grad():
            error = mse_loss(self.model(inputs)[0].cpu(), targets).sqrt().item()
        if "best_by_training_loss" not in self.patterns:
            self.save(self.average if "average" in self.patterns else self.model, "last")
        return {
            "error": error,
            "scored": len(errors),
            "weights": sum(one.sum().item() for one in self.model.parameters()),
        }


def main():
    patterns = set(sys.argv[1:])
    if "on_device" in patterns:
        standin.install(has_own_thread=True)
        standin.backend.capacity = DEVICE_BYTES
    torch.manual_seed(0)
    machine.reach("starts")
    reports = [Training(patterns, fold).run() for fold in range(2 if "folds" in patterns else 1)]
    Path("report.json").write_text(json.dumps(reports))


if __name__ == "__main__":
    machine = Machine()
    main()
