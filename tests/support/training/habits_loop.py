"""A loop on the simulated device, with habits that a repetition may mislead: `python habits_loop.py HABIT...`.

Its network has a rate of 0, and its batches have a fixed order. The gradient of each batch therefore depends only on
what the script has kept of earlier ones, and a worker must compute the same as the script alone. The `odometer` is
really trained, and rises by 1 in the whole job.

`MACHINE` names the machine, whose notes go to the folder `NOTES`.
"""

import itertools
import json
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from anabranch.engines import step_clock
from tests.support.training import standin

DEVICE = "standin:0"
BATCH = 16
BATCHES = 32
EPOCHS = 3
WIDTH = 1024  # of the activations, which take most of the memory
RATE = 0.1
OVERFLOWS = {"alone": (9,), "a": (9,), "b": (7, 8, 10)}  # among each machine's real backward passes

habits = set(sys.argv[1:])
script = SimpleNamespace(position=0, passes=0, trained_s=0.0, is_swapped_out=False, penalties=[])


def note(**fields):
    with Path(os.environ["NOTES"], f"{os.environ['MACHINE']}.notes").open("a") as file:
        file.write(json.dumps(fields) + "\n")


def meet():
    """Wait until the other worker has joined the job, after as many starts of its script."""
    note(joined=True)
    if os.environ["MACHINE"] != "alone":
        files = [Path(os.environ["NOTES"], f"{name}.notes") for name in "ab"]
        while len({file.exists() and file.read_text().count("joined") for file in files}) > 1:
            time.sleep(0.01)


@dataclass
class Output:
    wide: torch.Tensor
    features: torch.Tensor | None


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(8, 8)
        self.odometer = nn.Parameter(torch.zeros(()))
        self.register_buffer("calls", torch.zeros(()), persistent=False)  # A merge might move it by a step.

    def forward(self, inputs, with_features=False):
        assert not script.is_swapped_out, "the last forward pass has had no backward pass"
        script.is_swapped_out = True
        script.trained_s += 0.01
        time.sleep(0.01)
        if "counter" in habits:
            self.calls.data += 1
        features = self.first(inputs + (self.calls / 50).clamp(max=0.2))
        features.register_hook(lambda _: vars(script).update(is_swapped_out=False))
        if "penalties" in habits:
            script.penalties.append(features.square().mean())
        wide = features[:, :, None].expand(-1, -1, WIDTH).tanh().tanh().tanh()
        return Output(wide * 2, features if with_features else None), self.odometer - self.odometer.detach()


class Criterion(nn.Module):
    def forward(self, outputs, labels):
        return (outputs - labels).square().mean(1)


class StrictSGD(torch.optim.SGD):
    def step(self):
        assert all(parameter.grad is not None for group in self.param_groups for parameter in group["params"])
        super().step()


def note_gradient(gradient):
    """Note its direction, which the factors of a job and of a scaler do not change."""
    values = gradient.cpu()
    if not values.any():
        return gradient
    script.passes += 1
    note(gradient=[script.position, (values / values.norm()).flatten()[:4].tolist()])
    if "scaler" in habits and script.passes in OVERFLOWS[os.environ["MACHINE"]]:
        return gradient * float("inf")
    return gradient


class Training:
    def __init__(self):
        self.model = Model().to(DEVICE)
        self.model.first.weight.register_hook(note_gradient)
        self.criterion = Criterion()
        groups = [{"params": [one], "lr": RATE * (one is self.model.odometer)} for one in self.model.parameters()]
        if "steps_in_hooks" in habits:
            self.optimizers = {group["params"][0]: StrictSGD([group]) for group in groups}
            for parameter in self.optimizers:
                parameter.register_post_accumulate_grad_hook(self.step_one)
        else:
            self.optimizer = StrictSGD(groups)
        self.scaler = torch.amp.GradScaler("standin", init_scale=1024.0, enabled="scaler" in habits)
        count = BATCH * BATCHES - 5 * ("short_batch" in habits)
        self.rows = TensorDataset(torch.randn(count, 8), torch.randn(count, 8), torch.arange(count))
        self.state = torch.zeros(BATCH, 8).to(DEVICE)
        self.table = torch.zeros(count, 8)
        self.kept = []
        self.latents = []

    def step_one(self, parameter):
        self.optimizers[parameter].step()
        self.optimizers[parameter].zero_grad()

    def batches(self):
        loader = DataLoader(self.rows, BATCH)
        if "no_loader" in habits:
            loader = [self.rows[start : start + BATCH] for start in range(0, len(self.rows), BATCH)]
        for _ in range(1 if "cycle" in habits else EPOCHS):
            for inputs, labels, numbers in loader:
                if "in_place" in habits and "no_loader" not in habits:
                    labels *= 3
                yield inputs.to(DEVICE), labels.to(DEVICE), numbers

    def losses_of(self, inputs, labels, numbers):
        place = script.position % BATCHES
        if "latents" in habits:
            self.latents += [inputs.tanh()] * (script.position < BATCHES)
            inputs = self.latents[place]
        if "recurrent" in habits:
            inputs = inputs + self.state[: len(inputs)]
        script.penalties.clear()
        output, motion = self.model(inputs, with_features="flag" in habits and script.position % 5 == 4)
        outputs = output.wide.square().mean(2)
        if "recurrent" in habits and len(inputs) == BATCH:
            self.state = outputs.detach()
        if "table" in habits:
            labels = labels + self.table[numbers].to(DEVICE)
            self.table[numbers] = outputs.detach().cpu()
        if habits & {"kept_outputs", "late_targets"}:
            self.kept.append(outputs.detach())
        if "late_targets" in habits and script.position >= BATCHES:
            labels = labels + self.kept[place]
        losses = self.criterion(outputs, labels) - motion / (RATE * BATCHES * EPOCHS)
        if "flag" in habits and script.position % 5 == 4:
            losses = losses + output.features.mean()
        if "penalties" in habits:
            losses = losses + torch.stack(script.penalties).sum()
        return losses

    def step(self):
        self.scaler.unscale_(self.optimizer)
        note(norm=self.model.first.bias.grad.norm().item())
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad(set_to_none="zeroed" not in habits)

    def run(self):
        batches = itertools.cycle(self.batches()) if "cycle" in habits else self.batches()
        accumulation = 4 if "long_steps" in habits else 1 + ("accumulation" in habits)
        last_loss = None
        for script.position, batch in enumerate(itertools.islice(batches, BATCHES * EPOCHS)):
            if script.position == 4:
                meet()
            losses = self.losses_of(*batch)
            if "vector" in habits:
                self.scaler.scale(losses).backward(torch.full_like(losses, 1 / len(losses)))
            else:
                self.scaler.scale(losses.mean()).backward()
            if "steps_in_hooks" not in habits and script.position % accumulation == accumulation - 1:
                self.step()
            loss = losses.mean().item()
            assert loss != last_loss or "fails_at_equal_loss" not in habits
            if loss == last_loss and "ends_at_equal_loss" in habits:
                break
            last_loss = loss
        self.model.eval()
        note(end=script.position, odometer=self.model.odometer.item(), peak=standin.backend.peak)


if __name__ == "__main__":
    note(started=True)
    standin.install(has_own_thread=True)
    standin.time = step_clock.time = SimpleNamespace(monotonic=lambda: script.trained_s)
    torch.manual_seed(0)
    Training().run()
