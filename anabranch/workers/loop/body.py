"""Accompanies the script's own code through one step, checks that it makes that step, and counts it for the run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers.job.notes import rank_and_size
from anabranch.workers.job.share import Share
from anabranch.workers.loop.accumulation import AccelerateLoader, Gradients, scale_gradients
from anabranch.workers.loop.averages import Averages, preserved
from anabranch.workers.loop.optimizer_steps import OptimizerSteps
from anabranch.workers.loop.plan import Plan
from anabranch.workers.loop.schedules import Schedules
from anabranch.workers.loop.step import Step
from anabranch.workers.model.tensors import local
from anabranch.workers.participation import Participation

IDLE_STEPS = 20  # in a row without an optimizer step, after which the loop does not seem to train
SAMPLED = 4  # parameters that show whether the script has loaded other weights
_BY_THE_INDEX = (
    "pass the loop's number of micro-batches per step to share as accumulation=, take their indices from "
    "job.batches(numbered=True), and step when (index + 1) % accumulation == 0 or the epoch ends"
)


class Body:
    _step: Step
    _gradients: Gradients
    _accelerate: AccelerateLoader

    def __init__(
        self,
        plan: Plan,
        session: Participation,
        share: Share,
        schedules: Schedules,
        averages: Averages,
        stepped: Callable[[Step], None],
        stack: ExitStack,
    ) -> None:
        """`stepped` is called within the script's last `optimizer.step()` of a step."""
        self._plan, self._session, self._share = plan, session, share
        self._schedules, self._averages, self._stepped = schedules, averages, stepped
        self._watch = OptimizerSteps(plan.optimizers, self._after_optimizers, self._before_optimizer)
        self._watch.install(stack)
        self._during = stack.enter_context(ExitStack())
        self._batches: list[tuple[int, Any]] = []  # that the script has yet to take
        self._is_running = self._is_uncounted = False
        self._idle_steps = 0
        self._restore_buffers: Callable[[], None] = lambda: None
        self._weights: list[torch.Tensor] = []

    def begin(self, step: Step, batches: list[Any], indices: range, *, ends_epoch: bool) -> None:
        """Give these batches the last of the `indices` that the step has alone."""
        watch, stack = self._watch, self._during
        self._step, self._batches = step, list(zip(indices[-len(batches) :], batches, strict=True))
        self._is_short = len(indices) < self._plan.accumulation
        self._ends_loader = ends_epoch or len(batches) < self._plan.accumulation
        self._is_running, self._is_uncounted = True, not step.is_rehearsal
        watch.reset()
        self.note_weights()
        self._rates, self._has_set_rates = watch.rates(), False
        self._gradients = Gradients(watch.parameters())
        self._accelerate = AccelerateLoader(self._plan.optimizers, stack)
        self._schedules.begin(step, stack)
        if step.is_rehearsal:
            self.freeze()
        else:
            scale_gradients(watch.parameters(), len(indices) / len(batches), stack)
        if step.is_marked or step.is_rehearsal:
            self._share.ignore_time()

    def batches(self) -> Iterator[tuple[int, Any]]:
        while self._batches:
            self._accelerate.end_of_dataloader = self._ends_loader and len(self._batches) == 1
            yield self._batches.pop(0)

    def freeze(self) -> None:
        """Keep the model and its averages as they are now, whatever the rest of this step does."""
        self._watch.is_void, self._restore_buffers = True, preserved(self._plan.model.buffers())
        self._during.callback(self._restore_buffers)
        self._during.callback(self._averages.preserved())

    def note_weights(self) -> None:
        """Call this whenever the optimizer or the run may have changed them."""
        self._weights = self._sample_weights()

    def has_other_weights(self) -> bool:
        """Whether the script has replaced the weights since `note_weights`."""
        return self._share.on_rank_0(lambda: not all(map(torch.equal, self._weights, self._sample_weights())))

    def _sample_weights(self) -> list[torch.Tensor]:
        trained = islice((one for one in self._watch.parameters() if one.requires_grad), SAMPLED)
        # Bytes, because a weight that is not a number must equal itself.
        tensors = (local(one).detach() for one in trained if local(one).numel())
        return [(one[0] if one.ndim > 1 else one).flatten().clone().view(torch.uint8) for one in tensors]

    def _before_optimizer(self) -> None:
        if not self._is_running:
            raise UsageError(
                "the optimizer steps outside the job's batches: call share just before the loop, make every step "
                "inside it, and do not read job.batches() ahead"
            )
        draws_itself = self._plan.draws and self._plan.accumulation == 1
        if self._batches and not draws_itself:
            raise UsageError(f"the optimizer steps before the step's last micro-batch: {_BY_THE_INDEX}")

    def _after_optimizers(self) -> None:
        if self._is_running:
            self._has_set_rates = any(a is not b for a, b in zip(self._watch.rates(), self._rates, strict=False))
            if self._watch.is_void:
                self._restore_buffers()
            self._stepped(self._step)

    def close(self) -> None:
        """Remove what this step has installed. It involves no other rank."""
        self._is_running = self._watch.is_void = False
        self._during.close()

    def end(self) -> None:
        self.close()
        watch, step = self._watch, self._step
        self._idle_steps = 0 if watch.tried else self._idle_steps + 1
        if not watch.tried:
            self._check_idle_step()
        elif watch.made == watch.tried and step.number < self._plan.steps - 1:
            self._schedules.check(step)
        self.count()

    def _check_idle_step(self) -> None:
        # Many loops let an epoch's last few micro-batches join the next step. No scheduler must count them as one.
        carries_over = self._is_short and not self._schedules.count_steps
        if self._gradients.have_grown() and not carries_over:
            raise UsageError(f"step {self._step.number:,} has ended without an optimizer step: {_BY_THE_INDEX}")
        if self._idle_steps >= min(IDLE_STEPS, self._plan.steps):
            raise UsageError(
                f"the optimizer has made none of the last {self._idle_steps} steps. Pass share the optimizer that "
                "the loop steps, without a wrapper such as Lookahead. To resume, pass start= and skip no batches"
            )

    def count(self) -> None:
        """Report the step to the run, once. Global updates may change the weights here."""
        if not self._is_uncounted:
            return
        self._is_uncounted, step = False, self._step
        if not self._watch.made:
            self._session.skip()
            return
        # A script that sets its rate for the next step has an old one after this worker has skipped some.
        if step.advances and (step.follows or self._has_set_rates):
            self._share.compare_rates(step.number)
        self._session.step(max(1, self._share.items // rank_and_size()[1]))
