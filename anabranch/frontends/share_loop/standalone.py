"""The loop of a script that has no run. It passes the batches through, and only counts steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any, TypeVar

from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import accelerate_steps
from anabranch.frontends.share_loop.interface import Loop
from anabranch.frontends.share_loop.plan import LoopPlan, length_of

T = TypeVar("T")


class StandaloneLoop(Loop):
    """The training loop that `anabranch.share` returns without a run. It only passes batches on and counts steps."""

    def __init__(self, plan: LoopPlan) -> None:
        super().__init__(plan)
        self._optimizer_step = OptimizerStep(plan.optimizers)
        self._number = plan.start  # of the current step
        self._has_other_lengths = False
        self._endless: Iterator[Any] | None = None  # the batches of a loop by steps
        self._batches_to_skip = 0  # in the first epoch, after a checkpoint from within it
        if plan.epoch_steps:
            self._batches_to_skip = plan.start % plan.epoch_steps * plan.accumulation

    def agree(self, value: T) -> T:
        return value

    def _report(self, loss: Any, score: Any) -> None:
        """No run listens."""

    def _count(self) -> None:
        self.step = self._number + 1

    def _begin_step(self) -> None:
        self._number = self.step
        self._optimizer_step.begin()

    @contextmanager
    def _watching(self) -> Iterator[None]:
        with ExitStack() as stack:
            self._optimizer_step.install(stack)
            self._optimizer_step.watch(stack, self._count)
            stack.callback(setattr, self, "_has_batches", False)
            yield

    def _epochs(self, first: int) -> Iterator[int]:
        plan = self._plan
        with self._watching():
            for epoch in count(plan.epochs.start if plan.epoch_batches else 0):
                is_planned = plan.is_in_epochs or (plan.epoch_batches and not self._has_other_lengths)
                if (is_planned and epoch not in plan.epochs) or self._is_over:
                    return
                self._has_batches = True
                yield first + epoch

    @property
    def _is_over(self) -> bool:
        """A length in epochs holds even if the script changes the length of an epoch."""
        return self.step >= self.total_steps and not self._plan.is_in_epochs

    def _steps(self) -> Iterator[int]:
        self._endless = self._cycle()
        with self._watching():
            for number in range(self.step, self.total_steps):
                self._begin_step()
                self._has_batches = True
                yield number
                self._count()

    def _batches(self, *, numbered: bool, draws: bool) -> Iterator[tuple[int, Any]]:
        if self._endless is None:
            yield from self._epoch()
            return
        plan = self._plan
        for index in range(plan.accumulation):
            yield index, next(self._endless) if draws else None
            if accelerate_steps(plan.optimizers) > 1 and getattr(plan.data, "end_of_dataloader", False):
                return  # Accelerate has ended the step with the epoch.

    def _epoch(self) -> Iterator[tuple[int, Any]]:
        plan = self._plan
        length = length_of(self._plan.data)
        self._has_other_lengths |= length != plan.epoch_batches
        for index, batch in self._pass():
            if index % plan.accumulation == 0:
                self._begin_step()
            yield index, batch
            if (index + 1) % plan.accumulation == 0:
                self._count()
                # A loader that has reached its end must notice that, as it does in the script's own loop.
                if self._is_over and index + 1 != length:
                    return
        self._count()

    def _pass(self) -> Iterator[tuple[int, Any]]:
        skipped = self._batches_to_skip
        self._batches_to_skip = 0
        index = -1
        for index, batch in enumerate(self._plan.data):
            if index >= skipped:
                yield index, batch
        if index < 0:
            raise UsageError(f"the training data is empty at step {self.step:,} of {self.total_steps:,}")

    def _cycle(self) -> Iterator[Any]:
        while True:
            if self._plan.draws:
                yield self._plan.data()
            else:
                for _, batch in self._pass():
                    yield batch
