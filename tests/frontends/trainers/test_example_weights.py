"""Under each front end, a real worker with a quarter of the batch weighs short examples as the script does alone."""

import asyncio
from statistics import fmean

import pytest
import pytorch_lightning as pl
import torch
import transformers
from torch.utils.data import DataLoader, SequentialSampler

import anabranch
from anabranch.frontends.huggingface import callback as huggingface
from anabranch.frontends.lightning import callback as lightning
from tests.support.harness import bench
from tests.support.training.sessions import give_every_worker, spec_of

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning")

ROWS = [{"labels": torch.tensor(labels)} for labels in ([0] * 8, [0] * 8, [0] * 8, [1] + [-100] * 7)] * 16
ALONE = {"step": 1 / 25, "token": 1 / 25, "example": 1 / 4}


class ShareOfOnes(torch.nn.Module):
    """Its gradient is the weight that the short examples have in its mean."""

    def __init__(self, mean):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))
        self.mean = mean

    def forward(self, labels, **named):
        losses = self.weight * (labels == 1).sum(1)
        tokens = (labels >= 0).sum(1)
        if self.mean == "example":
            return {"loss": (losses / tokens).mean()}
        divisor = named.get("num_items_in_batch", tokens.sum()) if self.mean == "step" else tokens.sum()
        return {"loss": losses.sum() / divisor}


@pytest.fixture
def gradients_of(run_url, run_name, monkeypatch):
    async def call(train, mean):
        model = ShareOfOnes(mean)
        gradients = []
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        optimizer.register_step_post_hook(lambda *_: gradients.append(model.weight.grad.item()))
        give_every_worker(monkeypatch, part=1)
        monkeypatch.setattr("anabranch.workers.member.steps.step_sizes.StepSizes._due_trial", lambda *_: None)
        # The first examples that are tried have equal losses, and further trials would depend on the clock.
        monkeypatch.setattr("anabranch.engines.loss_checks.LossChecks._affords_more_at_first", lambda _: True)
        async with bench(run_url, spec_of(run_name, job={"exact_epochs": True}, merge={"matrix": "auto"})) as run:
            await asyncio.to_thread(train, run.url, model, optimizer)
        return gradients

    return call


class InOrder(transformers.Trainer):
    def _get_train_sampler(self, *_):
        return SequentialSampler(ROWS)


class Collecting(InOrder):
    def get_batch_samples(self, *arguments):
        return super().get_batch_samples(*arguments)


@pytest.mark.parametrize(
    ("kind", "mean", "micro_batch"),
    [
        (InOrder, "step", 1),
        (Collecting, "step", 1),
        (InOrder, "step", 2),
        (InOrder, "token", 4),
        (InOrder, "example", 4),
    ],
)
async def test_a_trainer(gradients_of, tmp_path, kind, mean, micro_batch):
    def train(url, model, optimizer):
        arguments = transformers.TrainingArguments(
            tmp_path,
            per_device_train_batch_size=micro_batch,
            gradient_accumulation_steps=4 // micro_batch,
            num_train_epochs=1,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            max_grad_norm=0,
        )
        callbacks = [huggingface.AnabranchCallback(url, share_job=True)]
        kind(model, arguments, None, ROWS, callbacks=callbacks, optimizers=(optimizer, None)).train()

    gradients = await gradients_of(train, mean)
    assert (len(gradients), fmean(gradients)) == (len(ROWS), pytest.approx(ALONE[mean]))


def with_lightning(**settings):
    def train(url, model, optimizer):
        class Module(pl.LightningModule):
            def training_step(self, batch):
                return self.model(**batch)["loss"]

            def configure_optimizers(self):
                return optimizer

        module = Module()
        module.model = model
        callbacks = [lightning.AnabranchCallback(url, share_job=True)]
        pl.Trainer(max_epochs=1, callbacks=callbacks, barebones=True, **settings).fit(module, DataLoader(ROWS, 4))

    return train


@pytest.mark.parametrize("mean", ["token", "example"])
async def test_lightning(gradients_of, mean):
    gradients = await gradients_of(with_lightning(), mean)
    assert (len(gradients), fmean(gradients)) == (len(ROWS), pytest.approx(ALONE[mean]))


async def test_clipping_by_value_keeps_the_steps_whole(gradients_of):
    gradients = await gradients_of(with_lightning(gradient_clip_val=0.5, gradient_clip_algorithm="value"), "example")
    assert gradients[-14:] == pytest.approx([ALONE["example"]] * 14)


async def test_a_declared_mean_over_unequal_labels_keeps_the_micro_batches_whole(gradients_of):
    def train(url, model, optimizer):
        with anabranch.join(url, model, optimizer) as session:
            for [batch] in anabranch.Job(session, DataLoader(ROWS, 4), epochs=1, divisible=True).steps():
                optimizer.zero_grad()
                model(**batch)["loss"].backward()
                optimizer.step()
                session.step(1)

    assert (await gradients_of(train, "token"))[-14:] == pytest.approx([ALONE["token"]] * 14)
