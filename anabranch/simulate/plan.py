"""Simulation of one training day for a fleet described in a TOML file:

parameters = 125e6
step_tokens = 8192

[[workers]]
name = "box"
count = 2
tokens_per_s = 40_000
upload = "20Mbit"
hours_per_day = 10
price_per_hour = 0.4
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, ConfigDict, Field, ValidationError

from anabranch._util import values
from anabranch._util.toml_files import TomlFile
from anabranch.errors import SpecError
from anabranch.merge.codecs import encoded_bytes
from anabranch.model import merger_for
from anabranch.orchestrator.core.rounds import inner_steps
from anabranch.orchestrator.core.status.goodput import goodput
from anabranch.queue.client.url import bytes_per_s
from anabranch.simulate.fleet import SimulatedMachine, play
from anabranch.simulate.merge_time import merge_seconds, typical_fragment
from anabranch.simulate.world import MERGE_THREADS, World
from anabranch.spec import RunSpec, Section, explain

STEPS = 1500  # minimum simulated steps of the fastest machine; results are scaled to a day
CYCLES = 16  # minimum simulated sync periods
LONGEST_CYCLE = 1024  # steps; slower merges do not lengthen the simulation further
SPARE = 1.25  # headroom on a link
JOIN_STEPS = 0.5  # between two machines that join
DAY_S = 86_400.0

Positive = Annotated[float, Field(gt=0)]


def _rate(text: str) -> str:
    """Validate a rate. An empty one is unlimited, as in a URL."""
    if text:
        values.bytes_per_s(text)
    return text


Rate = Annotated[str, AfterValidator(_rate)]


class Kind(Section):
    """A group of identical machines in a fleet's plan file. `name` is for people, so two may have the same."""

    model_config = ConfigDict(strict=False)

    name: Annotated[str, Field(min_length=1, max_length=50)]
    count: Annotated[int, Field(ge=1, le=256)] = 1
    tokens_per_s: Positive
    upload: Rate = ""
    download: Rate = ""
    hours_per_day: Annotated[float, Field(gt=0, le=24)] = 24.0
    price_per_hour: Annotated[float, Field(ge=0)] = 0.0


class Plan(Section):
    """A TOML file's description of a model and a fleet, for simulating a day of training."""

    model_config = ConfigDict(strict=False)

    parameters: Positive
    step_tokens: Annotated[int, Field(ge=1)] = 8192
    lora_rank: Annotated[int, Field(ge=1)] | None = None  # if the parameters are LoRA adapters, which merge faster
    merge_s: Annotated[float, Field(ge=0)] | None = None  # per fragment; None: as measured for a model of this size
    workers: Annotated[tuple[Kind, ...], Field(min_length=1)]


def read_plan(path: Path) -> Plan:
    """Read the file of `--workers`. `SpecError` names every key that is wrong."""
    file = TomlFile.read(path, "--workers")
    try:
        return Plan.model_validate(file.data)
    except ValidationError as error:
        raise SpecError(explain(error, Plan, file.place)) from None


def play_day(plan: Plan, spec: RunSpec, seed: int = 0) -> dict[str, Any]:
    """Return one day's results, in total and for each kind of machine."""
    fastest = max(kind.tokens_per_s for kind in plan.workers)
    unit_s = plan.step_tokens / fastest  # a step of the fastest
    merge_steps = _merge_s(plan, spec) / unit_s
    cycle = min(math.ceil(merge_steps * spec.rounds.fragments / MERGE_THREADS), LONGEST_CYCLE)
    steps = max(STEPS, CYCLES * spec.rounds.inner_steps, CYCLES * cycle)
    machines = list(_machines(plan, spec, fastest, steps))
    relaxed = spec.workers.model_copy(update={"heartbeat_s": steps})  # no heartbeat timeouts
    worth = Worth()
    world = play(
        spec.model_copy(update={"workers": relaxed}), machines, float(steps), seed, worth.look, merge_s=merge_steps
    )
    scale = DAY_S / (steps * unit_s)
    rows = [_row(number, kind, world, scale) for number, kind in enumerate(plan.workers)]
    for number, row in enumerate(rows):
        one = next(machine for machine in machines if machine.name == _name(number, 0))  # the others are alike
        row |= {"worth": 100 * worth.of(one.name), "fragment_s": max(one.up_s, one.down_s) * unit_s}
    tokens, cost = (sum(row[key] for row in rows) for key in ("tokens_per_day", "cost_per_day"))
    return {
        "seed": seed,
        "goodput": 100 * (goodput(world.state) or 0.0),
        "rounds_per_hour": world.state.merges * scale / 24,
        "tokens_per_day": tokens,
        "cost_per_day": cost,
        "cost_per_billion_tokens": cost / tokens * 1e9 if tokens else None,
        "barrier_tokens_per_day": _behind_a_barrier(plan),
        "inner_steps": spec.rounds.inner_steps,
        "final_inner_steps": world.state.spec.rounds.inner_steps,
        "merge_s": merge_steps * unit_s,
        "version_s": world.state.averages.sync_period_s(world.state.pacing) * unit_s,
        "inner_steps_needed": _inner_steps_needed(spec, machines),
        "workers": rows,
    }


