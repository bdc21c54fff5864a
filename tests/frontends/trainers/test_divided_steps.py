"""The Trainer and Lightning on a real worker that the run gives only a part of the batch."""

import asyncio
import itertools
from types import SimpleNamespace

import pytest
import pytorch_lightning as pl
import torch
import transformers
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.micro_batches import WHOLE_BATCHES
from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.engines.remedies import Suspects
from anabranch.errors import UsageError
from anabranch.frontends.huggingface import callback as huggingface
from anabranch.frontends.lightning import callback as lightning
from anabranch.frontends.lightning.shared_training import SharedEpochLoop
from anabranch.inspection.source_code import is_project
from anabranch.workers.model.optimizer_copies import find_copies
from anabranch.workers.model.placement import BasePlacement
from tests.support.harness import bench
from tests.support.training.sessions import give_every_worker, spec_of

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning", "ignore::DeprecationWarning")

ROWS = [{"x": torch.ones(1), "labels": torch.ones(1)}] * 32


class Line(torch.nn.Module):
    """The gradient of its mean loss is always 1."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1, bias=False)

    def forward(self, x, labels=None):
        return {"loss": self.layer(x if isinstance(x, torch.Tensor) else x.nodes).mean()}

    def recorded_optimizer(self):
        optimizer, self.gradients = torch.optim.SGD(self.parameters(), 0.1), []
        optimizer.register_step_post_hook(lambda *_: self.gradients.append(self.layer.weight.grad.item()))
        return optimizer

    def on_training_batch(self, hook):
        self.layer.register_forward_pre_hook(lambda _, args: hook(*args) if torch.is_grad_enabled() else None)


@pytest.fixture
def in_job(run_url, run_name, monkeypatch):
    async def call(train, part, micro_batch="divide"):
        give_every_worker(monkeypatch, part=part)
        async with bench(run_url, spec_of(run_name, job={"exact_epochs": True, "micro_batch": micro_batch})) as run:
            return await asyncio.to_thread(train, run.url)

    return call


@pytest.fixture
def trainer_of(tmp_path):
    def build(url, model, collate=None, **settings):
        arguments = transformers.TrainingArguments(
            tmp_path,
            per_device_train_batch_size=4,
            num_train_epochs=1,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            max_grad_norm=0,
            **settings,
        )
        callbacks, optimizers = (
            [huggingface.AnabranchCallback(url, share_job=True)],
            (model.recorded_optimizer(), None),
        )
        return transformers.Trainer(model, arguments, collate, ROWS, callbacks=callbacks, optimizers=optimizers)

    return build


async def test_lightning_steps_with_a_whole_gradient_from_one_of_four_micro_batches(in_job):
    model = Line()

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return model(**batch)["loss"]

        def configure_optimizers(self):
            return model.recorded_optimizer()

    def train(url):
        module, callbacks = Module(), [lightning.AnabranchCallback(url, share_job=True)]
        module.model = model
        trainer = pl.Trainer(max_epochs=1, accumulate_grad_batches=4, callbacks=callbacks, barebones=True)
        trainer.fit(module, DataLoader(ROWS, 2))

    await in_job(train, part=2)
    assert model.gradients == [1] * 16


class IgnoresTheCount(Line):
    """The Trainer expects it to divide its loss, and so sums its micro-batches. BERT's classifier is such a model."""

    def forward(self, x, labels=None, **_):
        return super().forward(x)


class DividesByTheCount(Line):
    def forward(self, x, labels=None, **named):
        return {"loss": self.layer(x).sum() / named.get("num_items_in_batch", len(x))}


@pytest.mark.parametrize("part", [2, 12])
@pytest.mark.parametrize("kind", [Line, IgnoresTheCount, DividesByTheCount])
async def test_a_part_of_a_trainers_step_has_the_gradient_and_loss_of_the_whole(in_job, trainer_of, kind, part):
    def train(url):
        torch.nn.init.ones_((model := kind()).layer.weight)
        trainer = trainer_of(url, model, gradient_accumulation_steps=4, logging_steps=1)
        if url is None:
            trainer.remove_callback(huggingface.AnabranchCallback)
        trainer.train()
        return min(model.gradients), max(model.gradients), trainer.state.log_history[0]["loss"]

    assert await in_job(train, part=part) == pytest.approx(train(None))


