"""Workers that hand over optimizer state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import torch

from anabranch.orchestrator.core.members.warm_start import WARM_STEPS
from anabranch.workers.session import Session
from tests.support.harness import Bench
from tests.support.training.sessions import train_step, train_until
from tests.support.wait import wait_until


def adamw(model: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(model.parameters(), lr=1e-3)


def optimize(model: torch.nn.Module, optimizer: torch.optim.Optimizer, steps: int) -> None:
    generator = torch.Generator().manual_seed(0)
    for _ in range(steps):
        model(torch.randn(8, 4, generator=generator)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


@asynccontextmanager
async def stepping(session: Session) -> AsyncIterator[None]:
    """It comes to step boundaries; what it holds does not change by itself."""

    async def go() -> None:
        while True:
            await asyncio.to_thread(session.step, 8, 1.0)
            await asyncio.sleep(0.005)

    task = asyncio.create_task(go())
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def known(run: Bench) -> int:
    """Steps of whoever has made most."""
    return max(member.steps for member in run.state.members.values())


async def warm_up(run: Bench, session: Session, model: torch.nn.Module) -> None:
    """The run is under way, and the worker's steps are known to it."""
    await train_until(session, model, run, 1)
    for _ in range(WARM_STEPS):
        train_step(session, model)
    await wait_until(lambda: known(run) >= WARM_STEPS, "the run knows of its steps")
