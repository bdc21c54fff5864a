"""A tiny model that trains in a real session."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import numpy as np
import torch

import anabranch
from anabranch.model import Float32, unflatten
from anabranch.spec import RunSpec
from anabranch.workers.session import Session
from tests.support.harness import Bench, make_spec
from tests.support.wait import wait_until

TOKENS = 8


def tiny(seed: int = 0, hidden: int = 8) -> torch.nn.Sequential:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(4, hidden), torch.nn.Tanh(), torch.nn.Linear(hidden, 1))


def parameters(model: torch.nn.Module) -> dict[str, Float32]:
    return {name: p.detach().numpy().copy() for name, p in model.named_parameters()}


def equal(one: dict[str, Float32], other: dict[str, Float32]) -> bool:
    return one.keys() == other.keys() and all(np.array_equal(one[name], other[name]) for name in one)


def run_model(run: Bench) -> dict[str, Float32]:
    """The global model as the synchronizer holds it."""
    global_model = run.synchronizer.global_model
    assert global_model is not None
    assert global_model.layout is not None
    return unflatten(global_model.layout, [version.theta for version in global_model.versions])


def spec_of(run: str, **sections: Any) -> RunSpec:
    return make_spec(run, task={"name": "x:Y", "options": {}}, **sections)


@asynccontextmanager
async def joined(run: Bench, name: str, model: torch.nn.Module, **options: Any) -> AsyncIterator[Session]:
    """A session whose I/O thread is ended whatever happens."""
    session = await asyncio.to_thread(anabranch.join, run.url, model, name=name, **options)
    assert isinstance(session, Session)
    try:
        await run.reach(0)  # a member has the model a moment before the synchronizer notes that it is stored
        yield session
    finally:
        await asyncio.to_thread(session.close, final_s=0)


def train_step(session: Session, model: torch.nn.Module) -> None:
    """A step that changes every parameter, without an optimizer's cost."""
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.mul_(0.99)
    session.step(TOKENS, loss=1.0)


async def train_until(session: Session, model: torch.nn.Module, run: Bench, version: int) -> None:
    def reached() -> bool:
        train_step(session, model)
        return bool(run.versions()) and min(run.versions()) >= version

    await wait_until(reached, f"version {version}")


def give_every_worker(monkeypatch, *, part):
    """Give each worker local steps with this many examples of a job's batch, whatever the fleet."""
    monkeypatch.setattr("anabranch.engines.method.setting_of", lambda _: "local")
    monkeypatch.setattr(
        "anabranch.orchestrator.core.job.division.divide", lambda _, fleet, __: dict.fromkeys(fleet, part)
    )


def estimate_usual_norms(monkeypatch):
    """Give each part exactly the usual ratio to its step's norm, whatever the other parts are."""
    monkeypatch.setattr(
        "anabranch.engines.optimizer.step_norm.StepNorm.estimate", lambda _, norm, share, ratio: norm / ratio
    )


def measure_pure_noise(monkeypatch):
    """Make each measurement find that gradients are all noise, so that half of a batch has √2 times the norm."""
    monkeypatch.setattr(
        "anabranch.engines.optimizer.gradient_noise.GradientNoise._measure",
        lambda noise, *_: setattr(noise, "scale", 1e9),
    )
