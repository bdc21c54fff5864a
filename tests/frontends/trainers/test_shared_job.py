"""The Trainer's callback with `share_job=True`. Launched programs are in tests/engines/."""

import asyncio
import logging

import pytest
import torch
import transformers

from anabranch.frontends.huggingface.callback import AnabranchCallback
from tests.support.harness import bench
from tests.support.training.job_scripts import Net, dataset
from tests.support.training.sessions import estimate_usual_norms, give_every_worker, measure_pure_noise, spec_of

pytestmark = pytest.mark.filterwarnings("ignore")  # of the Trainer


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(dataset(10))


def train(url, folder, data, *, resume=None, share_job=True, callbacks=(), **more):
    """Return the Trainer, and the examples and learning rate of each micro-batch."""
    seen = []
    arguments = transformers.TrainingArguments(
        str(folder),
        max_steps=8,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.08,
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
        **{"save_strategy": "no", **more},
    )
    model = Net(lambda numbers: seen.append((numbers, trainer.optimizer.param_groups[0]["lr"])))
    callbacks = [AnabranchCallback(url, share_job=share_job), *callbacks] if url else []
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=resume)
    return trainer, seen


async def test_a_stream_is_read_again_until_max_steps_and_the_trainer_is_left_as_it_was(run_url, run_name, tmp_path):
    async with bench(run_url, spec_of(run_name)) as run:
        trainer, seen = await asyncio.to_thread(train, run.url, tmp_path, Stream())
    assert [number for numbers, _ in seen for number in numbers] == [number % 10 for number in range(28)]
    left = [8, 8, 7, 7, 6, 5, 5, 4, 4, 3, 2, 2, 1, 1]  # The fifth batch of each pass is a step of its own.
    assert [rate for _, rate in seen] == pytest.approx([0.01 * steps for steps in left])
    assert trainer.state.global_step == 8
    assert not {"get_batch_samples", "training_step", "evaluate", "_save_checkpoint"} & vars(trainer).keys()
    assert isinstance(trainer.lr_scheduler, torch.optim.lr_scheduler.LambdaLR)


async def test_a_resumed_script_starts_the_job_at_its_checkpoint(run_url, run_name, tmp_path):
    _, alone = await asyncio.to_thread(train, None, tmp_path, dataset(), save_strategy="steps", save_steps=5)
    async with bench(run_url, spec_of(run_name)) as run:
        _, seen = await asyncio.to_thread(train, run.url, tmp_path, dataset(), resume=str(tmp_path / "checkpoint-5"))
    assert seen == alone[10:]


async def test_the_plain_callback_runs_its_own_steps_and_names_the_argument(run_url, run_name, tmp_path, caplog):
    async with bench(run_url, spec_of(run_name)) as run:
        _, seen = await asyncio.to_thread(train, run.url, tmp_path, dataset(), share_job=False)
        assert run.state.job is None
    warnings = [record.message for record in caplog.records if record.levelno == logging.WARNING]
    assert (len(seen), sum("share_job=True" in message for message in warnings)) == (16, 1)


async def test_a_late_callback_that_needs_outputs_is_passed_over_and_the_others_run(
    run_url, run_name, tmp_path, caplog
):
    class Averaging(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            return 1 / 0

    class Counting(transformers.TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            epochs.append(state.epoch)

    epochs = []
    async with bench(run_url, spec_of(run_name)) as run:
        await asyncio.to_thread(train, run.url, tmp_path, dataset(16))
        await asyncio.to_thread(train, run.url, tmp_path, dataset(16), callbacks=[Averaging(), Counting()])
    assert epochs == [1, 2]
    assert caplog.text.count("Averaging.on_epoch_end is passed over") == 1


async def test_a_callback_that_fails_on_a_workers_own_steps_ends_the_script(run_url, run_name, tmp_path):
    class Failing(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            return 1 / 0

    async with bench(run_url, spec_of(run_name)) as run:
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(train, run.url, tmp_path, dataset(16), callbacks=[Failing()])


@pytest.mark.parametrize(("measured", "limit"), [(True, 0.00141), (False, 0.002)])
async def test_the_trainers_clipping_limit_rises_for_half_of_the_batch(
    run_url, run_name, tmp_path, monkeypatch, measured, limit
):
    class Watching(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, *_, model, **__):
            gradients = [weight.grad for weight in model.parameters() if weight.grad is not None]
            norms.append(round(torch.nn.utils.get_total_norm(gradients).item(), 5))

    norms = []
    give_every_worker(monkeypatch, part=2)
    measure_pure_noise(monkeypatch)
    estimate_usual_norms(monkeypatch)
    async with bench(run_url, spec_of(run_name, merge={"matrix": "auto" if measured else "lift"})) as run:
        await asyncio.to_thread(train, run.url, tmp_path, dataset(), callbacks=[Watching()], max_grad_norm=0.001)
    assert max(norms) == limit
