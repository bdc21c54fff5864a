"""Notices a script that changes its model outside the steps of its optimizers, as by masks, pruning or a counter."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from anabranch.spec import is_running
from anabranch.workers.model.optimizer_copies import has_hooks, inner
from anabranch.workers.model.tensors import local, persistent_buffers, trainable
from anabranch.workers.model.weight_samples import WeightSamples

SAMPLED_TENSORS = 16
WHOLE_INTERVAL = 67  # In one of so many steps, all weights are compared. A prime meets each phase of a period.
FIRST_LOOKS = 4  # These follow consecutive steps, since most scripts show their habits at once.
LOOK_INTERVAL_S = 1.0  # between the later ones, which wait for the device
MAX_TIME_SHARE = 0.002  # that the looks may take, in a model with many modules
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_KNOWN_HOOKS = ("anabranch.", "torch.")


class OwnWrites:
    """Detects changes of a model's weights between two optimizer steps, and changes of its buffers.

    Call `compare` before Anabranch may write the weights, `mark` after it has, and `look` between two steps.
    """

    def __init__(self, model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        trained = [one for _, one in trainable(model) if one.requires_grad and local(one).numel()]
        self._model = model
        # An odd stride visits both weights and biases.
        self._samples = WeightSamples(trained[:: len(trained) // SAMPLED_TENSORS | 1])
        self._trained = trained
        self._steps = 0
        self._marked: torch.Tensor | None = None  # the samples after the last step, until the next one begins
        self._marked_sums: torch.Tensor | None = None  # likewise those of whole tensors, after a few steps
        self._largest_change: torch.Tensor | None = None  # of each sample, on its device
        self._buffers = _buffer_sums(model)
        self._found = ""
        self._looks = 0
        self._next_look_at = 0.0
        self._stack = ExitStack()
        outside_graphs: Callable[..., Any] = torch.compiler.disable
        for optimizer in filter(has_hooks, map(inner, optimizers if trained else ())):
            self._watch_post_hooks(optimizer, self._stack)
            self._stack.enter_context(optimizer.register_step_pre_hook(outside_graphs(self._before_step)))
            self._stack.enter_context(optimizer.register_step_post_hook(outside_graphs(self._after_step)))

    def _before_step(self, *_: object) -> None:
        self.compare()
        self._marked = None
        self._marked_sums = None

    def _after_step(self, *_: object) -> None:
        self._steps += 1
        if not self._found:
            self._marked = self._samples.read()
            if self._steps <= FIRST_LOOKS or self._steps % WHOLE_INTERVAL == 0:
                self._marked_sums = _bit_sums(self._trained)

    def _watch_post_hooks(self, optimizer: torch.optim.Optimizer, stack: ExitStack) -> None:
        """The script's earlier hooks run before ours, so their writes would pass for a part of the step."""

        def watched(hook: Callable[..., Any], *args: Any) -> None:
            self._after_step()
            hook(*args)
            self._before_step()
            self._steps -= 1

        def restore(key: int, hook: Callable[..., Any]) -> None:
            if key in hooks:
                hooks[key] = hook

        hooks = optimizer._optimizer_step_post_hooks
        for key, hook in hooks.items():
            if not str(getattr(getattr(hook, "func", hook), "__module__", "")).startswith(_KNOWN_HOOKS):
                hooks[key] = wraps(hook)(partial(watched, hook))
                stack.callback(restore, key, hook)

    def compare(self) -> None:
        """Note how the weights have changed since the last step or `mark`. This does not wait for the device."""
        if self._marked is None:
            return
        now = self._samples.read()
        change = now.sub_(self._marked.to(now.device)).abs_()
        if self._marked_sums is not None:
            sums = _bit_sums(self._trained)
            change += (sums != self._marked_sums.to(sums.device)).any().to(change.device)
        earlier = self._largest_change
        self._largest_change = change if earlier is None else torch.fmax(change, earlier.to(now.device))

    def mark(self) -> None:
        """Take the present weights as unchanged."""
        if self._marked is not None:
            self._marked = self._samples.read()
        if self._marked_sums is not None:
            self._marked_sums = _bit_sums(self._trained)

    def look(self) -> str:
        """Return "weights" or "buffers" if the script has changed those, or else "". The answer may lag a second."""
        change = self._largest_change
        if self._found or change is None:
            return self._found
        is_due = self._looks < FIRST_LOOKS or time.monotonic() >= self._next_look_at
        if (is_due or change.is_cpu) and bool((change > 0).any()):
            self._found = "weights"
        elif is_due:
            self._look_at_buffers()
        return self._found

    def _look_at_buffers(self) -> None:
        began = time.thread_time()
        if _buffer_sums(self._model) != self._buffers:
            self._found = "buffers"
        self._looks += 1
        self._next_look_at = time.monotonic() + max(LOOK_INTERVAL_S, (time.thread_time() - began) / MAX_TIME_SHARE)

    def close(self) -> None:
        self._stack.close()
        self._marked = None
        self._marked_sums = None
        self._samples.release()


@torch.no_grad()
def _bit_sums(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Sum the bits of each tensor as integers, which copies nothing and gives the same result on any device."""
    sums = []
    for tensor in map(local, tensors):
        values = torch.view_as_real(tensor) if tensor.is_complex() else tensor
        kind = _INTEGERS[values.element_size()]
        total = torch.int64 if kind is torch.uint8 else kind  # A mask's sum must not wrap around after 256 entries.
        sums.append(values.detach().view(kind).sum(dtype=total).long())
    return torch.stack([one.to(sums[0].device) for one in sums]) if sums else torch.empty(0)


def _buffer_sums(model: torch.nn.Module) -> list[int]:
    return _bit_sums(_watched_buffers(model)).tolist()


def _watched_buffers(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Leave out those of normalizations, whose statistics follow the weights."""
    for name, module, buffer in persistent_buffers(model):
        is_spectral = any(isinstance(hook, SpectralNorm) for hook in module._forward_pre_hooks.values())
        is_statistic = is_spectral or is_running(name) or isinstance(module, _NormBase | _SpectralNorm)
        if not is_statistic and buffer.layout == torch.strided and not (buffer.is_meta or buffer.is_quantized):
            yield buffer
