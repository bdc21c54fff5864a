"""What Lightning's callback counts, how it ends, and what it refuses. Real models are in test_trainers.py."""

from __future__ import annotations

import ast
import asyncio
import inspect
import multiprocessing
import textwrap
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import pytorch_lightning as lightning
import torch

from anabranch.engines.job_worker import memory_guard
from anabranch.engines.job_worker.worker import JobWorker
from anabranch.errors import UsageError
from anabranch.frontends.lightning.callback import AnabranchCallback, _by_name, _model_of
from anabranch.frontends.trainers import callback_base
from anabranch.trials import counters
from anabranch.workers.common.notice import ShutdownNotice
from tests.support.harness import bench, make_spec
from tests.support.planned_launch import write
from tests.support.training.sessions import estimate_usual_norms, give_every_worker, measure_pure_noise, run_model
from tests.support.wait import wait_until

ROWS = 4

pytestmark = pytest.mark.filterwarnings("ignore")  # of Lightning


@pytest.fixture(autouse=True)
def _its_own_setting(monkeypatch):
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # it sets that for good


class Module(lightning.LightningModule):
    def __init__(self, breaks=False):
        super().__init__()
        self.net = torch.nn.Linear(2, 1)
        self.breaks = breaks

    def training_step(self, batch, batch_idx):
        if self.breaks and batch_idx == 4:
            raise ArithmeticError("boom")
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3)


def trainer_of(where, callback, max_epochs=-1, **options):
    return lightning.Trainer(
        accelerator="cpu",
        default_root_dir=where,
        logger=False,
        enable_checkpointing=False,
        max_epochs=max_epochs,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[callback],
        **options,
    )


def loader():
    return torch.utils.data.DataLoader([torch.ones(ROWS, 2)] * 63, batch_size=None)


def spec_of(run, **sections):
    return make_spec(run, task={"name": "own.module:Task", "options": {}}, **sections)


async def test_batches_of_one_step_count_together_until_the_run_stops(run_url, run_name, tmp_path):
    async with bench(run_url, spec_of(run_name)) as run:
        with AnabranchCallback(run.url, name="w") as callback:
            trainer = trainer_of(tmp_path, callback, accumulate_grad_batches=3)
            training = asyncio.create_task(asyncio.to_thread(trainer.fit, Module(), loader()))
            await wait_until(lambda: min(run.versions(), default=0) >= 3, "it takes part")
            assert set(run.given_model()) == {"weight", "bias"}, "as without Lightning"
            await run.command("stop")
            await training
        await wait_until(lambda: run.state.departed, "its books are closed")
        assert run.state.departed[0].processed == 3 * ROWS * trainer.global_step


@pytest.mark.processes
@pytest.mark.parametrize("subprocesses", [0, 1])
def test_workers_have_their_own_order_from_the_first_batch_and_after_a_reload(
    nobody, tmp_path, monkeypatch, subprocesses
):
    class Seeded(Module):
        def train_dataloader(self):
            rows, generator = torch.arange(32.0).view(16, 2), torch.Generator().manual_seed(0)
            return torch.utils.data.DataLoader(rows, 16, shuffle=True, generator=generator, num_workers=subprocesses)

        def on_train_batch_start(self, batch, batch_idx):
            epochs.append(batch.tolist())

    epochs, session = [], Mock(stopped=None, notice=ShutdownNotice(lambda: None), name="w", tokens=0)
    monkeypatch.setattr(callback_base, "join", lambda *where, **options: session)
    for session.data_seed, reseed in ((1, True), (2, True), (3, False), (4, False)):
        callback = AnabranchCallback(nobody, reseed=reseed)
        trainer_of(tmp_path, callback, max_steps=2, reload_dataloaders_every_n_epochs=1).fit(Seeded())
    assert epochs[0] != epochs[2]
    assert epochs[1] != epochs[3]
    assert epochs[4:6] == epochs[6:]
    session.log.assert_called_with({"dataset_size": 16})


