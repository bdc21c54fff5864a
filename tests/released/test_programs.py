"""The examples of the first release, unchanged (`programs/`), take part in a run of today."""

import asyncio
from pathlib import Path

import pytest

from tests.support.harness import bench, process
from tests.support.training.examples import TORCHRUN, example, output, spec_of
from tests.support.wait import wait_until

PROGRAMS = Path(__file__).with_name("programs")


@pytest.mark.usefixtures("warm")
async def test_a_loop_an_island_and_a_task_train_one_model(run_url, run_name):
    """nanogpt_loop.py, ddp_island.py under torchrun, and custom_task.py in `anabranch worker`."""
    async with bench(run_url, spec_of(run_name)) as run:
        with (
            example(str(PROGRAMS / "nanogpt_loop.py"), run_url) as loop,
            example(*TORCHRUN, str(PROGRAMS / "ddp_island.py"), run_url) as island,
            process("worker", run_url, "--name", "task", environment={"PYTHONPATH": str(PROGRAMS)}) as worker,
        ):
            await wait_until(lambda: len(run.state.members) == 3, "all are there")
            await wait_until(lambda: all(sum(m.account.applied) for m in run.state.members.values()), "all count")
            await run.command("stop")
            await asyncio.gather(*map(output, (loop, island, worker)))


async def test_a_trainer_trains(run_url, run_name, tmp_path):
    """hf_trainer.py, which makes its own small model."""
    async with bench(run_url, spec_of(run_name, task="hf")) as run:
        with example(
            str(PROGRAMS / "hf_trainer.py"), run_url, "--model", str(tmp_path / "m"), "--steps", "10"
        ) as one:
            await output(one)
        await wait_until(lambda: any(books.applied for books in run.state.departed), "its work counts")
