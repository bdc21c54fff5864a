"""Gives a plain loop in lockstep the sum of all workers' gradients, before its own code uses them.

The sum arrives right after the step's last backward pass. Which pass that is follows from the earlier batches. At
first, it is the last batch's first one that frees its graph. If fewer passes come, the sum arrives before torch
measures, unscales or clips the gradients, before an optimizer's step, or at the step's end. A script that does not
fit needs local steps.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Protocol

import torch

from anabranch.engines.optimizer.step import OptimizerStep
from anabranch.frontends.unchanged_loop.patches.backward import BackwardPass
from anabranch.frontends.unchanged_loop.patches.eager import is_in_backward
from anabranch.frontends.unchanged_loop.patches.rescaling import (
    watch_rescaling,
    watch_scaled_steps,
    watch_total_norms,
)
from anabranch.queue.protocol.messages import StepSum

# These complete "the script …".
FURTHER_PASS = "makes a further backward pass after the one that seemed to be its step's last"
UNMATCHED_PASSES = "has backward passes that do not each belong to one micro-batch"
EARLY_EDIT = "changes its gradients itself in a step whose last backward pass cannot be foreseen"
EARLY_STEP = "steps its optimizer without a completed backward pass"


class SummingWorker(Protocol):
    """The part of `LockstepWorker` and of `LoopLockstep` that the exchange needs."""

    optimizer_step: OptimizerStep

    @property
    def has_first_part(self) -> bool: ...
    def sum_gradients(self, loss: float, metrics: Mapping[str, float], prepare: None) -> StepSum | None: ...
    def complete_step(self) -> None: ...
    def demand_local_steps(self, obstacle: str) -> None: ...


@dataclass
class _SummedStep:
    """What the script has done so far in one step."""

    weights: Sequence[float]  # of its batches
    shows_loss: bool
    on_dropped: Callable[[], None]
    taken: int = 0  # batches
    reads_ahead: bool = False  # It has taken several before its first pass, so the passes follow them in order.
    passes: list[int] = field(default_factory=list)  # the batch of each
    losses: list[tuple[float, torch.Tensor]] = field(default_factory=list)  # with their weights
    norms: list[torch.Tensor] | None = None  # of the gradients, after a pass that a further one should follow
    is_summed: bool = False
    has_further_pass: bool = False


class SummedGradients:
    """Weighs a script's backward passes and exchanges their gradient, in the steps between `begin` and `close`.

    In each step, call `begin_batch` as the script takes a batch, `before_backward` and `after_backward` around each
    pass, and `before_optimizer` and `after_optimizer` around each optimizer's step. Call `close` when the script's
    code for the step is over. Then `end` makes up for a missing exchange. Torch is patched until `stack` closes.
    """

    _step: _SummedStep

    def __init__(self, worker: SummingWorker, stack: ExitStack, seems_complete: Callable[[], bool]) -> None:
        """`seems_complete` says whether the step may end early. A script may log a norm after any batch."""
        self._worker = worker
        self._seems_complete = seems_complete
        self._is_open = False
        self._passes_per_batch = 0  # the most that any batch has had
        watch_rescaling(self._before_use, lambda: None, stack)
        watch_scaled_steps(self._before_use, stack)
        watch_total_norms(self._with_sums, stack)

    def begin(self, weights: Sequence[float], on_dropped: Callable[[], None], *, shows_loss: bool) -> None:
        """Begin a step.

        Args:
            weights: The factor on the loss of each batch that the script will take.
            on_dropped: Is called if no sum comes. The script's step must then change nothing.
            shows_loss: Whether the script's loss is that of a whole step, and so should get the sum's value.
        """
        self._step = _SummedStep(weights, shows_loss, on_dropped)
        self._is_open = True
        # Every replica has the gradients that the script has carried over, but the sum needs them only once.
        if not self._worker.has_first_part and (gradients := self._gradients()):
            with torch.no_grad():
                torch._foreach_zero_(gradients)

    def begin_batch(self) -> None:
        self._count_passes()
        self._step.taken += 1

    def _count_passes(self) -> None:
        passes = self._step.passes
        if passes:
            self._passes_per_batch = max(self._passes_per_batch, passes.count(passes[-1]))

    # --- the backward passes ------------------------------------------------------------------------------

    def before_backward(self, backward: BackwardPass) -> float:
        if not self._is_open:
            return 1.0
        step = self._step
        if step.is_summed:  # It may belong to an evaluation, and does harm only if an optimizer gets its gradient.
            step.has_further_pass = True
            return 1.0
        if not step.taken:
            self._worker.demand_local_steps(UNMATCHED_PASSES)
        if not step.passes:
            step.reads_ahead = step.taken > 1
        batch = len(step.passes) if step.reads_ahead else max(0, step.taken - 1)
        step.passes.append(batch)
        weight = step.weights[batch]
        if backward.loss is not None and weight:
            step.losses.append((weight, backward.loss))
        return weight

    def after_backward(self, backward: BackwardPass) -> None:
        if not self._is_open or self._step.is_summed:
            return
        step = self._step
        step.norms = None
        if self._is_last(backward):
            self._exchange(backward.loss)
        elif step.taken == len(step.weights):
            step.norms = self._norms()

    def _is_last(self, backward: BackwardPass) -> bool:
        step = self._step
        passes = step.passes.count(len(step.weights) - 1)
        if not passes or step.reads_ahead:
            return passes > 0
        if self._passes_per_batch:
            return passes >= self._passes_per_batch
        return not backward.keeps_graph

    def _gradients(self) -> list[torch.Tensor]:
        return [one.grad for one in self._worker.optimizer_step.parameters() if one.grad is not None]

    def _norms(self) -> list[torch.Tensor]:
        """Unlike a tensor's version, these also show a write through `.data`. An overflow equals itself."""
        return [gradient.detach().norm().nan_to_num() for gradient in self._gradients()]

    # --- the exchange -------------------------------------------------------------------------------------

    @property
    def _awaits_sum(self) -> bool:
        return self._is_open and bool(self._step.passes) and not self._step.is_summed

    def _before_use(self) -> None:
        if self._awaits_sum:
            self._exchange_late()

    def _with_sums(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors with the sum in place of each gradient, if the script has listed some too early."""
        if not self._awaits_sum or not self._seems_complete():
            return tensors
        owners = {id(one.grad): one for one in self._worker.optimizer_step.parameters() if one.grad is not None}
        if not any(id(tensor) in owners for tensor in tensors):
            return tensors
        self._exchange_late()
        present = (owners[id(tensor)].grad if id(tensor) in owners else tensor for tensor in tensors)
        return [tensor for tensor in present if tensor is not None]

    def before_optimizer(self) -> None:
        """Without any backward pass so far, the optimizer may still make one in its closure."""
        if is_in_backward():
            self._worker.demand_local_steps(EARLY_STEP)
        else:
            self._before_use()

    def after_optimizer(self) -> None:
        if self._step.has_further_pass:
            self._worker.demand_local_steps(FURTHER_PASS)
        elif not self._step.is_summed and self._gradients():
            self._worker.demand_local_steps(EARLY_STEP)

    def _exchange_late(self) -> None:
        step = self._step
        if step.reads_ahead and len(set(step.weights)) > 1:
            self._worker.demand_local_steps(UNMATCHED_PASSES)
        if step.norms is not None:
            norms = self._norms()
            if len(norms) != len(step.norms) or not all(map(torch.equal, norms, step.norms, strict=True)):
                self._worker.demand_local_steps(EARLY_EDIT)
        self._exchange(step.losses[-1][1] if step.losses else None)

    def _exchange(self, last_loss: torch.Tensor | None) -> None:
        step = self._step
        step.is_summed = True
        self._count_passes()
        total = self._worker.sum_gradients(sum(weight * float(loss) for weight, loss in step.losses), {}, None)
        if total is None:
            step.on_dropped()
        elif step.shows_loss and last_loss is not None and len(step.passes) == 1:
            last_loss.data.fill_(total.loss)  # It shares its memory with the script's tensor.

    # --- the end of a step --------------------------------------------------------------------------------

    def close(self) -> None:
        """Stop following the script. It waits for no other worker."""
        self._is_open = False
        self._worker.complete_step()

    def end(self) -> None:
        """Take part in the step even if the script has made no optimizer step in it."""
        step = self._step
        if step.has_further_pass and not self._worker.optimizer_step.tried:
            self._worker.demand_local_steps(FURTHER_PASS)
        if not step.is_summed:
            step.on_dropped = lambda: None  # The script's code is over.
            self._exchange_late()
            self._worker.complete_step()