async def test_a_failure_contributes_nothing(run_url, run_name, tmp_path):
    async with bench(run_url, spec_of(run_name)) as run:

        def train():
            with AnabranchCallback(run.url, name="w") as callback:
                trainer_of(tmp_path, callback).fit(Module(breaks=True), loader())

        with pytest.raises(ArithmeticError, match="boom"):
            await asyncio.to_thread(train)
        assert (await run.logged_events("gone"))[0]["reason"] == "w left: ArithmeticError"


@pytest.mark.parametrize("strategy", ["FSDPStrategy", "DeepSpeedStrategy", "ModelParallelStrategy"])
def test_a_strategy_that_shards_the_model_is_refused(nobody, strategy):
    trainer = SimpleNamespace(optimizers=[None], strategy=type(strategy, (), {})())
    with pytest.raises(UsageError, match=f"strategy {strategy} shards the model"):
        AnabranchCallback(nobody).on_train_start(trainer, Module())


class Transfer(Module):
    def __init__(self):
        super().__init__()
        self.backbone = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))

    def training_step(self, batch, batch_idx):
        return self.net(self.backbone(batch + torch.randn_like(batch))).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), lr=0.1)


class TwoOptimizers(Transfer):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.manual_backward(super().training_step(batch, batch_idx))
        for optimizer in self.optimizers():
            optimizer.step()
            optimizer.zero_grad()

    def configure_optimizers(self):
        return [torch.optim.SGD(part.parameters(), lr=0.1) for part in (self.net, self.backbone)]


@pytest.mark.parametrize("case", ["unfrozen later", "two optimizers", "moving average"])
async def test_the_run_gets_all_that_a_module_trains(run_url, run_name, tmp_path, monkeypatch, caplog, case):
    monkeypatch.setattr("anabranch.workers.model.selection.MAX_SHARED", 0)
    module = Transfer() if case == "unfrozen later" else TwoOptimizers()
    start = {name: tensor.clone() for name, tensor in module.state_dict().items()}

    class Average(lightning.Callback):
        def on_train_end(self, trainer, module):
            module.load_state_dict(start)

    others = {
        "unfrozen later": [lightning.callbacks.BackboneFinetuning(1, train_bn=False)],
        "moving average": [Average()],
    }
    async with bench(run_url, spec_of(run_name)) as run:
        trainer = trainer_of(tmp_path, AnabranchCallback(run.url), limit_train_batches=2, max_steps=6)
        trainer.callbacks[:0] = others.get(case, [])
        await asyncio.to_thread(trainer.fit, module, loader())
        await wait_until(lambda: run.event_log("closed"), "the worker has left")
        found = run_model(run)
    assert found.keys() == start.keys()
    assert all((found[name] != start[name].numpy()).any() for name in ("net.weight", "backbone.0.weight"))
    assert "replaced" not in caplog.text


@pytest.mark.parametrize("least", [{"min_epochs": 3}, {"min_steps": 99}])
def test_a_minimum_length_does_not_outlast_the_run(nobody, tmp_path, monkeypatch, least):
    session = Mock(stopped=None, notice=ShutdownNotice(lambda: None), name="w", tokens=0, data_seed=1)
    session.step.side_effect = lambda *_: setattr(session, "stopped", "the run has stopped")
    monkeypatch.setattr(callback_base, "join", lambda *where, **options: session)
    (trainer := trainer_of(tmp_path, AnabranchCallback(nobody), **least)).fit(Module(), loader())
    assert trainer.global_step == 1
    assert {name: getattr(trainer, name) for name in least} == least


