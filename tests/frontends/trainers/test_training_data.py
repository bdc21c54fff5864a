"""The trainers share endless samplers, and Lightning any iterable of batches."""

import asyncio
import itertools

import pytest
import pytorch_lightning as lightning
import torch
import transformers
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from anabranch.errors import UsageError
from anabranch.frontends.huggingface import callback as huggingface
from anabranch.frontends.lightning.callback import AnabranchCallback
from anabranch.workers.sampling import iterables, passes
from tests.support.harness import bench
from tests.support.training.job_scripts import Net, dataset
from tests.support.training.sessions import spec_of

pytestmark = pytest.mark.filterwarnings("ignore")  # of the trainers


@pytest.fixture(autouse=True)
def _settings(monkeypatch):
    monkeypatch.setenv("PYTORCH_NVML_BASED_CUDA_CHECK", "1")  # Lightning sets that for good.
    monkeypatch.setattr(passes, "KEPT", 256)


def fit(url, folder, data, own_data=False, **length):
    """Return the epoch and the first value of each trained batch."""
    seen = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(1, 1)

        def training_step(self, batch, index):
            return self.net(batch.float().view(-1, 1)).square().mean()

        def on_train_batch_start(self, batch, index):
            seen.append((self.current_epoch, int(batch[0])))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-4)

    with AnabranchCallback(url, share_job=True, own_data=own_data) as callback:
        trainer = lightning.Trainer(
            accelerator="cpu",
            default_root_dir=folder,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[callback] if url else [],
            **length,
        )
        trainer.fit(Module(), data)
    return seen


def numbered(count):
    return (torch.full((2,), number) for number in range(count))


class Repeatable:
    def __iter__(self):
        return numbered(5)


class AsDataset(Repeatable, IterableDataset):
    pass


class OneBuffer:
    """It rewinds itself, has a length, and returns the same tensor each time."""

    def __init__(self):
        self.buffer = torch.zeros(2)

    def __len__(self):
        return 5

    def __iter__(self):
        self.numbers = iter(range(5))
        return self

    def __next__(self):
        return self.buffer.fill_(next(self.numbers))


class Unsized:
    """A sampler that never ends."""

    def __iter__(self):
        return itertools.cycle(range(7))


CASES = {
    "no length": (Repeatable, {"max_epochs": 3, "accumulate_grad_batches": 2}),
    "no length, at a site": (Repeatable, {"max_epochs": 2, "own_data": True}),
    "a loader's stream": (lambda: DataLoader(AsDataset(), None), {"max_epochs": 2}),
    "a length": (OneBuffer, {"max_epochs": 2}),
    "a generator": (lambda: numbered(5), {"max_epochs": 2}),
    "a long generator": (lambda: numbered(10**10), {"max_steps": 6}),
    "an endless sampler": (lambda: DataLoader(range(7), 2, sampler=Unsized()), {"max_steps": 6}),
}


@pytest.mark.parametrize("name", CASES)
async def test_lightning_trains_the_batches_and_epochs_that_it_trains_alone(run_url, run_name, tmp_path, name):
    data, length = CASES[name]
    alone = await asyncio.to_thread(fit, None, tmp_path, data(), **length)
    async with bench(run_url, spec_of(run_name)) as run:
        assert await asyncio.to_thread(fit, run.url, tmp_path, data(), **length) == alone
        assert run.state.job.recipe.steps == (9 if name == "no length" else len(alone))


@pytest.mark.parametrize("later", [4, 6])
def test_a_counted_epoch_is_trained_and_a_later_one_must_be_as_long(later):
    class Changing:
        sizes = iter([5, later])

        def __iter__(self):
            return numbered(next(self.sizes))

    batches = iterables.Batches(Changing())
    assert batches.count(seed=0) == len(list(batches)) == 5
    with pytest.raises(UsageError, match=r"\(Changing\) had 5 batches in its first epoch.*set max_steps"):
        list(batches)


def test_batches_that_are_too_large_to_keep_are_read_again_unless_that_is_impossible(monkeypatch):
    monkeypatch.setattr(iterables, "KEPT_BYTES", 0)
    batches = iterables.Batches(Repeatable())
    assert batches.count(seed=0) == len(list(batches)) == 5
    with pytest.raises(UsageError, match="generator, which counting its batches has used up"):
        iterables.Batches(numbered(5)).count(seed=0)


def test_counting_gives_up_on_an_endless_iterable(monkeypatch):
    monkeypatch.setattr(iterables, "COUNTING_S", -1)
    with pytest.raises(UsageError, match=r"\(Unsized\) has no length and did not end"):
        iterables.Batches(Unsized()).count(seed=0)


@pytest.mark.parametrize("has_length", [True, False])
async def test_the_trainer_shares_an_endless_sampler(run_url, run_name, tmp_path, has_length):
    class Drawing(transformers.Trainer):
        def _get_train_sampler(self, *_):
            return RandomSampler(range(7), replacement=True, num_samples=10**10) if has_length else Unsized()

    seen = []
    arguments = transformers.TrainingArguments(
        str(tmp_path),
        max_steps=6,
        per_device_train_batch_size=2,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        save_strategy="no",
    )
    async with bench(run_url, spec_of(run_name)) as run:
        callback = huggingface.AnabranchCallback(run.url, share_job=True)
        trainer = Drawing(Net(seen.extend), arguments, train_dataset=dataset(7), callbacks=[callback])
        await asyncio.to_thread(trainer.train)
    assert trainer.state.global_step == 6
    assert len(seen) == 12
    assert has_length or seen == [number % 7 for number in range(12)]