async def test_the_trainer_counts_the_operations_of_own_micro_batches_only(in_job, trainer_of):
    counted = []

    def train(url):
        trainer = trainer_of(url, Line(), gradient_accumulation_steps=4)
        trainer.floating_point_ops = lambda inputs: counted.append(len(inputs["x"])) or 0
        trainer.train()

    await in_job(train, part=4)
    assert set(counted) == {4}


async def test_the_trainer_counts_the_parameters_once_and_gets_the_same_total(in_job, trainer_of):
    def train(url):
        model, counts, lengths = Line(), [], itertools.cycle([3, 1, 2, 5])
        model.main_input_name = "x"
        model.num_parameters = lambda **_: counts.append(1) or 7
        trainer = trainer_of(url, model, lambda rows: {"x": torch.ones(len(rows), next(lengths), 1)})
        if url is None:
            trainer.remove_callback(huggingface.AnabranchCallback)
        trainer.train()
        return trainer.state.total_flos, len(counts)

    assert train(None) == (6 * 7 * 32 * 11 / 4, 8)
    assert await in_job(train, part=4) == (6 * 7 * 32 * 11 / 4, 1)


async def test_an_overflow_does_not_delay_the_trainers_schedule(in_job, trainer_of):
    model, factors = Line(), iter([1, torch.inf, torch.inf])
    model.on_training_batch(lambda x: x * next(factors, 1))

    def train(url):
        trainer = trainer_of(url, model)
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
        trainer.train()
        return trainer.lr_scheduler.last_epoch

    assert (await in_job(train, part=4), len(model.gradients)) == (8, 6)


async def test_a_trainer_with_a_fixed_input_buffer_keeps_its_micro_batch(in_job, trainer_of):
    model, buffer, sizes = Line(), torch.empty(4, 1), []
    model.on_training_batch(lambda x: sizes.append(len(x)) or buffer.copy_(x))
    await in_job(lambda url: trainer_of(url, model).train(), part=2)
    assert (sizes[0], set(sizes[1:]), set(model.gradients)) == (2, {4}, {1})


class LaterContrastive(pl.LightningModule):
    """Its examples interact from the second epoch on."""

    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)
        self.sizes = [set(), set(), set()]

    def training_step(self, batch, index):
        out = self.layer(batch)
        if torch.is_grad_enabled():
            self.sizes[self.current_epoch].add(len(batch))
        return out.square().mean() + self.current_epoch * (out @ out.T).logsumexp(1).mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("is_told", [False, True], ids=["by its own check", "by another worker"])
async def test_a_worker_stops_dividing_once_the_loss_is_no_mean(in_job, monkeypatch, is_told):
    monkeypatch.setattr("anabranch.engines.loss_checks.TIME_BUDGET", 0 if is_told else 1e6)
    monkeypatch.setattr("anabranch.workers.member.steps.step_sizes.StepSizes._due_trial", lambda *_: None)
    monkeypatch.setattr("anabranch.trials.state_restore.has_other_threads", lambda: False)  # The test is one.
    torch.manual_seed(0)
    module = LaterContrastive()
    facts = []

    class Reader(pl.Callback):
        def on_train_epoch_end(self, trainer, _):
            worker = trainer.callbacks[0].loop.worker
            if is_told:
                worker.agree(WHOLE_BATCHES, True)
            if trainer.current_epoch == 1:
                facts.append(worker.agree(WHOLE_BATCHES, False))

    def train(url):
        callbacks = [lightning.AnabranchCallback(url, share_job=True), Reader()]
        pl.Trainer(max_epochs=3, barebones=True, callbacks=callbacks).fit(module, DataLoader(torch.randn(32, 4), 8))

    await in_job(train, part=2, micro_batch="auto")
    assert module.sizes == [{2}, {8}, {8}]
    assert facts == [True]


