"""What a script finds once its trainer has returned: no object of ours, and checkpoints with their own steps."""

import asyncio
import io
import pickle
import weakref
from contextlib import nullcontext
from decimal import Decimal
from functools import partial
from types import FunctionType

import pytest
import pytorch_lightning as lightning
import torch
import transformers
from pytorch_lightning.callbacks import EarlyStopping, ModelCheckpoint
from pytorch_lightning.plugins import TorchCheckpointIO
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.result import JobResult
from anabranch.frontends import attach
from anabranch.frontends.lightning.callback import AnabranchCallback
from tests.support.harness import bench
from tests.support.training.job_scripts import Net, dataset
from tests.support.training.sessions import spec_of

pytestmark = pytest.mark.filterwarnings("ignore")  # of the trainers

STEPS = 4  # of an epoch


@pytest.fixture(autouse=True)
def _its_own_setting(monkeypatch):
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # Lightning sets that for good.


class Module(lightning.LightningModule):
    """Its second epoch is the best. Torch does not load a `Decimal` unless it is told to."""

    def __init__(self, fails=False, price=Decimal(1)):
        super().__init__()
        self.save_hyperparameters()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch, index):
        if self.hparams.fails and index == 2:
            raise ArithmeticError("boom")
        self.log("train_loss", 1.0 + abs(self.current_epoch - 2), on_step=False, on_epoch=True, batch_size=2)
        return self.net(batch["inputs"]).square().mean()

    def validation_step(self, batch, index):
        self.log("val_loss", 1.0 + abs(self.current_epoch - 1), batch_size=2)

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]


def trainer_of(folder, *callbacks, **options):
    return lightning.Trainer(
        accelerator="cpu",
        default_root_dir=folder,
        logger=False,
        max_epochs=4,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=list(callbacks),
        **options,
    )


def loaders():
    return DataLoader(dataset(2 * STEPS), 2, shuffle=True), DataLoader(dataset(2), 2)


def ours_within(root):
    """List our classes and functions that pickle reaches. It stores no others, since some cannot be stored alone."""
    found = set()

    class Finder(pickle.Pickler):
        def persistent_id(self, value):
            if str(getattr(value, "__module__", "")).startswith("anabranch"):
                found.add(repr(value))
                return "ours"
            # Accelerate has weak references to the loaders that any script of this process has not finished.
            return "theirs" if isinstance(value, FunctionType | type | weakref.ref) else None

    Finder(io.BytesIO()).dump(root)
    return found


@pytest.mark.parametrize("fails", [False, True])
async def test_a_launched_fit_leaves_nothing_in_lightning(run_url, run_name, tmp_path, monkeypatch, fails):
    trainer = trainer_of(tmp_path, EarlyStopping("val_loss", patience=1), min_epochs=2)
    module = Module(fails)
    data = loaders()
    held = trainer.callbacks
    before = list(held)
    async with bench(run_url, spec_of(run_name)) as run:
        monkeypatch.setenv("ANABRANCH_URL", str(run.url))
        with pytest.raises(ArithmeticError) if fails else nullcontext():
            await asyncio.to_thread(attach._fit, partial(trainer.fit, module, *data), trainer)
        assert run.state.job is not None
    assert trainer.global_step == (2 if fails else 3 * STEPS)
    assert trainer.callbacks == held == before
    assert trainer.min_epochs == 2
    assert ours_within([trainer, module, data]) == set()
    assert b"anabranch.workers" not in pickle.dumps(trainer)
    assert "val_loss" in trainer.validate(module, data[1], verbose=False)[0]


async def test_a_scripts_own_callback_stays_and_can_be_pickled(run_url, run_name, tmp_path, monkeypatch):
    callback = AnabranchCallback("redis://127.0.0.1/unused")
    trainer = trainer_of(tmp_path, callback)
    async with bench(run_url, spec_of(run_name)) as run:
        monkeypatch.setenv("ANABRANCH_URL", str(run.url))
        await asyncio.to_thread(attach._fit, partial(trainer.fit, Module(), *loaders()), trainer)
    copied = pickle.loads(pickle.dumps(trainer)).callbacks[0]  # noqa: S301
    assert (copied.url, copied.share_job) == ("redis://127.0.0.1/unused", False)


