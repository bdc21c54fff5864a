"""Every example does what it says, against a real run."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch

import anabranch
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.run import run_worker
from anabranch.frontends.task_runner.shutdown import Ending
from anabranch.model import unflatten
from anabranch.workers.export.sample import sample_checkpoint
from anabranch.workers.model.tensors import trainable
from tests.support.harness import Bench, bench, process
from tests.support.training.examples import EXAMPLES, TORCHRUN, example, in_process, output, spec_of
from tests.support.wait import wait_until


def global_model(run: Bench) -> dict[str, Any]:
    """Name to value, as the synchronizer has them."""
    global_model = run.synchronizer.global_model
    assert global_model is not None
    assert global_model.layout is not None
    return unflatten(global_model.layout, [version.theta for version in global_model.versions])


@pytest.mark.release
async def test_the_loop_learns_and_an_evaluator_measures_and_samples_it(
    run_url: str, run_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """nanogpt_loop.py trains, `anabranch evaluator` follows it with custom_task.py, `anabranch sample` writes."""
    async with bench(run_url, spec_of(run_name), directory=tmp_path, drain_s=60.0) as run:
        with (
            example(str(EXAMPLES / "nanogpt_loop.py"), run_url) as loop,
            process(
                "evaluator",
                run_url,
                "--name",
                "e",
                "--every-s",
                "0.1",
                "--prompt",
                "def ",
                environment={"PYTHONPATH": str(EXAMPLES)},
            ) as evaluator,
        ):
            await wait_until(lambda: {m.role for m in run.state.members.values()} == {"worker", "evaluator"}, "both")
            await run.reach(15)
            await wait_until(lambda: len(run.state.heldout) >= 3, "it is measured")
            await run.command("stop")
            said = await output(loop)
            watched = await output(evaluator)
        first, last = map(float, re.search(r"loss ([\d.]+) -> ([\d.]+)", said).groups())
        assert last < first - 0.5
        losses = [loss for _, loss in run.state.heldout]
        assert min(losses[1:]) < losses[0]
        assert "the global model continues 'def '" in watched
        assert run.state.counts.get("ledger mismatches", 0) == 0
    monkeypatch.syspath_prepend(str(EXAMPLES))
    text = sample_checkpoint(tmp_path, "def ", 20, 0.8, 1)
    assert text.startswith("def ")
    assert len(text) > 10


async def test_a_custom_task_trains_on_what_the_run_hands_out(run_url: str, run_name: str) -> None:
    """`anabranch worker` with custom_task.py. Its model and the plain loop's are the same, as the layout tells."""
    async with bench(run_url, spec_of(run_name)) as run:
        with in_process("nanogpt_loop") as nanogpt_loop:
            ending = Ending()
            worker = asyncio.create_task(asyncio.to_thread(run_worker, run.url, MemberOptions(name="w"), ending))
            await run.reach(2)
            model = nanogpt_loop.NanoGPT()
            loop = await asyncio.to_thread(anabranch.join, run.url, model, name="loop")
            loop.step(tokens=1, loss=torch.ones((), requires_grad=True))  # as it comes out of a loop
            await asyncio.to_thread(loop.close)
            ending.reason = "test"
            await worker
        assert dict(model.named_parameters()).keys() == global_model(run).keys()
        await wait_until(lambda: any(b.applied > 0 for b in run.state.departed), "its work was merged")
        assert run.state.data is not None, "it asked for ranges"
        assert run.state.counts.get("ledger mismatches", 0) == 0


def ranks_of(launcher: subprocess.Popen[str]) -> list[int]:
    """The processes that torchrun has started, in the order of their ranks."""
    threads = Path(f"/proc/{launcher.pid}/task").glob("*/children")
    children = sorted(int(child) for thread in threads for child in thread.read_text().split())
    return [child for child in children if b"ddp_island" in Path(f"/proc/{child}/cmdline").read_bytes()]


@pytest.mark.release
@pytest.mark.usefixtures("warm")
async def test_a_sharded_island_comes_back_after_one_of_its_ranks_has_died(
    run_url: str, run_name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """ddp_island.py --shard: without its rank the run takes the island for gone, and torchrun starts it again."""
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")  # or new ranks may find the old ones' addresses
    command = [
        *TORCHRUN,
        "--max-restarts",
        "1",
        str(EXAMPLES / "ddp_island.py"),
        run_url,
        "--shard",
        "--name",
        "island",
    ]
    async with bench(run_url, spec_of(run_name)) as run:
        with example(*command) as island:
            try:
                await run.reach(3)
                os.kill(ranks_of(island)[-1], signal.SIGKILL)
                await run.logged_events("gone")
                await run.logged_events("joined", least=2)
                await run.reach(max(run.versions()) + 3)
                await run.command("stop")
                assert "tokens merged" in await output(island)
            finally:
                for rank in ranks_of(island):
                    os.kill(rank, signal.SIGKILL)
        assert run.state.counts.get("ledger mismatches", 0) == 0


# --- Hugging Face ---------------------------------------------------------------------------------------------


@pytest.mark.release
@pytest.mark.usefixtures("warm")
async def test_a_trainer_that_shards_its_model_is_one_worker(run_url: str, run_name: str, tmp_path: Path) -> None:
    """hf_trainer.py --shard on two ranks."""
    with in_process("hf_trainer") as hf_trainer:
        hf_trainer.make_tiny_model(tmp_path, hf_trainer.text_of(None))
    async with bench(run_url, spec_of(run_name, task="hf")) as run:
        program = (str(Path(__file__).with_name("sharded_trainer.py")), run_url, "--model", str(tmp_path), "--shard")
        with example(*TORCHRUN, *program, "--steps", "20") as trainer:
            await output(trainer)
        await wait_until(lambda: bool(run.state.departed), "its books are closed")
        [books] = run.state.departed
        assert books.processed == 2 * 20 * 2 * 8 * 31, "ranks × steps × micro-batches × rows × predictions"
        assert books.applied > 0
        assert run.state.counts.get("ledger mismatches", 0) == 0


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # by PEFT
@pytest.mark.usefixtures("warm")
async def test_trainers_under_torchrun_with_adapters_are_one_worker(
    run_url: str, run_name: str, tmp_path: Path
) -> None:
    """hf_trainer.py --lora on two ranks: only adapters are in the layout, and tokens of both ranks count."""
    model = tmp_path / "model"
    with in_process("hf_trainer") as hf_trainer:
        hf_trainer.make_tiny_model(model, hf_trainer.text_of(None))
        base = hf_trainer.AutoModelForCausalLM.from_pretrained(model)
        joiner = hf_trainer.with_adapters(base, seed=5)
    async with bench(run_url, spec_of(run_name, task="hf")) as run:
        with example(
            *TORCHRUN, str(EXAMPLES / "hf_trainer.py"), run_url, "--model", str(model), "--lora", "--steps", "20"
        ) as trainer:
            await output(trainer)
        await wait_until(lambda: bool(run.state.departed), "its books are closed")
        [books] = run.state.departed
        assert books.processed == 2 * 20 * 2 * 8 * 31, "ranks × steps × micro-batches × rows × predictions"
        assert books.applied > 0
        names = set(global_model(run))
        assert names
        assert all(".lora_A." in name or ".lora_B." in name for name in names)
        await run.settle()
        later = await asyncio.to_thread(anabranch.join, run.url, joiner, name="later")
        await asyncio.to_thread(later.close)
        there = global_model(run)
        for name, parameter in trainable(joiner):
            assert torch.equal(parameter.detach(), torch.from_numpy(there[name].copy())), name
        assert run.state.counts.get("ledger mismatches", 0) == 0
