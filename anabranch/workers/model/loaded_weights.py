"""Notices weights that a script loaded or swapped between optimizer steps. They are not this worker's training.

A few values are sampled at each step boundary, and again before the next optimizer step and before leaving. The
weights count as loaded if most samples changed, and by more than a step changes them. Scripts that clip, prune or
normalize their weights after every step do not meet these conditions.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from anabranch.workers.model.optimizer_copies import has_hooks, inner
from anabranch.workers.model.tensors import local
from anabranch.workers.model.weight_samples import WeightSamples

_TENSORS = 8  # spread over the model
_STEPS = 2.0  # the distance, in steps, from which a change counts as a load
_TINY = 0.01  # A write below this share of the weights' norm is small,
_PARTIAL = 0.95  # and so is one below this share of the distance that the training has covered.


class LoadedWeights:
    """Detects weights that a script has loaded or swapped between two steps. Call it in the training thread."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], optimizers: Sequence[torch.optim.Optimizer]) -> None:
        trained = [p for p in parameters if p.requires_grad and local(p).numel()]
        self._parameters = trained[:: -(-len(trained) // _TENSORS)] if trained else []
        self._optimizers = [inner(optimizer) for optimizer in optimizers]
        self._hooks = [
            optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step))  # type: ignore[no-untyped-call]
            for optimizer in filter(has_hooks, self._optimizers)
        ]
        self._mark: torch.Tensor | None = None  # the samples at the last boundary, until an optimizer steps
        self._start: torch.Tensor | None = None  # the samples from which the current step started
        self._step: torch.Tensor | None = None  # the change of the last step
        self._samples = WeightSamples(self._parameters)
        self._writes = self._write_counts()
        self._dtypes = [parameter.dtype for parameter in self._parameters]
        self._changed_before = False
        self._found = False
        self._origin: torch.Tensor | None = None  # the first samples, if small writes are training
        self._largest_write = 0.0  # the largest norm of such a write. One that follows a merge undoes more.
        self._were_replaced = False  # `are_replaced` has said so since the last step.

    def accept_small_writes(self) -> None:
        """Count a write between two steps as training, unless it undoes all progress or goes beyond that.

        Lookahead and textual inversion make such writes regularly, and the first one cannot be known to recur. This
        suits a job in which every worker makes each write, and which sees the script's real loads in another way.
        """
        if self._parameters:
            self._origin = self._samples.read().cpu()

    def stepped(self) -> bool:
        """Call after an optimizer step. Returns whether that step started from loaded weights."""
        found = self._found
        self._found = False
        if self._parameters:
            now = self._samples.read()
            self._mark = now
            if self._start is not None and not found:
                self._step = now - self._start.to(now.device)
            self._start = now
            self._writes = self._write_counts()
        return found

    def adopted(self) -> None:
        """Call after the session itself changed the weights."""
        if self._parameters:
            self._start = self._samples.read()
            self._mark = self._start
            self._writes = self._write_counts()

    @property
    def were_loaded(self) -> bool:
        """What the next call of `stepped` will return."""
        return self._found

    def are_replaced(self) -> bool:
        """Whether the model holds other weights than at the last boundary. Unlike a step, this always reads them."""
        if self._mark is None:
            return False
        now = self._samples.read().cpu()
        mark = self._mark.cpu()
        self._were_replaced = self._is_a_load(now, mark) and bool((now - mark).norm() > _STEPS * self._largest_write)
        return self._were_replaced

    def close(self) -> bool:
        """Stop watching. Returns whether the model holds loaded weights."""
        for hook in self._hooks:
            hook.remove()
        # A schedule-free optimizer swaps in its own average for evaluation, which is the result of its training.
        averages = any(callable(getattr(optimizer, "eval", None)) for optimizer in self._optimizers)
        found = self._found or (not averages and self._step is not None and self._are_loaded())
        self._samples.release()
        return found

    def _before_step(self, *_: object) -> None:
        # Reading samples would wait for an accelerator, so there only writes that torch has counted are examined.
        if self._mark is not None and (self._mark.device.type == "cpu" or self._writes != self._write_counts()):
            self._found |= self._are_loaded()
        self._mark = None
        self._were_replaced = False

    def _are_loaded(self) -> bool:
        dtypes = self._dtypes
        self._dtypes = [parameter.dtype for parameter in self._parameters]
        if self._mark is None or dtypes != self._dtypes:
            return False
        now = self._samples.read().cpu()
        mark = self._mark.cpu()
        habitual = self._changed_before
        self._changed_before = not torch.equal(now, mark)
        if not self._changed_before:
            return False
        if self._is_a_small_write(now, mark):
            self._largest_write = max(self._largest_write, float((now - mark).norm()))
            return False
        return not habitual and self._is_a_load(now, mark)

    def _is_a_small_write(self, now: torch.Tensor, mark: torch.Tensor) -> bool:
        if self._origin is None or self._were_replaced:
            return False
        limit = max(_PARTIAL * (mark - self._origin).norm(), _TINY * mark.norm())
        return bool((now - mark).norm() < limit)

    def _is_a_load(self, now: torch.Tensor, mark: torch.Tensor) -> bool:
        """Whether most sampled values have changed, and by far more than an optimizer step changes them."""
        if self._step is None:
            step = torch.zeros_like(now)
        else:
            step = self._step.cpu()
        if step.any():
            moving = step != 0
        else:
            moving = torch.ones_like(now, dtype=torch.bool)
        return bool((now != mark)[moving].float().mean() > 0.5 and (now - mark).norm() > _STEPS * step.norm())

    def _write_counts(self) -> list[int]:
        return [parameter._version for parameter in self._parameters]
