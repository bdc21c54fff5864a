"""A task's learning-rate schedule under the run's current settings."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np

from anabranch.engines.job_worker.task_job import TaskJob
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.spec import RunSpec
from anabranch.workers.session import Session
from anabranch.workers.tasks.base import Recipe, SharedTask, Task
from anabranch.workers.tasks.named import BUILT_IN, load_task

log = logging.getLogger("anabranch.worker")

WARMUP_SHARE = 0.05  # of the budget, unless the task's default is shorter
_SAMPLED = 2048  # items from which the tokens per epoch are estimated


class Schedule:
    """A task's learning-rate schedule, which follows changes of the run's settings."""

    def __init__(self, task: Task, spec: RunSpec, options: MemberOptions) -> None:
        """`task` was built from `spec` and `options`."""
        self._task = task
        self._options = options
        self._spec = spec
        self._initial = spec
        self._rate = self._build(spec)
        if options.own_data and spec.data.epochs:
            log.warning("with --own-data, this worker's training does not count toward data.epochs")

    def current(self, session: Session, job: TaskJob | None) -> float:
        """Return the rate of the next step. A job counts trained work, while merged tokens lag by a sync period."""
        built_in = (self._options.task or self._initial.task.name) in BUILT_IN
        if job is not None and built_in:
            tokens = round(job.epochs * self._epoch_tokens)
        else:
            tokens = session.tokens
        return self.rate(session.settings, tokens)

    def rate(self, spec: RunSpec, tokens: int) -> float:
        """Return the learning rate after `tokens` merged tokens, under the settings `spec`."""
        if (spec.task, spec.data) != (self._spec.task, self._spec.data):
            self._rate = self._build(spec)
            self._spec = spec
            log.info("the run's settings have changed: the learning rate is now %.3g", self._rate(tokens))
        return self._rate(tokens)

    def _build(self, spec: RunSpec) -> Callable[[int], float]:
        task: Any = self._task
        if spec.task != self._initial.task:
            task = load_task(spec.task, self._options.task, self._options.task_options)
        rate: Callable[[int], float] = task.learning_rate
        if (self._options.task or spec.task.name) not in BUILT_IN or not spec.data.epochs:
            return rate
        recipe: Recipe = task.config
        if recipe.total_tokens:
            return rate
        total = spec.data.epochs * self._epoch_tokens
        warmup = recipe.warmup_tokens
        if "warmup_tokens" not in spec.task.options:
            warmup = min(warmup, round(WARMUP_SHARE * total))
        log.info("the learning-rate schedule spans %s tokens (data.epochs = %d)", f"{total:,}", spec.data.epochs)
        return replace(recipe, total_tokens=total, warmup_tokens=warmup).rate

    @cached_property
    def _epoch_tokens(self) -> int:
        assert isinstance(self._task, SharedTask)
        dataset = self._task.dataset()
        items = np.linspace(0, len(dataset) - 1, min(len(dataset), _SAMPLED)).round().astype(np.int64)
        parts = np.array_split(items, -(-items.size // 64))
        tokens: int = sum(dataset.batch(part, 0).tokens for part in parts)
        return tokens * len(dataset) // len(items)
