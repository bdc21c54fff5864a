"""`anabranch.Job` in custom loops, against a real synchronizer."""

import asyncio
import socket
from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import anabranch
from anabranch.errors import DatasetMismatch, ServerError, UsageError
from anabranch.hook.options import VARIABLE, LaunchOptions
from anabranch.workers.member.log_lines import Waiting
from tests.support.harness import bench
from tests.support.training.sessions import equal, parameters, run_model, spec_of, tiny
from tests.support.training.stateful_datasets import Numbers, next_place
from tests.support.wait import wait_until


def rows(count, offset=0):
    return [(offset + number, torch.ones(4) * number / count) for number in range(count)]


def train(url, loader, *, model=None, each=lambda job, session: None, after=lambda job: None, name=None, **options):
    """Return the model, the job, and the examples of each step."""
    model, steps = model or tiny(), []
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with anabranch.join(url, model, optimizer, name=name) as session:
        job = anabranch.Job(session, loader, **options)
        for batches in job.steps():
            for _, inputs in batches:
                ((model(inputs) - 1).square().mean() / len(batches)).backward()
            optimizer.step()
            optimizer.zero_grad()
            steps.append([number for numbers, _ in batches for number in numbers.tolist()])
            session.step(len(steps[-1]))
            each(job, session)
        after(job)
    return model, job, steps


async def test_a_loop_over_the_job_trains_it_and_follows_its_schedule(run_url, run_name):
    model = tiny()
    optimizer = torch.optim.SGD(
        [{"params": model[0].parameters(), "lr": 0.04}, {"params": model[2].parameters()}], 0.01
    )
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    loader = DataLoader([(inputs, torch.ones(1)) for _, inputs in rows(10)], 4, shuffle=True)

    def loop(url):
        with anabranch.join(url, model, optimizer) as session:
            for inputs, targets in anabranch.Job(session, loader, epochs=3, scheduler=scheduler, divisible=True):
                torch.nn.functional.mse_loss(model(inputs), targets).backward()
                optimizer.step()
                optimizer.zero_grad()
                session.step(tokens=len(targets))

    async with bench(run_url, spec_of(run_name, workers={"rebase_above": 0})) as run:  # No work is overwritten.
        await asyncio.to_thread(loop, run.url)
        assert equal(parameters(model), run_model(run))
        assert run.state.tokens == 30
        await wait_until(lambda: run.state.stopped, "the run stops by itself")
    assert scheduler.get_last_lr() == pytest.approx([0.04 * 0.9**9, 0.01 * 0.9**9])


async def test_the_options_of_launch_reach_a_custom_loop(run_url, run_name, tmp_path, monkeypatch):
    options = LaunchOptions(str(tmp_path / "started"), name="typed", own_data=True)
    async with bench(run_url, spec_of(run_name)) as run:
        monkeypatch.setenv(VARIABLE, options.environment(run.url)[VARIABLE])
        _, job, _ = await asyncio.to_thread(train, run.url, DataLoader(rows(8), 4), name="scripted", epochs=1)
        assert (await run.parted("typed"))["processed"] == 8
    assert job._worker.script.own_data
    assert (tmp_path / "started").exists()


async def test_a_custom_batch_sampler_keeps_its_batches(run_url, run_name):
    batches = [[0, 1, 2], [3], [4, 5], [6, 7, 8, 9], [10]]
    async with bench(run_url, spec_of(run_name)) as run:
        loader = DataLoader(rows(11), batch_sampler=batches)
        _, job, steps = await asyncio.to_thread(train, run.url, loader, epochs=2, accumulation=2, divisible=True)
    assert steps == [[0, 1, 2, 3], [4, 5, 6, 7, 8, 9], [10]] * 2
    assert (job.step, job.finished) == (6, True)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(rows(1000))


async def both(run, first, second):
    """Train two workers, of which neither gets beyond its first step before both have a part of the batch."""

    def meet(job, session):
        while len(run.state.job.batches) < 2 and job.step < 3:
            session.skip()

    return await asyncio.gather(*(asyncio.to_thread(train, run.url, each=meet, **one) for one in (first, second)))


async def test_workers_take_disjoint_batches_of_a_stream(run_url, run_name):
    options = {"loader": DataLoader(Stream(), 2), "steps": 100, "accumulation": 2}
    async with bench(run_url, spec_of(run_name, job={"exact_epochs": True})) as run:
        (one, _, first), (other, _, second) = await both(
            run, options | {"model": tiny()}, options | {"model": tiny()}
        )
    assert sorted(number for step in first + second for number in step) == list(range(400))
    assert first
    assert second
    assert equal(parameters(one), parameters(other))


async def test_two_workers_train_each_example_of_a_stateful_dataset_once(run_url, run_name):
    def options():
        loader = DataLoader(Numbers(next_place, 200, place=0), 2, shuffle=True)
        return {"loader": loader, "model": tiny(), "epochs": 2, "accumulation": 2}

    async with bench(run_url, spec_of(run_name, job={"exact_epochs": True})) as run:
        (_, _, first), (_, _, second) = await both(run, options(), options())
    assert first
    assert second
    assert sorted(number for step in first + second for number in step) == list(range(400))


class Remembering(torch.nn.Sequential):
    context = 0

    def forward(self, inputs):
        outputs = super().forward(inputs) + self.context
        self.context = outputs.detach().tanh()
        return outputs


async def test_a_model_with_a_memory_gets_no_second_worker(run_url, run_name):
    loader = DataLoader(rows(80), 4)

    def second_worker(job, _session):
        if job.step == 10:
            with pytest.raises(UsageError, match="recurrent state"):
                train(run.url, loader, model=Remembering(*tiny()), epochs=1)
            refused.append(job.step)

    refused = []
    async with bench(run_url, spec_of(run_name, job={"exact_epochs": True})) as run:
        options = {"model": Remembering(*tiny()), "each": second_worker, "epochs": 1}
        _, _, steps = await asyncio.to_thread(train, run.url, loader, **options)
    assert refused
    assert sorted(number for step in steps for number in step) == list(range(80))


