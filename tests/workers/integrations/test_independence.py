"""A Trainer's micro-batch is divided only if its loss is a mean over independent examples."""

from types import SimpleNamespace

import pytest
import torch
import transformers
from torch.nn import functional

from anabranch.errors import UsageError
from anabranch.workers.integrations.huggingface_job import _shares_generations
from anabranch.workers.integrations.independence import has_independent_examples

LOSSES = {
    "mean": (lambda out, labels: functional.cross_entropy(out, labels), True),
    "sum": (lambda out, labels: functional.cross_entropy(out, labels, reduction="sum"), False),
    "in-batch negatives": (lambda out, _: functional.cross_entropy(out @ out.T, torch.arange(len(out))), False),
    "variance": (lambda out, _: out.var(0, correction=0).sum() + out.square().mean(), False),
    "needs pairs": (lambda out, _: (out[0] - out[1]).square().sum(), False),
}


class Net(torch.nn.Module):
    def __init__(self, loss):
        super().__init__()
        self.layers, self.loss = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Dropout()), loss

    def forward(self, inputs, labels):
        return {"loss": self.loss(self.layers(inputs), labels)}


@pytest.mark.parametrize("name", LOSSES)
def test_the_loss_is_tried_on_single_examples(name, tmp_path):
    torch.manual_seed(0)
    model, (loss, independent) = Net(LOSSES[name][0]), LOSSES[name]
    data = [{"inputs": torch.randn(4), "labels": number % 3} for number in range(16)]
    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True, report_to="none")
    trainer = transformers.Trainer(model, arguments, train_dataset=data)
    assert has_independent_examples(trainer, trainer.get_train_dataloader()) == independent
    assert model.training
    assert model.loss is loss


def test_generations_stay_within_one_step():
    def arguments(accumulation):
        return SimpleNamespace(steps_per_generation=4, num_iterations=1, gradient_accumulation_steps=accumulation)

    assert _shares_generations(arguments(4))
    assert not _shares_generations(SimpleNamespace())
    with pytest.raises(UsageError, match="steps_per_generation"):
        _shares_generations(arguments(2))