def test_each_step_of_the_optimizer_is_told_with_all_that_was_seen_since(nobody):
    callback, steps = AnabranchCallback(nobody), []
    trainer = SimpleNamespace(global_step=0, should_stop=False, accumulate_grad_batches=1, fit_loop=Mock())
    callback.session = SimpleNamespace(step=lambda tokens, loss: steps.append((tokens, loss)), stopped=None)
    mean, last = torch.tensor(2.0), torch.tensor(1.0)
    for trainer.global_step, outputs in ((0, {"loss": last}), (1, {"loss": mean}), (2, last), (3, None)):
        callback.on_train_batch_end(trainer, None, outputs, [0] * ROWS, 0)
    assert steps == [(2 * ROWS, mean), (ROWS, last), (ROWS, None)]
    assert not trainer.should_stop
    callback.session.stopped, trainer.global_step = "the run is over", 4
    callback.on_train_batch_end(trainer, None, None, [], 0)
    assert (steps[-1], trainer.should_stop) == ((1, None), True)


def test_a_loss_is_told_as_it_was_returned_however_many_batches_a_step_has(nobody, tmp_path, monkeypatch):
    """Lightning gives callbacks a fraction of it."""
    returned, told = [], []

    class Recording(Module):
        def training_step(self, batch, batch_idx):
            returned.append(super().training_step(batch, batch_idx))
            return returned[-1]

    session = SimpleNamespace(
        step=lambda tokens, loss: told.append(float(loss)),
        stopped=None,
        notice=ShutdownNotice(lambda: None),
        name="w",
        tokens=0,
        close=lambda *reason, **options: None,
        data_seed=1,
        log=lambda figures: None,
    )
    monkeypatch.setattr(callback_base, "join", lambda *where, **options: session)
    trainer_of(tmp_path, AnabranchCallback(nobody), accumulate_grad_batches=4, max_steps=2).fit(Recording(), loader())
    assert told == [float(loss) for loss in returned[3::4]]


def test_tokens_are_found_in_whatever_a_batch_is():
    count, rows = _by_name(torch.nn.Linear(1, 1)), torch.ones(ROWS, 7)
    labels = torch.tensor([[1, -100, 2]])
    assert [count(batch) for batch in ({"labels": labels, "x": rows}, [rows, rows], rows)] == [2, ROWS, ROWS]


def test_a_model_has_the_names_that_it_has_without_lightning():
    """Unless the module has other weights that belong in the run."""
    module = Module()
    assert _model_of(module) is module.net
    module.frozen = torch.nn.Linear(1, 1).requires_grad_(False)
    assert _model_of(module) is module
    module.net.save_pretrained = print
    assert _model_of(module) is module.net
    assert _model_of(module, [module.frozen.weight]) is module
    module.scale = torch.nn.Parameter(torch.ones(1))
    assert _model_of(module) is module
    module = Module()
    module.head = torch.nn.Linear(1, 1)
    assert _model_of(module) is module


@pytest.mark.parametrize(("others_left_at", "compared"), [(3, [0, 1, 2, 6, 7, 8, 9, 10, 11]), (2, [0, 1, 2])])
async def test_a_worker_that_left_an_epoch_later_than_the_job_is_not_stopped_for_its_rates(
    run_url, run_name, tmp_path, monkeypatch, others_left_at, compared
):
    class Skipping(Module):
        def on_train_batch_start(self, batch, index):
            return -1 if (self.current_epoch, index) == (0, 3) else None

    def agree(share, key, value, original=JobWorker.agree, **named):
        return original(share, key, others_left_at if key == "end of epoch 0" else value, **named)

    steps, data = [], torch.utils.data.DataLoader([torch.ones(2)] * 6)
    monkeypatch.setattr(JobWorker, "agree", agree)
    monkeypatch.setattr(JobWorker, "compare_rates", lambda _, step: steps.append(step))
    async with bench(run_url, spec_of(run_name)) as run:
        with AnabranchCallback(run.url, share_job=True) as callback:
            await asyncio.to_thread(trainer_of(tmp_path, callback, max_epochs=2).fit, Skipping(), data)
    assert steps == compared


def unfreeze(module):
    module.backbone.requires_grad_(True)


def load_other_weights(module):
    with torch.no_grad():
        module.net.weight.fill_(5.0)