def _merge_s(plan: Plan, spec: RunSpec) -> float:
    if plan.merge_s is not None:
        return plan.merge_s
    fragment = typical_fragment(plan.parameters, spec.rounds.fragments, plan.lora_rank)
    return merge_seconds(fragment, merger_for(spec).rules, sum(kind.count for kind in plan.workers))


class Worth:
    """Averages the value of each simulated machine's updates, relative to those over a fast link."""

    def __init__(self) -> None:
        self._seen: dict[str, list[float]] = defaultdict(list)

    def look(self, world: World) -> None:
        for member in world.state.members.values():
            if member.live:
                self._seen[member.name].append(inner_steps.update_value(member, world.state))

    def of(self, name: str) -> float:
        if name not in self._seen:
            return 1.0
        return statistics.fmean(self._seen[name])


def _machines(plan: Plan, spec: RunSpec, fastest: float, steps: int) -> Iterator[SimulatedMachine]:
    """Yield the machines with staggered starts, each present for its share of the day."""
    unit_s = plan.step_tokens / fastest
    size = round(plan.parameters / spec.rounds.fragments)
    sent, received = (encoded_bytes(codec, size) for codec in (spec.workers.codec, spec.workers.broadcast))
    number = 0
    for place, kind in enumerate(plan.workers):
        for index in range(kind.count):
            begins = number * JOIN_STEPS
            yield SimulatedMachine(
                _name(place, index),
                fastest / kind.tokens_per_s,
                spread=0.05,
                tokens=plan.step_tokens,
                up_s=_seconds(sent, kind.upload) / unit_s,
                down_s=_seconds(received, kind.download) / unit_s,
                joins_at=begins,
                leaves_at=begins + steps * kind.hours_per_day / 24,
            )
            number += 1


def _name(place: int, index: int) -> str:
    """Name a machine by its kind's position in the plan and its own index."""
    return f"{place + 1}.{index + 1}"


def _seconds(size: int, rate: str) -> float:
    speed = bytes_per_s(rate)
    if not speed:
        return 0.0
    return size / speed


def _row(place: int, kind: Kind, world: World, scale: float) -> dict[str, Any]:
    names = {_name(place, index) for index in range(kind.count)}
    workers = [worker for worker in world.workers if worker.name in names]
    trained = sum(worker.ledger.processed for worker in workers)
    merged = sum(world.merged_of(worker) for worker in workers)
    return {
        "name": kind.name,
        "count": kind.count,
        "merged_share": 100 * merged / max(1, trained),
        "tokens_per_day": merged * scale,
        "cost_per_day": kind.count * kind.hours_per_day * kind.price_per_hour,
    }


def _inner_steps_needed(spec: RunSpec, machines: Sequence[SimulatedMachine]) -> int:
    """Return the smallest H at which every link carries each fragment once per sync period."""
    return math.ceil(SPARE * spec.rounds.fragments * max(max(m.up_s, m.down_s) for m in machines))


def _behind_a_barrier(plan: Plan) -> float:
    """Return daily tokens under data-parallel training, which needs all machines present. Each step waits for the
    slowest one to compute and to transfer a 16-bit gradient each way."""
    hours = min(kind.hours_per_day for kind in plan.workers)
    size = round(2 * plan.parameters)

    def step_s(kind: Kind) -> float:
        return plan.step_tokens / kind.tokens_per_s + _seconds(size, kind.upload) + _seconds(size, kind.download)

    count = sum(kind.count for kind in plan.workers)
    return count * plan.step_tokens / max(map(step_s, plan.workers)) * 3600 * hours
