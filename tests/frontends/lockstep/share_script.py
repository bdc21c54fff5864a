"""A loop with `anabranch.share` that draws nothing at random, so that every way of running it gives the same weights.

Its argument is JSON with the fields of `Options`. `MACHINE` in the environment has those of `Machine`.
"""

import json
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import anabranch
from tests.frontends.lockstep.machine import Machine, record, recorded


@dataclass
class Options:
    loop: str = "epochs"  # or the name of another function in `LOOPS`
    batch: int = 4
    accumulation: int = 3
    examples: int = 233  # An epoch has 20 steps. The last has two micro-batches, of which one is short.
    steps: int = 100
    every: int | None = None
    overflows_at: list = field(default_factory=list)  # examples whose gradient is infinite under a scaler


class Training:
    """The model and all that trains it. Only the steps that this machine really makes have cues."""

    def __init__(self):
        torch.manual_seed(0)
        inputs = torch.randn(options.examples, 8)
        data = TensorDataset(inputs, inputs[:, :2].sin() + inputs[:, 2:4], torch.arange(options.examples))
        self.loader = DataLoader(data, options.batch)
        self.model = nn.Sequential(nn.Linear(8, 24), nn.Tanh(), nn.Linear(24, 2))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 1e-2, weight_decay=0.1)
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=7, enabled=bool(options.overflows_at))

    def share(self, scheduler=None, divisible=True):
        job = anabranch.share(
            self.model,
            self.optimizer,
            self.loader,
            steps=options.steps,
            scheduler=scheduler,
            accumulation=options.accumulation,
            divisible=divisible,
            every=options.every,
        )
        machine.mark(f"{machine.name}-began")
        return job

    def weights(self):
        return torch.cat([parameter.detach().flatten() for parameter in self.model.parameters()])

    def losses(self, batch):
        inputs, targets, numbers = batch
        record("examples", len(inputs))
        time.sleep(machine.example_s * len(inputs))
        losses = (self.model(inputs) - targets).square().mean(1)
        if set(numbers.tolist()) & set(options.overflows_at):
            losses.register_hook(lambda gradient: gradient * float("inf"))
        return losses

    def step(self, job):
        before = self.weights()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.optimizer.zero_grad()
        if not torch.equal(before, self.weights()):
            record("made", job.step)
            machine.follow_cues(job.step)


def by_epochs(training):
    """Accumulates, clips, and has one scheduler for the steps and one for the epochs."""
    warm_up = torch.optim.lr_scheduler.LinearLR(training.optimizer, 0.1, total_iters=50)
    decay = torch.optim.lr_scheduler.ExponentialLR(training.optimizer, 0.7)
    job = training.share([warm_up, decay])
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            training.scaler.scale(training.losses(batch).mean() / options.accumulation).backward()
            if (index + 1) % options.accumulation == 0 or index + 1 == len(training.loader):
                training.scaler.unscale_(training.optimizer)
                nn.utils.clip_grad_norm_(training.model.parameters(), 0.5)
                training.step(job)
                warm_up.step()
        decay.step()


def by_steps(training):
    """Has one micro-batch per step, sets its rate and clips by itself, and logs its loss."""
    job = training.share()
    for step in job.steps():
        training.optimizer.param_groups[0]["lr"] = 1e-2 * (1 - step / options.steps)
        for batch in job.batches():
            loss = training.losses(batch).mean()
            loss.backward()
        for parameter in training.model.parameters():
            parameter.grad.data.clamp_(-0.05, 0.05)
        training.step(job)
        record("log", {"step": job.step, "loss": loss.item()})
        if options.every and job.step % options.every == 0:
            job.report(loss)


def carrying_over(training):
    """Lets an epoch's last micro-batches join the next step, and makes two backward passes for each."""
    job = training.share()
    for _ in job.epochs():
        for index, batch in job.batches(numbered=True):
            losses = training.losses(batch)
            (losses.mean() / options.accumulation).backward(retain_graph=True)
            (losses.sqrt().mean() / options.accumulation).backward()
            if (index + 1) % options.accumulation == 0:
                training.step(job)


def by_tokens(training):
    """Divides by a count of its whole step, and stops early."""
    job = training.share(divisible=False)
    for _ in job.steps():
        batches = list(job.batches(numbered=True))
        tokens = sum((batch[2] % 7 + 1).sum() for _, batch in batches)
        for _, batch in batches:
            ((training.losses(batch) * (batch[2] % 7 + 1)).sum() / tokens).backward()
        training.step(job)
        if job.step == options.steps - 5:
            break


def with_two_gradients(training):
    """Computes its gradient again after it has used the first one, as SAM does."""
    job = training.share()
    for _ in job.steps():
        for batch in job.batches():
            training.losses(batch).mean().backward()
            training.optimizer.zero_grad()
            training.losses(batch).mean().backward()
        training.step(job)


def with_a_penalty(training):
    """Adds a term to the loss of each step's last micro-batch."""
    job = training.share()
    for _ in job.steps():
        for index, batch in job.batches(numbered=True):
            loss = training.losses(batch).mean() / options.accumulation
            if (index + 1) % options.accumulation == 0:
                loss = loss + 1e-3 * training.model[0].weight.abs().sum()
            loss.backward()
        training.step(job)


LOOPS = {
    "penalty": with_a_penalty,
    "epochs": by_epochs,
    "steps": by_steps,
    "carrying over": carrying_over,
    "tokens": by_tokens,
    "two gradients": with_two_gradients,
}


def main():
    training = Training()
    first = training.weights()
    LOOPS[options.loop](training)
    result = {
        "moved": (training.weights() - first).tolist(),
        "made": recorded("made"),
        "examples": sum(recorded("examples")),
        "scale": training.scaler.get_scale(),
        "log": recorded("log"),
    }
    Path("result.json").write_text(json.dumps(result))


if __name__ == "__main__":
    options = Options(**json.loads(sys.argv[1]))
    machine = Machine.of_this_process()
    main()
