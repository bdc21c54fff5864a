"""A trainer asks for long strides only if its script cannot tell that it makes fewer steps."""

import asyncio

import pytest
import pytorch_lightning
import torch
import torchmetrics
import transformers

from anabranch.engines.host_client import HostClient
from anabranch.engines.optimizer import stride_evidence
from anabranch.frontends.huggingface.callback import AnabranchCallback
from anabranch.frontends.lightning.callback import AnabranchCallback as LightningCallback
from tests.support.harness import bench
from tests.support.training.sessions import spec_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning"),
]

STEPS = 36
ROWS = [{"input_ids": torch.tensor([row % 5, row % 3]), "labels": row % 2} for row in range(32)]


class Plain(torch.nn.Module):
    def __init__(self, last=None):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 2), last or torch.nn.Dropout())

    def forward(self, input_ids, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.layers(input_ids.float()), labels)}


class Counting(Plain):
    calls = 0
    counts = True

    def forward(self, input_ids, labels):
        self.calls += self.counts
        return super().forward(input_ids, labels)


class CountsLater(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        model.counts = state.global_step > 20


class Averaging(transformers.TrainerCallback):
    def on_optimizer_step(self, *_, **__):
        pass


class OwnStep(transformers.Trainer):
    def training_step(self, *args):
        return super().training_step(*args)


class OwnLoss(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        return model(**inputs)["loss"]


def bert():
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8}
    config = transformers.BertConfig(num_hidden_layers=1, num_attention_heads=1, **sizes)
    model = transformers.BertForSequenceClassification(config)
    model.bert.embeddings.requires_grad_(False)
    return model


def with_teacher():
    model = Plain()
    model.teacher = torch.nn.Linear(2, 2)
    return model


def with_counting_hook():
    layer = torch.nn.Tanh()
    layer.calls = 0
    layer.register_forward_hook(lambda module, *_: setattr(module, "calls", module.calls + 1))
    return Plain(layer)


def hooked_adam(parameters):
    optimizer = torch.optim.Adam(parameters)
    optimizer.register_step_post_hook(lambda *_: None)
    return optimizer


class Module(pytorch_lightning.LightningModule):
    def __init__(self, net=Plain, habit=lambda module, index: None):
        super().__init__()
        self.net, self.habit, self.mean = net(), habit, torchmetrics.MeanMetric()

    def training_step(self, batch, index):
        self.habit(self, index)
        loss = self.net(**batch)["loss"]
        self.mean(loss)
        self.log_dict({"loss": loss, "mean": self.mean})
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class WithHook(Module):
    def on_before_zero_grad(self, optimizer):
        pass


class AfterBatch(pytorch_lightning.Callback):
    def on_train_batch_end(self, *_):
        pass


def fit(module, callbacks, folder):
    trainer = pytorch_lightning.Trainer(
        accelerator="cpu", max_steps=STEPS, callbacks=callbacks, logger=False, default_root_dir=folder
    )
    trainer.fit(module, torch.utils.data.DataLoader(ROWS, 2))


@pytest.fixture
def long_strides_of(run_url, run_name, monkeypatch, tmp_path):
    """Train a script, and return for each step whether its worker would take a long stride."""
    monkeypatch.setattr(stride_evidence, "MIN_JOB_STEPS", STEPS)
    seen = []
    begin_step = HostClient._begin_step

    def record(client):
        seen.append(client.chooser.takes_long_strides)
        return begin_step(client)

    monkeypatch.setattr(HostClient, "_begin_step", record)

    async def train(model=Plain, kind=transformers.Trainer, callbacks=(), optimizer=None, steps=STEPS, **job):
        arguments = transformers.TrainingArguments(
            tmp_path, max_steps=steps, use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True
        )

        def script(url):
            net = model()
            if isinstance(net, pytorch_lightning.LightningModule):
                fit(net, [LightningCallback(url, share_job=True), *callbacks], tmp_path)
                return
            optimizers = (optimizer and optimizer(net.parameters()), None)
            with_ours = [AnabranchCallback(url, share_job=True), *callbacks]
            kind(net, arguments, None, ROWS, callbacks=with_ours, optimizers=optimizers).train()

        async with bench(run_url, spec_of(run_name, job={"method": "local", **job})) as run:
            await asyncio.to_thread(script, run.url)
        assert len(seen) == steps
        return seen

    return train


@pytest.mark.parametrize("model", [Plain, bert, Module])
async def test_a_plain_script_takes_them_after_the_first_check(long_strides_of, model):
    assert await long_strides_of(model) == [False] * 8 + [True] * (STEPS - 8)


OBSTACLES = {
    "a counter": {"model": Counting},
    "BatchNorm": {"model": lambda: Plain(torch.nn.BatchNorm1d(2))},
    "a frozen part": {"model": lambda: Plain(torch.nn.Linear(2, 2).requires_grad_(False))},
    "a teacher": {"model": with_teacher},
    "a counting hook": {"model": with_counting_hook},
    "its own step": {"kind": OwnStep},
    "its own loss": {"kind": OwnLoss},
    "a callback": {"callbacks": [Averaging]},
    "a hook": {"optimizer": hooked_adam},
    "SGD": {"optimizer": torch.optim.SGD},
    "a short job": {"steps": STEPS - 1},
    "exact epochs": {"exact_epochs": True},
    "Lightning with a counter": {"model": lambda: Module(Counting)},
    "Lightning with a teacher": {"model": lambda: Module(with_teacher)},
    "Lightning with a hook": {"model": WithHook},
    "Lightning with a callback": {"model": Module, "callbacks": [AfterBatch()]},
    "Lightning's batch index": {"model": lambda: Module(habit=lambda _, index: index % 100)},
    "Lightning's step": {"model": lambda: Module(habit=lambda module, _: module.global_step > 1000)},
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_another_script_never_takes_them(long_strides_of, obstacle):
    assert not any(await long_strides_of(**OBSTACLES[obstacle]))


async def test_a_later_check_ends_them(long_strides_of):
    assert await long_strides_of(Counting, callbacks=[CountsLater]) == [False] * 8 + [True] * 24 + [False] * 4
