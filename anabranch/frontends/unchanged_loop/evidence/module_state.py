"""Shows whether a call has changed its module: an attribute, a buffer or a frozen parameter."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from types import ModuleType
from typing import Any

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrizations import _SpectralNorm

from anabranch.frontends.unchanged_loop.repetition.recorded_calls import PLAIN
from anabranch.frontends.unchanged_loop.tracking.structures import is_dense, version_of

MAX_ITEMS = 16  # of one container
MAX_SUMMED_TENSORS = 256
MAX_SUMMED_INTEGERS = 1 << 16  # Larger tensors of integers are quantized weights.
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) | {"_compiled_call_impl"}


class ModuleState:
    """Reading it waits for the device, because torch does not count a write through `.data`."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._marks: dict[str, Any] = {}
        tensors = {}
        for name, value in _attributes(module):
            if not isinstance(value, torch.nn.Parameter):  # Offloading replaces and rewrites those.
                self._marks[name] = _mark(value, depth=2)
            if _can_be_summed(value):
                tensors[name] = value
        self.vectors = {name for name, tensor in tensors.items() if tensor.numel() > 1}
        self._sums = _sums(tensors)

    def changes_since(self, earlier: ModuleState) -> list[str]:
        """Name what has changed. A tensor that has moved to another device has not."""
        names = [name for name, mark in self._marks.items() if earlier._marks.get(name) != mark]
        return names + [key[0] for key, total in self._sums.items() if earlier._sums.get(key, total) != total]


def _attributes(module: torch.nn.Module) -> Iterator[tuple[str, Any]]:
    """Leave out normalizations, whose statistics follow the weights, and the wrapper of a compiled module."""
    for path, inner in module.named_modules(prefix=type(module).__name__):
        if isinstance(inner, _NormBase | _SpectralNorm) or type(inner).__module__.startswith("torch._dynamo."):
            continue
        # Torch's weight norm, spectral norm and pruning compute a weight anew before each call.
        hooks = inner._forward_pre_hooks.values()
        derives_weights = any(type(hook).__module__.startswith("torch.nn.utils.") for hook in hooks)
        frozen = {name: one for name, one in inner.named_parameters(recurse=False) if not one.requires_grad}
        for name, value in (vars(inner) | dict(inner.named_buffers(recurse=False)) | frozen).items():
            if name not in _OF_EVERY_MODULE and not (derives_weights and isinstance(value, torch.Tensor)):
                yield f"{path}.{name}", value


def _mark(value: Any, depth: int) -> Any:
    """Return something that is equal for as long as the value stays the same."""
    if isinstance(value, PLAIN):
        return repr(value)  # NaN is unequal to itself.
    if isinstance(value, torch.nn.Parameter | torch.nn.Module | type | ModuleType) or is_lazy(value):
        return None
    if isinstance(value, torch.Tensor):
        return (id(value), version_of(value))
    if not depth:
        return None
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple | deque):
        return (len(value), [_mark(item, depth - 1) for item in islice(reversed(value), MAX_ITEMS)])
    fields = getattr(value, "__dict__", {}).values()
    return [_mark(field, 0) for field in islice(fields, 4 * MAX_ITEMS)]


def _can_be_summed(value: Any) -> bool:
    if is_lazy(value) or not is_dense(value) or value.is_meta or hasattr(value, "__tensor_flatten__"):
        return False
    if value.is_floating_point():
        return bool(value.element_size() > 1)
    return not value.is_complex() and not value.is_quantized and value.numel() <= MAX_SUMMED_INTEGERS


@torch.no_grad()
def _sums(tensors: dict[str, torch.Tensor]) -> dict[tuple[str, torch.device], float]:
    by_device: dict[torch.device, dict[str, torch.Tensor]] = defaultdict(dict)
    for are_parameters in (False, True):
        names = [name for name, one in tensors.items() if isinstance(one, torch.nn.Parameter) == are_parameters]
        for name in names[:: 1 + len(names) // MAX_SUMMED_TENSORS]:
            tensor = tensors[name]
            with suppress(RuntimeError):  # A type or a subclass may lack this operation.
                by_device[tensor.device][name] = tensor.sum(dtype=tensor.dtype).float()  # Autocast would copy it.
    sums = {}
    for device, totals in by_device.items():
        values = torch.stack(list(totals.values())).nan_to_num().tolist()
        sums.update({(name, device): value for name, value in zip(totals, values, strict=True)})
    return sums
