"""Shows whether a call has changed its module: an attribute, a buffer or a frozen parameter."""

from __future__ import annotations

import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from types import ModuleType
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from anabranch.frontends.unchanged_loop.structures import PLAIN, is_dense, tensors_in, version_of
from anabranch.workers.model.kept_tensors import module_attributes

MAX_ITEMS = 16  # of one container
MAX_COMPARED_ELEMENTS = 1024  # A larger tensor has changed as soon as it was written or replaced.
MAX_SUMMED_TENSORS = 256
MAX_SUMMED_INTEGERS = 1 << 16  # Larger tensors of integers are quantized weights.
_WITHOUT_FIELDS = (*PLAIN, torch.Tensor, torch.nn.Module, type, ModuleType, dict, list, tuple, deque)


@dataclass(frozen=True, eq=False)
class ModuleAttribute:
    """An attribute of a module, or a field of an object in one. Those of one `kind` are used by the same code."""

    name: str
    module: weakref.ref[torch.nn.Module]
    path: tuple[str, ...]

    @property
    def kind(self) -> tuple[type, tuple[str, ...]]:
        return type(self.module()), self.path

    @property
    def owner(self) -> Any:
        return _stored(self.module(), self.path[0]) if len(self.path) > 1 else self.module()

    @property
    def value(self) -> Any:
        return _stored(self.owner, self.path[-1])

    @property
    def tensors(self) -> list[torch.Tensor]:
        return tensors_in(self.value)

    @property
    def is_vector(self) -> bool:
        return isinstance(self.value, torch.Tensor) and self.value.numel() > 1


def _stored(owner: Any, name: str) -> Any:
    """This bypasses an `AttributeWatch`."""
    fields = getattr(owner, "__dict__", {})
    holders = (fields, fields.get("_buffers", {}), fields.get("_parameters", {}))
    return next((holder[name] for holder in holders if name in holder), None)


class ModuleState:
    """A module's attributes and buffers before a call, to detect changes. Reading it waits for the device."""

    def __init__(self, module: torch.nn.Module) -> None:
        self.attributes: dict[str, ModuleAttribute] = {}
        self._marks: dict[str, Any] = {}
        tensors = {}
        for attribute, value in _attributes(module):
            self.attributes[attribute.name] = attribute
            if not isinstance(value, torch.nn.Parameter):  # Offloading replaces and rewrites those.
                depth = 2 if len(attribute.path) == 1 else 0
                self._marks[attribute.name] = _mark(value, depth, _tensor_mark)
            if _can_be_summed(value) and len(attribute.path) == 1:  # torch does not count a write through `.data`.
                tensors[attribute.name] = value
        self._sums = _sums(tensors)

    def changes_since(self, earlier: ModuleState) -> list[str]:
        """Name what has changed. A tensor that has moved to another device has not."""
        names = [name for name, mark in self._marks.items() if earlier._marks.get(name) != mark]
        return names + [key[0] for key, total in self._sums.items() if earlier._sums.get(key, total) != total]


def _attributes(module: torch.nn.Module) -> Iterator[tuple[ModuleAttribute, Any]]:
    expanded: set[int] = set()  # Most layers of a model may share one configuration.
    for path, inner, name, value in module_attributes(module, type(module).__name__):
        if isinstance(value, _WITHOUT_FIELDS) or not hasattr(value, "__dict__"):
            yield ModuleAttribute(f"{path}.{name}", weakref.ref(inner), (name,)), value
        elif id(value) not in expanded:
            expanded.add(id(value))
            for field, held in list(vars(value).items())[: 4 * MAX_ITEMS]:
                yield ModuleAttribute(f"{path}.{name}.{field}", weakref.ref(inner), (name, field)), held


def plain_part(value: Any) -> Any:
    """Return something that is equal for as long as nothing but the value's tensors changes."""
    return None if value is None else _mark(value, 2, lambda _: "a tensor")


def _mark(value: Any, depth: int, of_tensor: Callable[[torch.Tensor], Any]) -> Any:
    """Return something that is equal for as long as the value stays the same."""
    if isinstance(value, PLAIN):
        return repr(value)  # NaN is unequal to itself.
    if isinstance(value, torch.nn.Parameter | torch.nn.Module | type | ModuleType) or is_lazy(value):
        return None
    if isinstance(value, torch.Tensor):
        return of_tensor(value)
    if not depth:
        return None
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list | tuple | deque):
        return (len(value), [_mark(item, depth - 1, of_tensor) for item in islice(reversed(value), MAX_ITEMS)])
    fields = getattr(value, "__dict__", {}).values()
    return [_mark(field, 0, of_tensor) for field in islice(fields, 4 * MAX_ITEMS)]


def _tensor_mark(tensor: torch.Tensor) -> Any:
    if _can_be_summed(tensor) and tensor.numel() <= MAX_COMPARED_ELEMENTS and not tensor.requires_grad:
        with suppress(RuntimeError, TypeError):  # A subclass may have no values of its own.
            return (tensor.shape, tensor.cpu().double().numpy().tobytes())
    return (id(tensor), version_of(tensor))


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
