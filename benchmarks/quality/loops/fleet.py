"""Trains a script alone or on several workers, in one process.

The product's own code deals the batches, measures the gradients, chooses the stride, scales the steps, judges the
updates and merges them. The rest is simulated: the workers advance together, and a worker skips the batches of the
others instead of repeating its last one. Updates are late and quantized only in `slow_links.py`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch

from anabranch.engines.optimizer.response import response_of, summarize
from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.frontends.unchanged_loop.dealing import Dealer, Turns, turns_of
from anabranch.frontends.unchanged_loop.stepping.strides import Strides
from anabranch.merge.fragments import Fragment
from anabranch.model import flatten, merger_for
from anabranch.orchestrator.core.job import strides
from anabranch.orchestrator.core.job.earned_stride import Stability
from anabranch.orchestrator.core.state import JobState
from anabranch.orchestrator.planning import drift, measurements, stride
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobStatus
from anabranch.spec import RunSpec
from anabranch.workers.model.description import described
from anabranch.workers.model.optimizer_state import reset_non_finite
from anabranch.workers.model.tensors import layout_of
from benchmarks.quality.loops.scripts import Script

REVIEW_STEPS = 4  # The host hears of the workers after so many of the script's steps.


class Outcome(NamedTuple):
    loss: float  # on held-out examples
    share: float = 1.0  # of the script's batches that the mean worker has trained
    setbacks: int = 0
    has_diverged: bool = False  # whether the host would refuse to call the model final


class Copy:
    """The script as it runs alone."""

    def __init__(self, script: Script, seed: int) -> None:
        torch.manual_seed(seed)
        self.script = script
        self.model = script.model()
        self.trained = {name: one for name, one in self.model.named_parameters() if one.requires_grad}
        self.optimizer = script.optimizer(list(self.trained.values()))
        self.loss = 0.0

    def compute_gradients(self, step: int) -> None:
        script = self.script
        self.optimizer.param_groups[0]["lr"] = script.rate_at(step)
        self.optimizer.zero_grad()
        loss = script.loss(self.model, script.examples(script.batch))
        loss.backward()
        self.loss = loss.item()
        if script.max_norm:
            torch.nn.utils.clip_grad_norm_(self.trained.values(), script.max_norm)


class Worker(Copy):
    def __init__(self, script: Script, seed: int, stack: ExitStack) -> None:
        super().__init__(script, seed)
        self.response = response_of(self.optimizer)
        self.steps = 0
        self.merged_steps: dict[int, int] = {}  # by fragment
        self._arrays = {name: tensor.numpy() for name, tensor in self.model.state_dict().items()}
        self._strides = Strides([self.response])
        self._dealer = Dealer()
        self._step = OptimizerStep([self.optimizer])
        self._step.install(stack, noises=self._strides.noises)

    def pass_batch(self, step: int, own: Turns) -> None:
        share = self._dealer.turn(own, step).share
        if share:
            self.steps += 1
            self._step.begin(self._strides.begin(share, self.script.batch, self.script.batch))
            self.compute_gradients(step)
            self._step.set_factors(self._strides.before_step(self.optimizer, share, 1))
            self.optimizer.step()
            self._strides.after_step(self.optimizer)

    def report(self, status: JobStatus) -> Capacity:
        batch = self.script.batch
        capacity = Capacity(least=batch, most=batch, grain=batch, noise=self._strides.noise * batch)
        return self._strides.exchange(status, self._strides.with_safeguards(capacity))

    def read(self, fragment: Fragment) -> np.ndarray:
        return flatten([self._arrays[tensor.name] for tensor in fragment.tensors])

    def write(self, fragment: Fragment, values: np.ndarray) -> None:
        for tensor, start, stop in fragment.segments:
            self._arrays[tensor.name][...] = values[start:stop].reshape(tensor.shape)


class Fleet:
    """The fragments are merged in turn, each after `inner_steps` steps of the first worker."""

    def __init__(self, workers: list[Worker], counts: Sequence[int], inner_steps: int) -> None:
        first = workers[0]
        self._workers = workers
        self._dealt = dict(enumerate(counts))
        self._inner_steps = inner_steps
        self._script = first.script
        response = summarize([first.response])
        recipe = JobRecipe(steps=0, batch=first.script.batch, averaged=True, sliced=True, response=response)
        self._stability = Stability()
        self._job = JobState(recipe, 1, stability=self._stability)
        merger = merger_for(RunSpec(), described(first.model))
        self._merger = replace(merger, rules=merger.rules.for_job(averaged=True, plain=True))
        self._fragments = layout_of(RunSpec(), first.model, {}).fragments
        self._theta = [first.read(fragment) for fragment in self._fragments]
        self._rounds = 0

    def train(self) -> Outcome:
        first = self._workers[0]
        for step in range(self._script.steps):
            if step % REVIEW_STEPS == 0:
                self._review(step)
            for number, worker in enumerate(self._workers):
                worker.pass_batch(step, turns_of(self._dealt, number, 1 / self._job.discount))
            self._synchronize(first.steps)
        self._finish()
        share = sum(worker.steps for worker in self._workers) / len(self._workers) / self._script.steps
        stability = self._stability
        return Outcome(self._script.score(first.model), share, stability.stride.setbacks, bool(stability.divergence))

    def _synchronize(self, steps: int) -> None:
        while self._rounds < steps * len(self._fragments) // self._inner_steps:
            self._merge(self._fragments[self._rounds % len(self._fragments)])
            self._rounds += 1

    def _finish(self) -> None:
        for fragment in self._fragments:
            self._merge(fragment)

    def _review(self, step: int) -> None:
        job = self._job
        job.done = step * job.recipe.batch
        status = JobStatus(recipe=job.recipe, done=job.done, tuned_rates=self._stability.stride.tuned_rates)
        reports = {number: worker.report(status) for number, worker in enumerate(self._workers)}
        job.discount = self._discount(reports)
        strides.limit_turns(job, self._dealt, reports, exact=False)

    def _discount(self, reports: dict[int, Capacity]) -> float:
        gradients = measurements.gradients(self._job, reports)
        oversize = drift.equal_workers(self._dealt.values())
        return stride.discount_of_turns(
            self._job.recipe.response, gradients, oversize, len(reports), self._inner_steps
        )

    def _merge(self, fragment: Fragment) -> None:
        theta = self._theta[fragment.index]
        updates = [self._upload(worker, fragment) for worker in self._workers]
        has_exploded = False
        for worker, update in zip(self._workers, updates, strict=True):
            if not self._accepts(worker, fragment.index, update[: fragment.weights]):
                has_exploded = True
                update.fill(0)
        theta, _ = self._merger.advance(fragment, theta.copy(), None, updates, list(self._dealt.values()))
        self._theta[fragment.index] = theta
        self._broadcast(fragment)
        if has_exploded and self._stability.stride.value > 1:
            self._go_back()

    def _upload(self, worker: Worker, fragment: Fragment) -> np.ndarray:
        return self._theta[fragment.index] - worker.read(fragment)

    def _broadcast(self, fragment: Fragment) -> None:
        for worker in self._workers:
            worker.write(fragment, self._theta[fragment.index])

    def _accepts(self, worker: Worker, fragment: int, update: np.ndarray) -> bool:
        steps = max(1, worker.steps - worker.merged_steps.get(fragment, 0))
        worker.merged_steps[fragment] = worker.steps
        norm = float(np.linalg.norm(update.astype(np.float64)))
        loss = worker.loss if math.isfinite(worker.loss) else None
        if not math.isfinite(norm):
            self._reset(worker)
        elif not self._stability.explosion(fragment, norm, steps, loss, worker.optimizer.param_groups[0]["lr"]):
            self._stability.accepted_tokens += steps
            return True
        self._stability.refused_tokens += steps
        return False

    def _go_back(self) -> None:
        self._job.discount /= self._stability.stride.value
        self._stability.stride.set_back()
        for worker in self._workers:
            self._reset(worker)

    def _reset(self, worker: Worker) -> None:
        for fragment, theta in zip(self._fragments, self._theta, strict=True):
            worker.write(fragment, theta)
        reset_non_finite([worker.optimizer], frozenset())


def alone(script: Script, seed: int) -> Outcome:
    copy = Copy(script, seed)
    for step in range(script.steps):
        copy.compute_gradients(step)
        copy.optimizer.step()
    return Outcome(script.score(copy.model))


def in_turn(script: Script, seed: int, counts: Sequence[int], inner_steps: int = 8) -> Outcome:
    """`counts` has each worker's turns in a cycle, beginning with the fastest worker's."""
    with ExitStack() as stack:
        return Fleet([Worker(script, seed, stack) for _ in counts], counts, inner_steps).train()
