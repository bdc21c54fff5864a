"""Notices a loop that passes a recurrent state from one batch to the next, which only one worker can then train."""

from __future__ import annotations

import inspect
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

import torch

from anabranch.frontends.share_loop.samples import is_dense, on_host, sample
from anabranch.job.memory_guard import claim_job, may_carry_state
from anabranch.job.worker import JobWorker
from anabranch.workers.common.patching import UncopiedHook
from anabranch.workers.sampling.examples import leaves

WATCHED_STEPS = 3
MAX_MODULES = 16

_STATES = frozenset({"h", "h0", "hx", "hidden", "hiddens", "state", "states", "mem", "mems", "memory", "carry"})
# Samples of a module's first inputs and last outputs in this step.
_seen: WeakKeyDictionary[torch.nn.Module, list[list[torch.Tensor]]] = WeakKeyDictionary()


class CarriedStateGuard:
    """Compares the inputs of recurrent modules with their outputs in the step before. Call `end_step` after each."""

    def __init__(self, model: torch.nn.Module, worker: JobWorker, name: str, stack: ExitStack) -> None:
        self._worker = worker
        self._name = name
        self._hooks = stack.enter_context(ExitStack())
        self._outputs: dict[torch.nn.Module, list[torch.Tensor]] = {}  # of the last step
        self._passes = 0
        modules = model.modules() if may_carry_state(worker) else ()
        self._modules = list(filter(_takes_a_state, modules))[:MAX_MODULES]
        for module in self._modules:
            self._hooks.enter_context(module.register_forward_hook(UncopiedHook(_note), with_kwargs=True))

    def end_step(self) -> None:
        if not self._modules:
            return
        is_carried = False
        for module in self._modules:
            input_samples, output_samples = _seen.pop(module, [[], []])
            inputs = [on_host([values]) for values in input_samples]
            outputs = [on_host([values]) for values in output_samples]
            is_carried |= any(_is_among(values, self._outputs.get(module, [])) for values in inputs)
            self._outputs[module] = [output for output in outputs if not _is_among(output, inputs)]
        self._passes += 1
        is_carried = self._worker.on_rank_0(lambda: is_carried)
        if is_carried or self._passes == WATCHED_STEPS:
            self._modules = []
            self._hooks.close()
        if is_carried:
            claim_job(self._worker, self._name)


def _takes_a_state(module: torch.nn.Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule):
        return False
    forward = type(module).forward
    return inspect.isfunction(forward) and not _STATES.isdisjoint(inspect.signature(forward).parameters)


def _note(module: torch.nn.Module, args: Any, named: Any, result: Any) -> None:
    if not torch.compiler.is_compiling() and torch.is_grad_enabled():
        if module in _seen:
            inputs = _seen[module][0]
        else:
            inputs = _samples([args, named])
        _seen[module] = [inputs, _samples(result)]


def _samples(value: Any) -> list[torch.Tensor]:
    tensors = (leaf for leaf in leaves(value) if isinstance(leaf, torch.Tensor) and is_dense(leaf))
    return [sample(tensor) for tensor in tensors if tensor.is_floating_point() and tensor.numel()]


def _is_among(values: torch.Tensor, others: list[torch.Tensor]) -> bool:
    return bool(values.min() < values.max()) and any(torch.equal(values, other) for other in others)
