"""Whole jobs: an ordinary recipe on one machine, and the same recipe shared by a fleet.

One step of the recipe on the fastest machine counts as one second, and a part of its batch takes its share of that.
"""

from __future__ import annotations

import math
import statistics
import time
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from anabranch._util.shuffle import Indices
from anabranch.model import merger_for
from anabranch.queue.protocol.messages import Recipe
from anabranch.simulate.merge_time import merge_seconds
from anabranch.workers.job.clipping import limit_factor
from anabranch.workers.job.order import BatchOrder
from anabranch.workers.job.rates import can_boost, rate_factor
from anabranch.workers.job.sources import DatasetSource
from anabranch.workers.job.splitting import choose
from anabranch.workers.model.description import described
from anabranch.workers.model.tensors import layout_of
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.participation import REWARM_STEPS
from benchmarks.quality.job_world import JobWorld
from benchmarks.quality.workloads import Workload

if TYPE_CHECKING:
    from benchmarks.quality.trials import Trained, Trial

LATENCY = 0.02  # of a message, in steps
WARMUP = 0.05  # of the job; the rate then falls linearly to zero, as in the Trainer


class Script:
    """One copy of the training script."""

    store: TorchStore

    def __init__(self, workload: Workload, trial: Trial, steps: int, examples: Any) -> None:
        torch.manual_seed(trial.seed)
        self.model = workload.model().train()
        self._workload, self._examples, self._optimizer = workload, examples, workload.optimizer(self.model)
        self._rate, self._steps, self.cold = trial.rate or workload.learning_rate, 0, False
        self._scales_clipping = trial.spec.job.scale_clipping
        loader = DataLoader(range(len(examples)), workload.batch, shuffle=True)
        self.source = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None)
        self.recipe = Recipe(steps=steps, batch=workload.batch, epoch_steps=len(loader), seed=trial.seed)

    @property
    def can_boost(self) -> bool:
        return can_boost([self._optimizer], self.store.parameters)

    def train(self, positions: Indices, done: float, boost: float = 1.0) -> tuple[int, float]:
        items = self.source.order.at(self.recipe, self.recipe.seed, positions)
        if not (chosen := [self._examples[item] for item in items]):
            return 0, 0.0
        self._steps += 1
        factor = max(0.0, min(done / WARMUP, (1 - done) / (1 - WARMUP)))
        factor *= boost * rate_factor(self._optimizer, positions.size, self.recipe.batch)
        for group in self._optimizer.param_groups:
            group["lr"] = self._rate * factor * (min(1.0, self._steps / REWARM_STEPS) if self.cold else 1.0)
        logits, targets = self._workload.predict(self.model, chosen)
        loss = torch.nn.functional.cross_entropy(logits, targets)
        loss.backward()
        if self._workload.clips:
            limit = limit_factor(self._optimizer, positions.size, self.recipe.batch) if self._scales_clipping else 1.0
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), limit)
        self._optimizer.step()
        self._optimizer.zero_grad()
        return len(targets), float(loss.detach())


def alone(workload: Workload, trial: Trial, steps: int) -> Trained:
    script, batch = Script(workload, trial, steps, workload.dataset(steps)), workload.batch
    began = time.process_time()
    for step in range(steps):
        script.train(np.arange(step * batch, (step + 1) * batch), step / steps)
    return script.model, {"step_s": round((time.process_time() - began) / steps, 4)}


def job(workload: Workload, trial: Trial, steps: int) -> Trained:
    examples, spec = workload.dataset(steps), trial.spec
    scripts = [Script(workload, trial, steps, examples) for _ in trial.speeds]
    model = scripts[0].model
    layout, description = layout_of(spec, model, {}), described(model)
    for script in scripts:
        script.store = TorchStore(script.model, layout)
    rules = merger_for(spec, description).rules
    merge_steps = [merge_seconds(fragment, rules, len(scripts)) / workload.step_s for fragment in layout.fragments]
    theta = [scripts[0].store.initial(fragment.index) for fragment in layout.fragments]
    world = JobWorld(
        spec, layout, theta, 100.0 * steps, latency_s=LATENCY, merge_s=merge_steps, description=description
    )

    def join(index: int, speed: float, leaves: float) -> None:
        script, batch = scripts[index], workload.batch
        script.cold = world.state.tokens > 0
        sizes = choose(script.source, batch, model, spec.job.micro_batch, True, whole_steps=False).sizes()
        worker = world.join(f"w{index}", script, script.recipe, sizes, lambda items: items / batch / speed)
        if leaves < math.inf:
            world.engine.at(leaves * steps, partial(setattr, worker, "over", True))

    for index, (speed, joins, leaves) in enumerate(presence(trial)):
        world.engine.at(joins * steps, partial(join, index, speed, leaves))
    world.train()
    if world.notes:
        raise AssertionError(f"{trial.key}: the token accounting is wrong: {world.notes[:3]}")
    for index, values in enumerate(world.theta):
        scripts[0].store.load(index, values)
    return model, {
        "sooner": round(steps / world.now, 3),
        "passes": round(sum(len(own.trained) for own in world.sharing.values()) / (steps * workload.batch), 3),
        "H": world.state.spec.rounds.inner_steps,
        "merge_steps": round(statistics.fmean(merge_steps), 2),
    }


def presence(trial: Trial) -> list[tuple[float, float, float]]:
    """Return each worker's speed, and when it joins and is killed, as shares of the time alone."""
    count = len(trial.speeds)
    kills = [time or math.inf for time in trial.kills or [0] * count]
    return list(zip(trial.speeds, trial.joins or [0.0] * count, kills, strict=True))


def ideal(trial: Trial) -> float:
    """Return how much sooner the fleet would finish if none of its time were lost."""
    low, high = 0.0, 100.0
    for _ in range(40):
        middle = (low + high) / 2
        work = sum(speed * max(0.0, min(middle, leaves) - joins) for speed, joins, leaves in presence(trial))
        low, high = (middle, high) if work < 1 else (low, middle)
    return 1 / high