async def test_a_site_with_other_data_is_refused_unless_it_says_so(run_url, run_name):
    ours, theirs = DataLoader(rows(40), 4), DataLoader(rows(40, offset=1000), 4)
    async with bench(run_url, spec_of(run_name, job={"exact_epochs": True})) as run:
        session = await asyncio.to_thread(anabranch.join, run.url, tiny(), name="first")
        await asyncio.to_thread(anabranch.Job, session, ours, epochs=1)
        with pytest.raises(DatasetMismatch, match="--own-data"):
            await asyncio.to_thread(train, run.url, theirs, epochs=1)
        await asyncio.to_thread(session.close, final_s=0)
        _, _, steps = await asyncio.to_thread(train, run.url, theirs, epochs=1, own_data=True)
    assert Counter(number for step in steps for number in step) == dict.fromkeys(range(1000, 1040), 1)


async def test_a_worker_that_joins_a_stopped_run_after_its_job_gets_the_model(run_url, run_name):
    loader = DataLoader(rows(12), 4)
    async with bench(run_url, spec_of(run_name)) as run:
        first, _, _ = await asyncio.to_thread(train, run.url, loader, epochs=1)
        await wait_until(run.synchronizer.stopped.is_set, "the run has stopped")
    late, job, steps = await asyncio.to_thread(train, run_url, loader, model=tiny(seed=5), epochs=1)
    assert (steps, job.step, job.finished) == ([], 3, True)
    assert equal(parameters(late), parameters(first))


async def test_the_best_score_chooses_the_model_after_an_early_stop(run_url, run_name, tmp_path):
    model, seen, loaded = tiny(), [], []

    def evaluate(job, session):
        with job.evaluation(len(seen) + 1) as report:
            seen.append(parameters(model))
            report(10 - len(seen), score=abs(len(seen) - 2))
        if len(seen) == 4:
            job.stop()

    async with bench(run_url, spec_of(run_name), directory=tmp_path) as run:
        options = {"model": model, "each": evaluate, "after": lambda job: loaded.append(job.load_best())}
        _, job, steps = await asyncio.to_thread(train, run.url, DataLoader(rows(400), 4), epochs=1, **options)
        assert [one.loss for one in run.synchronizer.checkpoints.listed if one.best] == [8]
    assert (len(steps), loaded, job.finished) == (4, [True], True)
    distances = [sum(abs(one[name] - value).sum() for name, value in parameters(model).items()) for one in seen]
    assert distances.index(min(distances)) == 1


@pytest.mark.parametrize(
    ("loader", "options", "complaint"),
    [
        (DataLoader(rows(4)), {}, "exactly one"),
        (DataLoader(rows(4)), {"epochs": 1, "steps": 1}, "exactly one"),
        (DataLoader(rows(4)), {"epochs": 0}, "epochs"),
        (DataLoader(Stream()), {"epochs": 1}, "has no length"),
        (rows(4), {"epochs": 1}, "needs one torch DataLoader"),
    ],
)
def test_a_job_without_a_length_or_a_loader_is_refused(loader, options, complaint):
    with pytest.raises(UsageError, match=complaint):
        anabranch.Job(None, loader, **options)


async def test_a_second_job_in_one_session_is_refused(run_url, run_name):
    def again(job):
        with pytest.raises(UsageError, match="has had a job"):
            anabranch.Job(job._session, DataLoader(rows(8), 4), epochs=1)

    async with bench(run_url, spec_of(run_name)) as run:
        _, job, _ = await asyncio.to_thread(train, run.url, DataLoader(rows(8), 4), epochs=1, after=again)
    assert job.finished


async def test_a_job_begins_at_the_step_of_the_weights_that_the_run_has(run_url, run_name):
    async with bench(run_url, spec_of(run_name)) as run:
        supplier = await asyncio.to_thread(anabranch.join, run.url, tiny(), name="resumed", step=7)
        await asyncio.to_thread(supplier.close, final_s=0)
        _, _, steps = await asyncio.to_thread(train, run.url, DataLoader(rows(40), 4), epochs=1)
    assert steps == [list(range(first, first + 4)) for first in (28, 32, 36)]


async def test_a_worker_that_has_joined_but_reaches_its_job_after_the_end_gets_the_model(run_url, run_name):
    loader, late = DataLoader(rows(12), 4), tiny(seed=5)
    async with bench(run_url, spec_of(run_name)) as run:
        session = await asyncio.to_thread(anabranch.join, run.url, late, name="slow")
        first, _, _ = await asyncio.to_thread(train, run.url, loader, epochs=1)
        await wait_until(lambda: session.stopped, "the run has stopped")
        job = await asyncio.to_thread(anabranch.Job, session, loader, epochs=1)
        await asyncio.to_thread(session.close)
    assert (job.step, job.finished) == (3, True)
    assert equal(parameters(late), parameters(first))


def test_a_launched_script_waits_for_a_host_that_is_down_but_not_for_ever(tmp_path, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"redis://127.0.0.1:{closed.getsockname()[1]}/0?run=x"
        monkeypatch.setenv(VARIABLE, LaunchOptions(str(tmp_path / "started"), wait_s=1.0).environment(url)[VARIABLE])
        waits = []
        monkeypatch.setattr(Waiting, "on", lambda self, what, so_far="": waits.append(what))
        with pytest.raises(ServerError):
            anabranch.join(url, tiny())
    assert waits
