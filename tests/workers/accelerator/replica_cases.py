"""`--device all` on two simulated accelerators. `test_standin.py` runs this file."""

import asyncio

import numpy as np
import pytest
import torch

from anabranch.errors import UsageError
from anabranch.frontends.task_runner import fit
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.replicas import replicate
from anabranch.frontends.task_runner.run import run_worker, train_step
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.workers.shards import TokenWindows
from tests.support.harness import bench, make_spec
from tests.support.training.tiny_task import TinyTask


class Bigrams(TinyTask):
    batch = 2

    def build_model(self, device="cpu"):
        frozen = torch.nn.Embedding(9, 4).requires_grad_(False)
        return torch.nn.Sequential(frozen, torch.nn.Linear(4, 4), torch.nn.Linear(4, 9)).to(device)

    def dataset(self):
        return TokenWindows(np.arange(402) % 9, 4, "0" * 16)

    def batches(self, seed, worker):
        return (self.dataset().batch(np.array([index]), 0) for index in range(3))

    def loss(self, model, batch):
        return torch.nn.functional.cross_entropy(model(batch.inputs).flatten(0, 1), batch.targets.flatten())


@pytest.fixture(autouse=True)
def _preferred(monkeypatch, standin):
    monkeypatch.setattr(fit, "_ORDER", ("standin",))


def test_two_devices_train_as_one_would(standin):
    both, items = replicate(alone := Bigrams({}), 2, MemberOptions(device="all"), 7)
    assert (items, standin.held[1] > 0) == (4, True)
    results = []
    for task in (alone, both):
        torch.manual_seed(7)
        optimizer = task.build_optimizer(model := task.build_model("standin:0"))
        batches = [task.dataset().batch(np.arange(count), 0) for count in (4, 3, 1, 4)]
        losses = [train_step(task, model, optimizer, batch, 0.5) for batch in batches]
        results.append([tensor.detach().cpu() for tensor in (*losses, *model.parameters())])
    torch.testing.assert_close(*results)
    assert [batch.tokens for batch in both.batches(0, "w")] == [8, 4]


def test_a_trace_needs_one_device(tmp_path):
    with pytest.raises(UsageError, match="--diary with --device all"):
        replicate(Bigrams({}), 2, MemberOptions(device="all", trace=tmp_path), 0)


async def test_one_worker_finishes_an_epoch_on_both_devices(run_url, run_name, monkeypatch, caplog):
    caplog.set_level("INFO", "anabranch.worker")
    seen, loss = [], Bigrams.loss
    monkeypatch.setattr(Bigrams, "loss", lambda *given: seen.append(given[-1].inputs) or loss(*given))
    monkeypatch.setattr(Bigrams, "heldout_batches", lambda self: [])
    spec = make_spec(run_name, task={"name": f"{__name__}:Bigrams", "options": {}}, data={"epochs": 1})
    async with bench(run_url, spec) as run:
        await asyncio.to_thread(run_worker, run.url, MemberOptions("box", device="all"), Ending())
    assert {inputs.device.index for inputs in seen} == {0, 1}
    assert sum(map(len, seen)) == len(Bigrams({}).dataset())
    assert "device: 2 × standin" in caplog.text
