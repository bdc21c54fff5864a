"""Heterogeneous fleets in virtual time, with the real core and token ledgers but without gradients."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from anabranch.merge.fragments import Layout, TensorSpec, plan_layout
from anabranch.queue.protocol.messages import Load
from anabranch.serving.pressure import Pressure
from anabranch.simulate.inference_server import InferenceRequest, Server, Speed
from anabranch.simulate.world import LATENCY, SimulatedWorker, World
from anabranch.spec import RunSpec
from anabranch.workers.member.synthetic import NumpyStore

TOKENS = 64  # default tokens per step
MERGE = 0.05  # duration of a merge in fleets that name no model


@dataclass(frozen=True)
class Serves:
    """The inference requests that a simulated machine serves, and its capacity for them while it trains."""

    requests: Sequence[InferenceRequest]
    speed: Speed
    objective_s: float = math.inf  # until the first token
    training: float = 1.0  # share of its speed while the worker trains
    moving: float = 0.5  # further factor during payload transfers


@dataclass(frozen=True)
class SimulatedMachine:
    """A simulated worker's speed, link and availability. Times are in any one unit, such as seconds or steps."""

    name: str
    step_s: float = 1.0
    spread: float = 0.0  # standard deviation of a step's time, as a share of it
    tokens: int = TOKENS  # per step
    up_s: float = 0.0  # for a contribution
    down_s: float = 0.0  # for a new version
    joins_at: float = 0.0
    leaves_at: float = math.inf
    serves: Serves | None = None


@dataclass
class Idle:
    """A simulated trainer without a model, for simulations in which only the token accounting matters."""

    store: NumpyStore
    tokens: int = TOKENS

    def step(self, share_done: float) -> tuple[int, float]:
        return self.tokens, 1.0


def tiny_layout(fragments: int) -> Layout:
    """A layout with one parameter in each tensor, where only ledgers matter."""
    return plan_layout([TensorSpec(f"t{number}", (1,)) for number in range(fragments)], fragments)


def play(
    spec: RunSpec,
    machines: Sequence[SimulatedMachine],
    end: float,
    seed: int = 0,
    on_merged: Callable[[World], object] = lambda world: None,
    latency_s: float = LATENCY,
    merge_s: float = MERGE,
) -> World:
    """Train until `end`, calling `on_merged` at each merge. Raise RuntimeError if a ledger does not balance."""
    layout = tiny_layout(spec.rounds.fragments)
    theta = [NumpyStore(layout).initial(fragment.index) for fragment in layout.fragments]
    world = World(spec, layout, theta, end, latency_s=latency_s, merge_s=[merge_s] * len(theta))
    world.on_merged = lambda merged: on_merged(world) if world.now < end else None
    for machine in machines:
        world.engine.at(
            machine.joins_at, partial(_join, world, machine, layout, random.Random(f"{seed} {machine.name}"))
        )
    world.run()
    world.finish()
    if world.notes:
        raise RuntimeError(f"the token ledger does not balance: {world.notes[:3]}")
    return world


def _join(world: World, machine: SimulatedMachine, layout: Layout, chance: random.Random) -> None:
    def next_step() -> float:
        return machine.step_s * max(0.1, chance.gauss(1.0, machine.spread))

    trainer = Idle(NumpyStore(layout), machine.tokens)
    worker = world.add(machine.name, machine.step_s, trainer, next_step, machine.up_s, machine.down_s)
    if machine.serves is not None:
        _serve(world, worker, machine.serves)
    if machine.leaves_at < math.inf:
        world.engine.at(machine.leaves_at, lambda: world.leave(worker))


def _serve(world: World, worker: SimulatedWorker, serves: Serves) -> None:
    server = Server(serves.speed, serves.requests, serves.objective_s, serves.training)
    worker.server = server
    pressure = Pressure(serves.speed.slots)

    def load() -> Load:
        server.advance(world.now)
        return pressure.take(server.reading(), world.now)

    def moves(until: float) -> None:
        server.advance(world.now)
        server.shares(until, serves.moving)

    worker.load = load
    worker.moves = moves