@pytest.mark.parametrize(
    ("change", "also_sync", "problem"),
    [
        (unfreeze, "", "begun to train `backbone`, which the run does not synchronize"),
        (unfreeze, "backbone", ""),
        (load_other_weights, "", "replaced its weights between two steps"),
    ],
)
async def test_local_steps_stop_a_script_whose_change_of_its_model_they_cannot_follow(
    run_url, run_name, tmp_path, monkeypatch, change, also_sync, problem
):
    class Changing(Module):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                change(self)

    module = Changing()
    module.backbone = torch.nn.Parameter(torch.zeros(5_000_000), requires_grad=False)  # A smaller one is sent anyway.
    monkeypatch.setenv("ANABRANCH_ALSO_SYNC", also_sync)
    data = torch.utils.data.DataLoader([torch.ones(2)] * 4)
    async with bench(run_url, spec_of(run_name, job={"method": "local"})) as run:
        stops = pytest.raises(UsageError, match=problem) if problem else nullcontext()
        with stops, AnabranchCallback(run.url, share_job=True) as callback:
            await asyncio.to_thread(trainer_of(tmp_path, callback, max_epochs=2).fit, module, data)
    assert problem or module.global_step == 8


@pytest.mark.parametrize("is_used", [False, True])
async def test_a_counter_under_manual_optimization_leaves_the_job_to_one_worker(
    run_url, run_name, tmp_path, monkeypatch, is_used
):
    class Manual(Module):
        def training_step(self, batch, _):
            self.optimizers().zero_grad()
            self.manual_backward(self.net(batch).square().mean() * min(1, self.ramp))
            self.optimizers().step()
            self.ramp += 0.01 * is_used

    module, obstacles = Manual(), []
    module.automatic_optimization, module.ramp = False, 0.1
    source = SimpleNamespace(trees=[ast.parse(textwrap.dedent(inspect.getsource(Manual)))])
    monkeypatch.setattr(counters, "SourceCode", lambda: source)
    monkeypatch.setattr(memory_guard, "_claim_job", lambda worker, name, obstacle, remedy: obstacles.append(obstacle))
    data = torch.utils.data.DataLoader([torch.ones(2)] * 4)
    async with bench(run_url, spec_of(run_name)) as run:
        with AnabranchCallback(run.url, share_job=True) as callback:
            await asyncio.to_thread(trainer_of(tmp_path, callback, max_epochs=1).fit, module, data)
    assert obstacles == ["depends on `ramp`, a count of its own calls"] * is_used


class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([torch.ones(2)] * 6)


@pytest.mark.processes
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize(
    ("rows", "length"),
    [([torch.ones(2)] * 6, {"max_epochs": 2}), (Rows(), {"max_steps": 12}), (Rows(), {"max_epochs": 2})],
    ids=["list", "stream", "counted stream"],
)
async def test_a_job_has_no_more_loader_processes_than_the_script_alone(
    run_url, run_name, tmp_path, rows, length, is_persistent
):
    class Counting(Module):
        def on_train_batch_end(self, *_):
            counts.append(len(set(multiprocessing.active_children()) - earlier))

    counts, earlier = [], set(multiprocessing.active_children())
    generator = torch.Generator().manual_seed(0)  # The callback reseeds it, which starts the processes again.
    data = torch.utils.data.DataLoader(rows, num_workers=1, persistent_workers=is_persistent, generator=generator)
    async with bench(run_url, spec_of(run_name)) as run:
        with AnabranchCallback(run.url, share_job=True) as callback:
            await asyncio.to_thread(trainer_of(tmp_path, callback, **length).fit, Counting(), data)
    assert (len(counts), max(counts)) == (12, 1)