class Failing(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        raise ArithmeticError("boom")


@pytest.mark.parametrize("fails", [False, True])
async def test_a_launched_train_leaves_nothing_in_the_trainer(run_url, run_name, tmp_path, monkeypatch, fails):
    arguments = transformers.TrainingArguments(
        str(tmp_path),
        max_steps=4,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        eval_strategy="steps",
        eval_steps=2,
        save_steps=2,
    )
    trainer = transformers.Trainer(Net(len), arguments, None, dataset(), dataset(4), callbacks=[Failing()] * fails)
    before = list(trainer.callback_handler.callbacks)
    async with bench(run_url, spec_of(run_name)) as run:
        monkeypatch.setenv("ANABRANCH_URL", str(run.url))
        with pytest.raises(ArithmeticError) if fails else nullcontext():
            await asyncio.to_thread(attach._train, partial(transformers.Trainer.train, trainer), trainer)
        assert run.state.job is not None
    assert trainer.callback_handler.callbacks == before
    assert ours_within([trainer, vars(trainer.optimizer), vars(trainer.optimizer.optimizer)]) == set()
    assert "eval_loss" in trainer.evaluate()


def fit_for_the_best(url, folder, monitor="val_loss", **options):
    """Return the best checkpoint."""
    saver = ModelCheckpoint(folder, monitor=monitor)
    shared = [AnabranchCallback(url, share_job=True)] if url else []
    trainer_of(folder, saver, *shared, **options).fit(Module(), *loaders())
    return torch.load(saver.best_model_path, weights_only=False)


def progress_in(checkpoint):
    [optimizer] = checkpoint["optimizer_states"]
    adam_steps = [int(state["step"]) for state in optimizer["state"].values()]
    return checkpoint["epoch"], checkpoint["global_step"], checkpoint["lr_schedulers"][0]["last_epoch"], adam_steps


@pytest.fixture
def best_is_marked(monkeypatch):
    """The run's best weights are all 7."""

    def load_best(result, step, load_own):
        for weight in result._model.parameters():
            torch.nn.init.constant_(weight, 7)
        return ""

    monkeypatch.setattr(JobResult, "load_best", load_best)


@pytest.mark.usefixtures("best_is_marked")
async def test_the_best_checkpoint_gets_the_runs_weights_and_keeps_its_step(run_url, run_name, tmp_path):
    alone = await asyncio.to_thread(fit_for_the_best, None, tmp_path / "alone")
    async with bench(run_url, spec_of(run_name)) as run:
        first = await asyncio.to_thread(fit_for_the_best, run.url, tmp_path / "first")
        late = await asyncio.to_thread(fit_for_the_best, run.url, tmp_path / "late")
    assert progress_in(first) == progress_in(alone) == (1, 2 * STEPS, 2, [2 * STEPS] * 2)
    assert progress_in(late) == (1, 2 * STEPS, 2, []), "It had not trained by then."
    assert first["state_dict"]["net.bias"] == late["state_dict"]["net.bias"] == 7


@pytest.mark.usefixtures("best_is_marked")
@pytest.mark.parametrize("validations", [0, 1])
async def test_all_workers_get_one_best_checkpoint_by_the_training_loss(run_url, run_name, tmp_path, validations):
    fit = partial(fit_for_the_best, monitor="train_loss", limit_val_batches=validations)
    async with bench(run_url, spec_of(run_name), checkpoints=str(tmp_path / "run")) as run:
        first = await asyncio.to_thread(fit, run.url, tmp_path / "first")
        late = await asyncio.to_thread(fit, run.url, tmp_path / "late")
        scores = {one.step: one.result[2] for one in run.state.job_end.evaluations if one.result}
    assert min(scores, key=scores.get) == 3 * STEPS
    assert first["global_step"] == late["global_step"] == 3 * STEPS
    assert first["state_dict"]["net.bias"] == late["state_dict"]["net.bias"] == 7


@pytest.mark.usefixtures("best_is_marked")
async def test_a_best_checkpoint_that_cannot_be_read_stays_as_it_is(run_url, run_name, tmp_path, caplog):
    class WriteOnly(TorchCheckpointIO):
        def load_checkpoint(self, path):
            raise PermissionError(path)

    async with bench(run_url, spec_of(run_name)) as run:
        best = await asyncio.to_thread(fit_for_the_best, run.url, tmp_path, plugins=[WriteOnly()])
    assert best["global_step"] == 2 * STEPS
    assert "keeps this worker's own weights" in caplog.text
