"""Notices a script that changes its model outside the steps of its optimizers, as by masks, pruning or a counter."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm

from anabranch.spec import is_running
from anabranch.workers.model.optimizer_copies import has_hooks, inner
from anabranch.workers.model.tensors import local, persistent_buffers, trainable
from anabranch.workers.model.weight_samples import WeightSamples

SAMPLED_TENSORS = 16
FIRST_LOOKS = 4  # These follow consecutive steps, since most scripts show their habits at once.
LOOK_INTERVAL_S = 1.0  # between the later ones, which wait for the device
MAX_TIME_SHARE = 0.002  # that the looks may take, in a model with many modules


class OwnWrites:
    """Detects changes of a model's weights between two optimizer steps, and changes of its buffers.

    Call `compare` before Anabranch may write the weights, `mark` after it has, and `look` between two steps.
    """

    def __init__(self, model: torch.nn.Module, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        trained = [one for _, one in trainable(model) if one.requires_grad and local(one).numel()]
        self._model = model
        # An odd stride visits both weights and biases.
        self._samples = WeightSamples(trained[:: len(trained) // SAMPLED_TENSORS | 1])
        self._marked: torch.Tensor | None = None  # the samples after the last step, until the next one begins
        self._largest_change: torch.Tensor | None = None  # of each sample, on its device
        self._buffers = _buffer_sums(model)
        self._found = ""
        self._looks = 0
        self._next_look_at = 0.0
        outside_graphs = torch.compiler.disable
        self._hooks = [
            register(outside_graphs(hook))  # type: ignore[no-untyped-call]
            for optimizer in filter(has_hooks, map(inner, optimizers if trained else ()))
            for register, hook in (
                (optimizer.register_step_pre_hook, self._before_step),
                (optimizer.register_step_post_hook, self._after_step),
            )
        ]

    def _before_step(self, *_: object) -> None:
        self.compare()
        self._marked = None

    def _after_step(self, *_: object) -> None:
        if not self._found:
            self._marked = self._samples.read()

    def compare(self) -> None:
        """Note how the weights have changed since the last step or `mark`. This does not wait for the device."""
        if self._marked is None:
            return
        now = self._samples.read()
        change = now.sub_(self._marked.to(now.device)).abs_()
        earlier = self._largest_change
        self._largest_change = change if earlier is None else torch.fmax(change, earlier.to(now.device))

    def mark(self) -> None:
        """Take the present weights as unchanged."""
        if self._marked is not None:
            self._marked = self._samples.read()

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
        for hook in self._hooks:
            hook.remove()
        self._marked = None
        self._samples.release()


@torch.no_grad()
def _buffer_sums(model: torch.nn.Module) -> list[int]:
    """Sum each buffer's bytes, which gives the same result on any device."""
    sums = [local(one).reshape(-1).view(torch.uint8).sum() for one in _watched_buffers(model)]
    return torch.stack([one.to(sums[0].device) for one in sums]).tolist() if sums else []


def _watched_buffers(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Leave out those of normalizations, whose statistics follow the weights."""
    for name, module, buffer in persistent_buffers(model):
        is_spectral = any(isinstance(hook, SpectralNorm) for hook in module._forward_pre_hooks.values())
        is_statistic = is_spectral or is_running(name) or isinstance(module, _NormBase | _SpectralNorm)
        if not is_statistic and buffer.layout == torch.strided and not (buffer.is_meta or buffer.is_quantized):
            yield buffer
