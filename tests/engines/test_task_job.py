"""The workers of a task divide one batch, and count the work that they have trained."""

import asyncio

import anabranch
from anabranch.engines.job_worker.task_job import TaskJob
from tests.support.harness import bench
from tests.support.training.sessions import spec_of, tiny, train_step


class Numbers:
    fingerprint = "ab" * 16

    def __len__(self):
        return 400

    def batch(self, indices, epoch):
        return indices.tolist()


def train(run, fixed=None, fleet=1):
    model, steps = tiny(), []
    with anabranch.join(run.url, model) as session:
        job = TaskJob(session, Numbers(), 8, fixed)
        for numbers in job.batches():
            while not steps and len(run.state.job.batches) < fleet:
                session.skip()
            steps.append((numbers, job.epochs))
            train_step(session, model)
    return steps


async def test_the_schedule_of_one_worker_counts_every_trained_item(run_url, run_name):
    async with bench(run_url, spec_of(run_name, data={"epochs": 1})) as run:
        steps = await asyncio.to_thread(train, run)
    before = [sum(len(numbers) for numbers, _ in steps[:place]) / 400 for place in range(len(steps))]
    assert max(abs(epochs - true) for (_, epochs), true in zip(steps, before, strict=True)) <= 8 / 400


async def test_two_workers_divide_the_batch_and_keep_the_epochs_exact(run_url, run_name):
    async with bench(run_url, spec_of(run_name, data={"epochs": 2})) as run:
        shared, fixed = await asyncio.gather(*(asyncio.to_thread(train, run, size, 2) for size in (None, 3)))
    assert sorted(number for numbers, _ in shared + fixed for number in numbers) == sorted([*range(400)] * 2)
    assert max(len(numbers) for numbers, _ in fixed) == 3
    assert max(len(numbers) for numbers, _ in shared) <= 8