@pytest.mark.processes
async def test_an_average_gets_its_statistics_from_a_loader_with_processes(run_url, run_name, tmp_path):
    """Lightning itself loads the epoch that computes them, also after the second fit has resumed."""

    class Saving(Module):
        def on_train_epoch_end(self):
            self.trainer.save_checkpoint(tmp_path / f"{self.current_epoch}.ckpt")

    def fit(url, checkpoint):
        torch.manual_seed(0)
        module = Saving()
        module.net = torch.nn.Sequential(torch.nn.BatchNorm1d(2), module.net)
        data = torch.utils.data.DataLoader(torch.arange(24.0).view(12, 2), 4, num_workers=1)
        with AnabranchCallback(url, share_job=True) as callback:
            trainer = trainer_of(tmp_path, callback, max_epochs=2)
            trainer.callbacks.append(lightning.callbacks.StochasticWeightAveraging(1e-3, 1, device=None))
            trainer.fit(module, data, ckpt_path=checkpoint)
        return module.net[0].running_mean.tolist()

    async with bench(run_url, spec_of(run_name)) as run:
        for checkpoint in (None, tmp_path / "0.ckpt", tmp_path / "1.ckpt"):
            assert await asyncio.to_thread(fit, run.url, checkpoint) == [11, 12]
    async with bench(f"{run_url}-new", spec_of(f"{run_name}-new")) as run:  # Only that epoch is left.
        assert await asyncio.to_thread(fit, run.url, tmp_path / "1.ckpt") == [11, 12]


@pytest.mark.parametrize("earlier_run", [[], ["best.ckpt", "last.ckpt"]])
async def test_a_restarted_script_continues_its_checkpoints_under_their_names(
    run_url, run_name, tmp_path, monkeypatch, earlier_run
):
    class Validated(Module):
        def validation_step(self, batch):
            self.log("val_loss", -float(self.current_epoch))

    def fit(folder, url=None):
        saver = lightning.callbacks.ModelCheckpoint(folder, "best", monitor="val_loss", save_last=True)
        data = torch.utils.data.DataLoader([torch.ones(2)] * 6)
        torch.manual_seed(0)
        with AnabranchCallback(url, share_job=True) if url else nullcontext(lightning.Callback()) as callback:
            trainer = lightning.Trainer(accelerator="cpu", logger=False, max_epochs=5, callbacks=[saver, callback])
            trainer.fit(Validated(), data, data)

    def steps_in(folder):
        return {file.name: file.stat().st_size and torch.load(file)["global_step"] for file in folder.iterdir()}

    for folder in ("alone", "shared"):
        write(tmp_path / folder, *earlier_run, text="")
    await asyncio.to_thread(fit, tmp_path / "alone")
    async with bench(run_url, spec_of(run_name)) as run:
        with monkeypatch.context() as patch:
            patch.setattr(JobWorker, "compare_rates", lambda _, step: 1 / (step < 14))
            with pytest.raises(ZeroDivisionError):
                await asyncio.to_thread(fit, tmp_path / "shared", run.url)
        await asyncio.to_thread(fit, tmp_path / "shared", run.url)
    assert steps_in(tmp_path / "shared") == steps_in(tmp_path / "alone")


@pytest.mark.parametrize(("measured", "limit"), [(True, 0.00141), (False, 0.002)])
async def test_the_clipping_limit_rises_for_half_of_the_batch(
    run_url, run_name, tmp_path, monkeypatch, measured, limit
):
    class Clipped(Module):
        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=1e-5)

        def configure_gradient_clipping(self, *arguments, **named):
            super().configure_gradient_clipping(*arguments, **named)
            norms.append(
                round(torch.nn.utils.get_total_norm([weight.grad for weight in self.parameters()]).item(), 5)
            )

    norms, data = [], torch.utils.data.DataLoader([torch.full((2,), 100.0)] * 32)
    give_every_worker(monkeypatch, part=1)
    measure_pure_noise(monkeypatch)
    estimate_usual_norms(monkeypatch)
    async with bench(run_url, spec_of(run_name, merge={"matrix": "auto" if measured else "lift"})) as run:
        with AnabranchCallback(run.url, share_job=True) as callback:
            trainer = trainer_of(tmp_path, callback, 1, accumulate_grad_batches=2, gradient_clip_val=0.001)
            await asyncio.to_thread(trainer.fit, Clipped(), data)
    assert max(norms) == limit