async def test_an_error_that_the_whole_micro_batch_has_too_ends_the_script(in_job, trainer_of):
    model = Line()
    model.on_training_batch(lambda x: 1 / 0)

    def train(url):
        with pytest.raises(ZeroDivisionError):
            trainer_of(url, model).train()

    await in_job(train, part=2)


async def test_a_trainer_repeats_its_step_once_the_base_has_left_a_full_device(in_job, trainer_of, monkeypatch):
    model, passes = Line(), []
    monkeypatch.setattr(BasePlacement, "give_way", lambda _: True)

    def allocate(x):
        passes.append(x)
        if len(passes) == 3:
            raise torch.OutOfMemoryError

    model.on_training_batch(allocate)
    await in_job(lambda url: trainer_of(url, model, gradient_accumulation_steps=4).train(), part=16)
    assert (len(passes), model.gradients) == (8 + 3, [1, 1])


class Graphs:
    """Its nodes are 1 only once it has been moved."""

    def __init__(self, nodes):
        self.nodes = nodes

    def to(self, device, **_):
        return Graphs(torch.ones_like(self.nodes))


async def test_a_batch_without_tensors_is_moved_by_its_own_method(in_job, trainer_of):
    model = Line()

    def collate(rows):
        return {"x": Graphs(torch.zeros(len(rows), 1))}

    await in_job(lambda url: trainer_of(url, model, collate).train(), part=2)
    assert set(model.gradients) == {1}


async def test_a_loss_that_is_compiled_as_one_graph_is_compiled_once(in_job, trainer_of):
    model, graphs = Line(), []

    @torch.compile(fullgraph=True, dynamic=False, backend=lambda graph, _: graphs.append(graph) or graph)
    def loss_of(inputs):
        return model(**inputs)["loss"]

    def train(url):
        trainer = trainer_of(url, model)
        trainer.compute_loss = lambda _, inputs, **__: loss_of(inputs)
        trainer.train()

    await in_job(train, part=4)
    assert (len(graphs), model.gradients) == (1, [1] * 8)


def test_a_remedy_is_named_only_for_an_error_that_the_job_may_have_caused():
    mismatch, full = RuntimeError("sizes differ"), torch.OutOfMemoryError()
    assert "job.micro_batch=keep" in Suspects(new_batch_size=8).remedy(mismatch)
    assert "--offload-base" in Suspects(holds_memory=True).remedy(full)
    assert not Suspects(holds_memory=True).remedy(mismatch)
    assert not any(map(Suspects(new_batch_size=8).remedy, (full, KeyboardInterrupt(), UsageError("refused"))))


def test_a_launched_script_is_told_to_replace_its_layer_wise_optimizer(monkeypatch):
    monkeypatch.setattr("anabranch.workers.model.optimizer_copies.launched", object)
    with pytest.raises(UsageError, match="Replace a layer-wise one") as raised:
        find_copies(list(Line().parameters()), transformers.trainer_pt_utils.LayerWiseDummyOptimizer())
    assert "join" not in str(raised.value)


def test_a_rehearsal_restores_statistics_without_copying_quantized_weights():
    module, copied = torch.nn.BatchNorm1d(1), []
    module.register_buffer("qweight", torch.zeros(4, 4, dtype=torch.int32))
    module.qweight.to = module.qweight.clone = lambda *_, **__: copied.append("qweight")
    loop = SimpleNamespace(_module=module, _trainer=SimpleNamespace(optimizers=[]))
    loop.worker = SimpleNamespace(optimizer_step=OptimizerStep([]))
    with SharedEpochLoop._rehearsal(loop):
        module(torch.ones(2, 1))
    assert (module.running_mean.item(), module.num_batches_tracked.item(), copied) == (0, 0, [])


def test_code_that_unsloth_generates_is_not_the_projects():
    assert is_project("/home/me/train.py")
    assert not is_project("/home/me/unsloth_compiled_cache/UnslothSFTTrainer.py")
