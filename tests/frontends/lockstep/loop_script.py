"""An unchanged loop that draws nothing at random, so that every way of running it gives one result.

Its argument is JSON with the fields of `Options`. `MACHINE` in the environment has those of `Machine`.
"""

import itertools
import json
import multiprocessing
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, default_collate

from tests.frontends.lockstep.machine import Machine, record, recorded


@dataclass
class Options:
    loop: str = "epochs"  # or the name of another function in `LOOPS`
    batch: int = 4
    accumulation: int = 6
    reduction: str = "mean"
    is_contrastive: bool = False  # Each example's loss depends on the whole batch.
    optimizer: str = "AdamW"
    mixes: bool = False  # The model subtracts the mean of its batch.
    augments: bool = False  # in the loader, with each process's own random numbers
    normalizes: bool = False  # with BatchNorm
    examples: int = 461  # An epoch has 20 steps. The last has two batches, of which one is short.
    epochs: int = 5
    loaders: int = 0  # processes
    rebuilds: bool = False  # its dataset in each epoch
    clears: bool = False  # the gradients that an epoch has left over
    evaluates: bool = False  # after each epoch, and returns to its best weights at the end
    overflows_at: list = field(default_factory=list)  # examples whose gradient is infinite under a scaler


class Model(nn.Sequential):
    def forward(self, inputs, numbers):
        outputs = super().forward(inputs - inputs.mean(0) if options.mixes else inputs)
        is_training = self.training and torch.is_grad_enabled()
        if is_training:
            record("examples", len(inputs))
            time.sleep(machine.example_s * len(inputs))
            machine.follow_cues(f"batch {len(recorded('examples'))}")
        if is_training and options.overflows_at:
            factors = torch.where(torch.isin(numbers, torch.tensor(options.overflows_at)), torch.inf, 1.0)
            outputs.register_hook(lambda gradient: gradient * factors[:, None])
        return outputs


def with_noise(examples):
    inputs, *others = default_collate(examples)
    return inputs + 0.01 * torch.randn_like(inputs), *others


class Training:
    """The model and all that trains it. Only the steps that this machine really makes have cues."""

    def __init__(self):
        torch.manual_seed(0)
        inputs = torch.randn(options.examples, 8)
        self.data = TensorDataset(inputs, inputs[:, :2].sin() + inputs[:, 2:4], torch.arange(options.examples))
        collate = with_noise if options.augments else None
        self.loader = DataLoader(self.data, options.batch, num_workers=options.loaders, collate_fn=collate)
        self.norm = nn.BatchNorm1d(24) if options.normalizes else nn.Identity()
        self.model = Model(nn.Linear(8, 24, bias=not options.normalizes), self.norm, nn.Tanh(), nn.Linear(24, 2))
        self.optimizer = getattr(torch.optim, options.optimizer)(self.model.parameters(), 1e-2, weight_decay=0.1)
        self.warm_up = torch.optim.lr_scheduler.LinearLR(self.optimizer, 0.1, total_iters=50)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=7, enabled=bool(options.overflows_at))
        self.steps = 0
        self.best = None

    def weights(self):
        return torch.cat([parameter.detach().flatten() for parameter in self.model.parameters()])

    def loss(self, batch):
        inputs, targets, numbers = batch
        outputs = self.model(inputs, numbers)
        if options.is_contrastive:
            penalty = 0.01 * self.model[0].weight.square().sum()
            return nn.functional.cross_entropy(outputs @ targets.T, torch.arange(len(inputs))) + penalty
        return nn.functional.mse_loss(outputs, targets, reduction=options.reduction)

    def step(self, clip=nn.utils.clip_grad_norm_):
        before = self.weights()
        self.scaler.unscale_(self.optimizer)
        clip(self.model.parameters(), 0.5)
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        self.warm_up.step()
        self.steps += 1
        if self.steps == 1:
            machine.mark(f"{machine.name}-began")
        if not torch.equal(before, self.weights()):
            if not recorded("made"):
                remembered = next(iter(self.optimizer.state.values()))["step"].item()
                record("log", {"step": self.steps, "remembered": remembered, "scale": self.scaler.get_scale()})
            record("made", self.steps)
            machine.follow_cues(self.steps)

    def end_epoch(self):
        if options.rebuilds:
            self.loader = DataLoader(TensorDataset(*self.data.tensors), options.batch, num_workers=options.loaders)
        if not options.evaluates:
            return
        self.model.eval()
        with torch.no_grad():
            loss = self.loss(self.data[:100]).item()
        record("log", {"step": self.steps, "loss": loss})
        if self.steps <= 60:
            torch.save(self.model.state_dict(), "best.pt")
        self.model.train()


