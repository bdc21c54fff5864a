"""Every generated loss either keeps its micro-batches whole, or gives the gradient of the undivided ones."""

import random
from dataclasses import dataclass

import pytest
import pytorch_lightning as pl
import torch
from torch.nn import functional
from torch.utils.data import DataLoader, default_collate

from anabranch.frontends.lightning.script import script_of
from tests.support.training.loss_checks import DividingWorkers

EXAMPLES, TOKENS, EPOCHS = 96, 5, 2
RARE_WEIGHT = torch.tensor([1.0, 19.0])


def errors(out, batch):
    return (out - batch["target"][..., None]).square().mean(2)


def class_losses(out, batch):
    return functional.cross_entropy(out.mean(1), batch["class"], reduction="none")


def weighted(losses, weights):
    return (losses * weights).sum() / weights.sum().clamp(min=1e-6)


def with_negatives(out):
    return functional.cross_entropy(out[:, 0] @ out[:, 1].T, torch.arange(len(out)))


MEANS = {
    "by example": lambda out, batch, _: errors(out, batch).mean(),
    "by token": lambda out, batch, _: functional.cross_entropy(out.flatten(0, 1), batch["labels"].flatten()),
    "class weights over the examples": lambda out, batch, _: (
        class_losses(out, batch) * RARE_WEIGHT[batch["class"]]
    ).mean(),
    "a mask within each example": lambda out, batch, _: (
        (errors(out, batch) * batch["mask"]).sum(1) / batch["mask"].sum(1)
    ).mean(),
}
OTHERS = {
    "sum": lambda out, batch, _: errors(out, batch).sum(),
    "class weights": lambda out, batch, _: functional.cross_entropy(out.mean(1), batch["class"], RARE_WEIGHT),
    "class weights by hand": lambda out, batch, _: weighted(class_losses(out, batch), RARE_WEIGHT[batch["class"]]),
    "a mask over the batch": lambda out, batch, _: weighted(errors(out, batch), batch["mask"]),
    "a term of the positives": lambda out, batch, _: (
        errors(out, batch).mean() + weighted(class_losses(out, batch), batch["class"].float())
    ),
    "in-batch negatives": lambda out, batch, _: with_negatives(out),
    "negatives from the second epoch": lambda out, batch, epoch: (
        errors(out, batch).mean() + epoch * with_negatives(out)
    ),
}
LOSSES = MEANS | OTHERS


@dataclass
class Case:
    loss: str
    batch: int
    part: int
    rare: int  # examples that are positive, and as many that are partly masked


def generate(seed):
    draw = random.Random(seed)
    batch = draw.choice([4, 8, 12, 16])
    part = draw.choice([size for size in range(1, batch) if batch % size == 0])
    return Case(list(LOSSES)[seed % len(LOSSES)], batch, part, rare=draw.choice([1, 2, 5, 40]))


def dataset(case):
    rows = []
    positive = torch.randperm(EXAMPLES)[: case.rare].tolist()
    masked = torch.randperm(EXAMPLES)[: case.rare].tolist()
    for number in range(EXAMPLES):
        mask = torch.ones(TOKENS)
        if number in masked:
            mask[2:] = 0
        row = {"inputs": torch.randn(TOKENS, 3), "target": torch.randn(TOKENS), "mask": mask}
        row["class"] = int(number in positive)
        if case.loss == "by token":
            row["labels"] = torch.randint(2, (TOKENS,)).masked_fill(mask == 0, -100)
        rows.append(row)
    return rows


class Module(pl.LightningModule):
    def __init__(self, case):
        super().__init__()
        self.layer = torch.nn.Linear(3, 2)
        self.case = case
        self.loss = LOSSES[case.loss]
        self.epoch = 0

    def training_step(self, batch, index):
        return self.loss(self.layer(batch["inputs"]), batch, self.epoch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Job(pl.Callback):
    """Passes through all batches of the job before Lightning trains, and notes the error of each divided gradient."""

    def __init__(self, case, rows):
        self.case = case
        self.rows = rows
        self.errors = []

    def on_train_start(self, trainer, module):
        workers = DividingWorkers(script_of(trainer, False), self.case.part)
        orders = [torch.randperm(EXAMPLES).view(-1, self.case.batch) for _ in range(EPOCHS)]
        for module.epoch, order in enumerate(orders):
            workers.begin_epoch()
            for number, items in enumerate(order):
                parts = items.view(-1, self.case.part).tolist()
                if workers.divide(module.epoch * len(order) + number, parts):
                    self.errors.append(self.error(module, parts))
        trainer.should_stop = True

    def error(self, module, parts):
        """The run weights the workers' updates by their predictions."""
        whole, count = self.gradient(module, [item for part in parts for item in part])
        divided = (
            sum(gradient * tokens for gradient, tokens in (self.gradient(module, part) for part in parts)) / count
        )
        return ((divided - whole).norm() / whole.norm()).item()

    def gradient(self, module, items):
        batch = default_collate([self.rows[item] for item in items])
        [gradient] = torch.autograd.grad(module.training_step(batch, 0), module.layer.weight)
        return gradient, int((batch["labels"] >= 0).sum()) if "labels" in batch else len(items)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("seed", range(3 * len(LOSSES)))
def test_a_loss_stays_whole_or_gives_the_undivided_gradient(seed, monkeypatch):
    monkeypatch.setattr("anabranch.engines.loss_checks.TIME_BUDGET", 1e6)  # No clock decides which checks are made.
    torch.manual_seed(seed)
    case = generate(seed)
    job = Job(case, dataset(case))
    trainer = pl.Trainer(max_epochs=EPOCHS, barebones=True, callbacks=[job])
    trainer.fit(Module(case), DataLoader(job.rows, case.batch, shuffle=True))
    assert max(job.errors, default=0.0) < 1e-4, case
    if case.loss in MEANS:
        assert len(job.errors) == EPOCHS * EXAMPLES // case.batch, case
