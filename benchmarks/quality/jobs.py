"""Whole jobs: an ordinary recipe on one machine, and the same recipe shared by a fleet.

Time passes as for QLoRA of an 8B model: a step with the whole batch takes `STEP_S` on the fastest machine, a part
takes its share of that, and transfers and merges take as long as for `PARAMETERS`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from anabranch._util.shuffle import Indices
from anabranch.engines.job_worker.token_weights import TokenWeights
from anabranch.engines.optimizer.fixed_scaling import can_boost
from anabranch.engines.optimizer.response import response_of, summarize
from anabranch.engines.optimizer.scaling import Scaling, noise_of, shortened_warmup
from anabranch.engines.optimizer.step import BatchPart, OptimizerStep
from anabranch.engines.pretraining import PretrainingCheck
from anabranch.engines.splitting import choose_splitting
from anabranch.merge.codecs import encoded_bytes
from anabranch.model import merger_for
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.simulate.merge_time import merge_seconds, typical_fragment
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.model.description import described
from anabranch.workers.model.exact_parameters import choose_exact
from anabranch.workers.model.tensors import buffers_of, layout_of
from anabranch.workers.model.torch_store import TorchStore
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.session.participation import REWARM_STEPS
from benchmarks.quality.definition import Trained, Trial
from benchmarks.quality.job_world import JobWorld
from benchmarks.quality.workloads import WARMUP, Workload

STEP_S, PARAMETERS = 14.0, 20_000_000
LATENCY_S = 0.02  # of a message


class Script:
    """One copy of the training script."""

    store: TorchStore
    chooser: StepChooser | None = None
    joined_at = 0

    def __init__(self, workload: Workload, trial: Trial, steps: int, examples: Any, stack: ExitStack) -> None:
        torch.manual_seed(trial.seed)
        self.model = workload.model().train()
        self._workload, self._examples, self._optimizer = workload, examples, workload.optimizer(self.model)
        self._rate, self._steps, self.cold = trial.rate or workload.learning_rate, 0, False
        response = response_of(self._optimizer)
        self._scaling = Scaling(response, workload.batch)
        self._tokens = TokenWeights()
        self.pretraining = PretrainingCheck(self.model, [self._optimizer])
        self._step, spec = OptimizerStep([self._optimizer]), trial.spec
        self._step.install(stack, scales_clipping=spec.job.scale_clipping, noises=[self._scaling.noise])
        micro_batch = workload.batch // workload.accumulation
        loader = DataLoader(range(len(examples)), micro_batch, sampler=workload.sampler(examples))
        self.source = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None)
        self.recipe = JobRecipe(
            steps=steps,
            batch=workload.batch,
            epoch_steps=math.ceil(len(loader) / workload.accumulation),
            seed=trial.seed,
            averaged=spec.measures_rates,
            plain=spec.measures_rates,
            response=summarize([response]) if spec.measures_rates else "",
        )

    @property
    def can_boost(self) -> bool:
        return can_boost([self._optimizer], self.store.parameters)

    def train(self, positions: Indices, done: float, boost: float = 1.0) -> tuple[int, float]:
        items = self.source.order.at(self.recipe, self.recipe.seed, positions)
        if not (chosen := [self._examples[item] for item in items]):
            return 0, 0.0
        self._steps += 1
        if self.chooser is not None:
            self.pretraining.observe(self._workload.tokens(chosen), sum(map(bool, self.chooser.status.gains)))
            size, warmup = positions.size, min(1.0, self._steps / REWARM_STEPS) if self.cold else 1.0
            if self.recipe.plain:
                warmup = shortened_warmup(warmup, self.joined_at)
            factors = [self._scaling.next(size, *self.chooser.stride)] if self.recipe.averaged else []
            self._step.begin(BatchPart(size, self.recipe.batch, boost * warmup, factors))
        for group in self._optimizer.param_groups:
            group["lr"] = self._rate * max(0.0, min(done / WARMUP, (1 - done) / (1 - WARMUP)))
        tokens, loss = self.compute_gradients(chosen, positions)
        if self._workload.max_norm:
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), self._workload.max_norm)
        self._optimizer.step()
        self._optimizer.zero_grad()
        if self.chooser is not None:
            self.chooser.sizes.noise = noise_of([self._scaling])
            if self._step.whole_step_reason:
                self.chooser.sizes.keep_steps_whole()
        return tokens, loss

    def compute_gradients(self, examples: Sequence[Any], positions: Indices) -> tuple[int, float]:
        """Return the examples' tokens and their mean loss."""
        loss, tokens = self._workload.loss(self.model, examples)
        weight = 1.0
        if self.recipe.plain:
            weight = self._tokens.weigh(tokens, positions.size, int(positions[0]), self.recipe.batch)
        (weight * loss).backward()
        return tokens, float(loss.detach())


