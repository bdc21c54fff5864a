"""The loop of a script that has no run. It passes the batches through, and only counts steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import Any

from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.errors import UsageError
from anabranch.frontends.share_loop.accumulation import accelerate_steps
from anabranch.frontends.share_loop.interface import Loop
from anabranch.frontends.share_loop.share_setup import ShareSetup, length_of


class StandaloneLoop(Loop):
    """The training loop that `anabranch.share` returns without a run. It only passes batches on and counts steps."""

    def __init__(self, setup: ShareSetup) -> None:
        super().__init__(setup)
        self._optimizer_step = OptimizerStep(setup.optimizers)
        self._number = setup.start  # of the current step
        self._has_other_lengths = False
        self._endless: Iterator[Any] | None = None  # the batches of a loop by steps
        self._batches_to_skip = 0  # in the first epoch, after a checkpoint from within it
        if setup.epoch_steps:
            self._batches_to_skip = setup.start % setup.epoch_steps * setup.accumulation

    def agree[T](self, value: T) -> T:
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
        setup = self._setup
        with self._watching():
            for epoch in count(setup.epochs.start if setup.epoch_batches else 0):
                is_planned = setup.is_in_epochs or (setup.epoch_batches and not self._has_other_lengths)
                if (is_planned and epoch not in setup.epochs) or self._is_over:
                    return
                self._has_batches = True
                yield first + epoch

    @property
    def _is_over(self) -> bool:
        """A length in epochs holds even if the script changes the length of an epoch."""
        return self.step >= self.total_steps and not self._setup.is_in_epochs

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
        setup = self._setup
        for index in range(setup.accumulation):
            yield index, next(self._endless) if draws else None
            if accelerate_steps(setup.optimizers) > 1 and getattr(setup.data, "end_of_dataloader", False):
                return  # Accelerate has ended the step with the epoch.

    def _epoch(self) -> Iterator[tuple[int, Any]]:
        """Yield one pass over the data with its indices, until the epoch or the last step ends."""
        setup = self._setup
        length = length_of(self._setup.data)
        self._has_other_lengths |= length != setup.epoch_batches
        for index, batch in self._pass():
            if index % setup.accumulation == 0:
                self._begin_step()
            yield index, batch
            if (index + 1) % setup.accumulation == 0:
                self._count()
                # A loader that has reached its end must notice that, as it does in the script's own loop.
                if self._is_over and index + 1 != length:
                    return
        self._count()

    def _pass(self) -> Iterator[tuple[int, Any]]:
        skipped = self._batches_to_skip
        self._batches_to_skip = 0
        index = -1
        for index, batch in enumerate(self._setup.data):
            if index >= skipped:
                yield index, batch
        if index < 0:
            raise UsageError(f"the training data is empty at step {self.step:,} of {self.total_steps:,}")

    def _cycle(self) -> Iterator[Any]:
        while True:
            if self._setup.draws:
                yield self._setup.data()
            else:
                for _, batch in self._pass():
                    yield batch