def by_epochs(training):
    """Makes a short step at the end of each epoch."""
    for _ in range(options.epochs):
        for index, batch in enumerate(training.loader, 1):
            training.scaler.scale(training.loss(batch) / options.accumulation).backward()
            if index % options.accumulation == 0 or index == len(training.loader):
                training.step()
        training.end_epoch()


def carrying_over(training):
    """Lets an epoch's last batches join the next step, which then has more of them."""
    for _ in range(options.epochs):
        if options.clears:
            training.optimizer.zero_grad()
        for index, batch in enumerate(training.loader, 1):
            (training.loss(batch) / options.accumulation).backward()
            if index % options.accumulation == 0:
                training.step()
        training.end_epoch()


def across_epochs(training):
    """Counts its batches through all epochs, so that a step may begin in one and end in the next."""
    batches = 0
    for _ in range(options.epochs):
        for batch in training.loader:
            (training.loss(batch) / options.accumulation).backward()
            batches += 1
            if batches % options.accumulation == 0:
                training.step()
        training.end_epoch()


def by_tokens(training):
    """Divides its gradients by a count of the whole step."""
    for _ in range(options.epochs):
        tokens = 0
        for index, batch in enumerate(training.loader, 1):
            count = (batch[2] % 7 + 1).sum()
            (training.loss(batch) * count).backward()
            tokens += count
            if index % options.accumulation == 0 or index == len(training.loader):
                for parameter in training.model.parameters():
                    parameter.grad /= tokens
                training.step()
                tokens = 0
        training.end_epoch()


def with_accelerate(training):
    """Its loader reads one batch ahead, to end each epoch with a step. It measures the gradients before it clips."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=options.accumulation)
    training.model, training.optimizer, loader = accelerator.prepare(
        training.model, training.optimizer, training.loader
    )
    for _ in range(options.epochs):
        for batch in loader:
            with accelerator.accumulate(training.model):
                accelerator.backward(training.loss(batch))
                if accelerator.sync_gradients:
                    training.step(accelerator.clip_grad_norm_)
        training.end_epoch()


def without_a_loader(training):
    """Takes its batches from the tensors, as nanoGPT does."""
    batches = iter(torch.arange(options.examples).repeat(options.epochs).split(options.batch))
    for _ in range(options.epochs):
        for _ in range(options.examples // options.batch // options.accumulation):
            for _ in range(options.accumulation):
                (training.loss(training.data[next(batches)]) / options.accumulation).backward()
            training.step()
        training.end_epoch()


def reading_a_step_ahead(training):
    """Loads all batches of a step first, to divide each loss by a count of the whole step."""
    for _ in range(options.epochs):
        for batches in itertools.batched(training.loader, options.accumulation, strict=False):
            counts = [(batch[2] % 7 + 1).sum() for batch in batches]
            for batch, count in zip(batches, counts, strict=True):
                (training.loss(batch) * count / sum(counts)).backward()
            training.step()
        training.end_epoch()


def with_logs(training):
    """Makes a step with each batch, and logs its loss."""
    for _ in range(options.epochs):
        for batch in training.loader:
            loss = training.loss(batch)
            training.scaler.scale(loss).backward()
            training.step()
            record("log", {"step": training.steps, "training loss": loss.item()})
        training.end_epoch()


def measuring_gradients(training):
    """Penalizes the norm of the batch's gradient in every tenth step, and logs its loss before the backward pass."""
    for _ in range(options.epochs):
        for batch in training.loader:
            loss = training.loss(batch)
            record("log", {"step": training.steps + 1, "training loss": loss.item()})
            if training.steps % 10 == 9:
                gradients = torch.autograd.grad(loss, list(training.model.parameters()), create_graph=True)
                loss = loss + sum(gradient.square().sum() for gradient in gradients)
            loss.backward()
            training.step()
        training.end_epoch()


LOOPS = {
    "measures": measuring_gradients,
    "no loader": without_a_loader,
    "step ahead": reading_a_step_ahead,
    "logs": with_logs,
    "epochs": by_epochs,
    "carrying over": carrying_over,
    "across epochs": across_epochs,
    "tokens": by_tokens,
    "accelerate": with_accelerate,
}


def main():
    training = Training()
    first = training.weights()
    LOOPS[options.loop](training)
    training.model.eval()
    training.model.state_dict()
    if options.evaluates:
        training.model.load_state_dict(torch.load("best.pt"))
    result = {
        "moved": (training.weights() - first).tolist(),
        "made": recorded("made"),
        "examples": sum(recorded("examples")),
        "scale": training.scaler.get_scale(),
        "log": recorded("log"),
        "statistics": [value for one in training.norm.buffers() if one.ndim for value in one.tolist()],
    }
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # Under `-m`, every other kind of process imports the script again.
    options = Options(**json.loads(sys.argv[1]))
    machine = Machine.of_this_process()
    main()