def alone(workload: Workload, trial: Trial, steps: int, kind: Callable[..., Script] = Script) -> Trained:
    """Make the recipe's own steps. Another `kind` of script may compute their gradients in another way."""
    with ExitStack() as stack:
        script, batch = kind(workload, trial, steps, workload.dataset(steps), stack), workload.batch
        began = time.process_time()
        for step in range(steps):
            script.train(np.arange(step * batch, (step + 1) * batch), step / steps)
    return script.model, {"step_s": round((time.process_time() - began) / steps, 4)}


def job(workload: Workload, trial: Trial, steps: int) -> Trained:
    examples = workload.dataset(steps)
    with ExitStack() as stack:
        return _share([Script(workload, trial, steps, examples, stack) for _ in trial.speeds], trial)


def _share(scripts: list[Script], trial: Trial) -> Trained:
    spec, model, recipe = trial.spec, scripts[0].model, scripts[0].recipe
    layout, description = layout_of(spec, model, buffers_of(model, spec.merge), choose_exact(model)), described(model)
    for script in scripts:
        script.store = TorchStore(script.model, layout, buffers_of(script.model, spec.merge))
    theta = [scripts[0].store.initial(fragment.index) for fragment in layout.fragments]
    alone_s, size = recipe.steps * STEP_S, PARAMETERS // len(theta)
    transfer_s = 8 * encoded_bytes(spec.workers.codec, size) / (trial.link_mbit * 1e6)
    merge_s = merge_seconds(typical_fragment(PARAMETERS, len(theta), rank=8), merger_for(spec).rules, len(scripts))
    world = JobWorld(
        spec,
        layout,
        theta,
        100 * alone_s,
        latency_s=LATENCY_S,
        merge_s=[merge_s] * len(theta),
        description=description,
    )

    def join(index: int, speed: float, leaves: float) -> None:
        script, batch = scripts[index], recipe.batch
        script.cold = world.state.tokens > 0
        script.joined_at = int(world.status.done / batch) if world.status else 0
        sizes = choose_splitting(script.source, batch, model, spec.job.micro_batch, True, whole_steps=False).sizes()
        worker = world.join(f"w{index}", script, script.recipe, sizes, lambda items: STEP_S * items / batch / speed)
        world.sharing[worker.name].pretraining = script.pretraining
        worker.up_s = worker.down_s = worker.learner.upload_s = transfer_s
        if leaves < math.inf:
            world.engine.at(leaves * alone_s, partial(setattr, worker, "over", True))

    for index, (speed, joins, leaves) in enumerate(presence(trial)):
        world.engine.at(joins * alone_s, partial(join, index, speed, leaves))
    world.train()
    if world.notes:
        raise AssertionError(f"{trial.key}: the token accounting is wrong: {world.notes[:3]}")
    for index, values in enumerate(world.theta):
        scripts[0].store.load(index, values)
    return model, {
        "sooner": round(alone_s / world.now, 3),
        "passes": round(sum(len(own.trained) for own in world.sharing.values()) / (recipe.steps * recipe.batch), 3),
        "H": world.state.inner_steps,
    }


def presence(trial: Trial) -> list[tuple[float, float, float]]:
    """Return each worker's speed, and when it joins and is killed, as shares of the time alone."""
    count = len(trial.speeds)
    kills = [time or math.inf for time in trial.kills or [0] * count]
    return list(zip(trial.speeds, trial.joins or [0.0] * count, kills, strict=True))
