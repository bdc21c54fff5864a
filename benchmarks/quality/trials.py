"""One trial: a workload, trained by one method on machines of given speeds.

Time is simulated, in steps of the fastest machine. A seed decides the initial weights and each machine's data order,
so trials with the same seed are paired. The methods are:

- `untrained`: the initial model.
- `sync`: one model; each step takes a batch from every machine in proportion to its speed, and communication is
  free. With one machine this is the plain training loop, and with equal machines it is DDP.
- `fedavg`: the plain mean of all sites' weights every eight steps, paced by the slowest site.
- `run`: Anabranch's decision core, workers, codecs and merge (`anabranch/simulate/world.py`).
- `alone` and `job`: a whole recipe on one machine, and shared by the fleet (`jobs.py`).
"""

from __future__ import annotations

import json
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from itertools import islice

import numpy as np
import torch

from anabranch.model import merger_for
from anabranch.queue.protocol.messages import Load, Merged
from anabranch.simulate import failures
from anabranch.simulate.merge_time import merge_seconds
from anabranch.simulate.world import World
from anabranch.workers.model.description import described
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from benchmarks.common import machine, provenance
from benchmarks.quality.definition import Record, Trained, Trial
from benchmarks.quality.jobs import alone, job
from benchmarks.quality.poisoning import PoisonedWorld
from benchmarks.quality.recipes import RECIPES
from benchmarks.quality.workloads import WORKLOADS, Folders, Workload

FEDAVG_STEPS = 8


class Machine:
    """A model and its optimizer. `shares` gives the batches per step from each worker's data."""

    store: TorchStore

    def __init__(self, workload: Workload, trial: Trial, shares: Mapping[int, float]) -> None:
        torch.manual_seed(trial.seed)
        self.model = workload.model().train()
        self._workload, self._optimizer, self._steps = workload, workload.optimizer(self.model), 0
        batch = trial.batch or workload.batch
        self._streams = [(share * batch, workload.examples(trial.seed, worker)) for worker, share in shares.items()]

    def step(self, share_done: float) -> tuple[int, float]:
        for group in self._optimizer.param_groups:
            group["lr"] = self._workload.rate(share_done)
        examples = [
            example
            for count, stream in self._streams
            for example in islice(stream, int((self._steps + 1) * count) - int(self._steps * count))
        ]
        logits, targets = self._workload.predict(self.model, examples)
        loss = torch.nn.functional.cross_entropy(logits, targets)
        loss.backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        self._steps += 1
        return len(targets), float(loss.detach())


def untrained(workload: Workload, trial: Trial, steps: int) -> Trained:
    return Machine(workload, trial, {}).model, {}


def sync(workload: Workload, trial: Trial, steps: int) -> Trained:
    one, began = Machine(workload, trial, dict(enumerate(trial.speeds))), time.process_time()
    tokens = sum(one.step((step + 1) / steps)[0] for step in range(steps))
    return one.model, {"tokens": tokens, "step_s": round((time.process_time() - began) / steps, 4)}


def fedavg(workload: Workload, trial: Trial, steps: int) -> Trained:
    sites = [Machine(workload, trial, {site: 1}) for site in range(len(trial.speeds))]
    steps, tokens = int(steps * min(trial.speeds)), 0
    for step in range(1, steps + 1):
        tokens += sum(site.step(step / steps)[0] for site in sites)
        if step % FEDAVG_STEPS == 0 or step == steps:
            states = [site.model.state_dict() for site in sites]
            mean = {name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]}
            for site in sites:
                site.model.load_state_dict(mean)
    return sites[0].model, {"tokens": tokens}


def run(workload: Workload, trial: Trial, steps: int) -> Trained:
    machines = [Machine(workload, trial, {worker: 1}) for worker in range(len(trial.speeds))]
    world = _world(workload, trial, machines, steps)
    merges: list[Merged] = []
    world.on_merged = merges.append
    transfers = trial.transfer_steps or [0.0] * len(machines)
    for index, (one, speed, pace) in enumerate(zip(machines, trial.speeds, _paces(trial, steps), strict=True)):
        worker = world.add(f"w{index}", 1 / speed, one, pace, transfers[index], transfers[index])
        if workload.shared:
            world.share_data(worker)
        if trial.serves:
            worker.load = partial(Load, pressure=0.5)
    world.run()
    world.finish()
    if world.notes:
        raise AssertionError(f"{trial.key}: the token accounting is wrong: {world.notes[:3]}")
    for index, theta in enumerate(world.theta):
        machines[0].store.load(index, theta)
    return machines[0].model, {
        "tokens": world.processed,
        "merged_share": round(world.merged_share, 4),
        "H": world.state.spec.rounds.inner_steps,
        "merge_steps": round(statistics.fmean(world.merge_s), 2),
        "workers_per_merge": round(statistics.fmean(sum(v.applied for v in m.verdicts) for m in merges), 2),
        "quarantines": sum(getattr(said, "what", "") == "set aside" for said in world.engine.log),
    }


def _world(workload: Workload, trial: Trial, machines: Sequence[Machine], steps: int) -> World:
    spec, first = trial.spec, machines[0]
    layout, description = layout_of(spec, first.model, {}), described(first.model)
    for one in machines:
        one.store = TorchStore(one.model, layout)
    rules = merger_for(spec, description).rules
    merge_steps = [merge_seconds(fragment, rules, len(machines)) / workload.step_s for fragment in layout.fragments]
    if trial.merge_steps is not None:
        merge_steps = [trial.merge_steps] * len(merge_steps)
    attackers = frozenset(f"w{len(machines) - 1 - index}" for index in range(trial.attackers))
    build = partial(PoisonedWorld, trial.attack, attackers) if attackers else World
    theta = [first.store.initial(fragment.index) for fragment in layout.fragments]
    return build(spec, layout, theta, steps + 1e-6, merge_s=merge_steps, description=description)


def _paces(trial: Trial, steps: int) -> list[Callable[[], float]]:
    """Return for each worker a function that gives the duration of its next step."""
    generator = np.random.default_rng(trial.seed)
    if trial.chips:
        model = failures.Failures()
        played = islice(failures.steps([trial.chips] * len(trial.speeds), model, generator), steps + 2)
        took = np.stack([step.took for step in played]) / model.step_s / np.asarray(trial.speeds)
        return [iter(column.tolist()).__next__ for column in took.T]
    return [lambda speed=speed: max(0.1, generator.normal(1.0, trial.jitter)) / speed for speed in trial.speeds]


METHODS = {method.__name__: method for method in (untrained, sync, fedavg, run, alone, job)}


@cache
def workload_of(name: str, folders: Folders) -> Workload:
    return (WORKLOADS | RECIPES)[name](folders)


def measure(trial: Trial, folders: Folders) -> Record:
    """Train and score."""
    torch.set_num_threads(1)
    began, workload = time.process_time(), workload_of(trial.workload, folders)
    model, details = METHODS[trial.method](workload, trial, trial.steps or workload.steps)
    score = workload.score(model)
    return {
        "trial": json.loads(trial.key),
        "loss": round(score.loss, 5),
        "accuracy": round(score.accuracy, 2),
        **details,
        "cpu_s": round(time.process_time() - began, 1),
        "processor": machine.processor(),
        "commit": machine.commit(),
        "code": provenance.code_digest(),
    }
