"""Lists the tensors that a model keeps beside its parameters, and shows which have changed. No value is read."""

from __future__ import annotations

import dataclasses
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from itertools import islice
from types import SimpleNamespace
from typing import Any

import torch

DEPTH = 4  # of nested containers
MAX_ITEMS = 256  # of one container

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))

#: The tensors under each name. The items of a sequence share its name, because a memory may move through them.
Kept = dict[str, list[torch.Tensor]]


def kept_tensors(model: torch.nn.Module, trainer: object = None) -> Kept:
    owners = [("trainer", getattr(trainer, "__dict__", {}))]
    for path, module in model.named_modules():
        if not type(module).__module__.startswith("torchmetrics."):
            attributes = {name: value for name, value in vars(module).items() if name not in _OF_EVERY_MODULE}
            # A vector among the buffers is a statistic, as in BatchNorm or in the router of a mixture of experts.
            buffers = {name: buffer for name, buffer in module.named_buffers(recurse=False) if buffer.ndim > 1}
            owners.append((path, attributes | buffers))
    kept: Kept = {}
    for path, attributes in owners:
        for attribute, value in attributes.items():
            for name, tensor in _tensors_in(f"{path}.{attribute}".lstrip("."), value, DEPTH):
                kept.setdefault(name, []).append(tensor)
    return kept


def _tensors_in(name: str, value: Any, depth: int) -> Iterator[tuple[str, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        # A single number is a counter or a statistic, and an inference tensor cannot take part in training.
        if type(value) is torch.Tensor and value.numel() > 1 and not value.is_inference():
            yield name, value
    elif not depth:
        return
    elif isinstance(value, list | tuple | deque):
        for item in islice(reversed(value), MAX_ITEMS):
            yield from _tensors_in(name, item, depth - 1)
    elif isinstance(value, dict):
        for key, item in islice(value.items(), MAX_ITEMS):
            yield from _tensors_in(f"{name}[{key!r}]", item, depth - 1)
    elif isinstance(value, SimpleNamespace) or dataclasses.is_dataclass(type(value)):
        for field, item in getattr(value, "__dict__", {}).items():
            yield from _tensors_in(f"{name}.{field}", item, depth - 1)


def memory_of(tensor: torch.Tensor) -> object:
    """Return what a tensor has in common with its views and its detached forms."""
    try:
        return tensor.untyped_storage()
    except RuntimeError:  # Sparse tensors and those within `vmap` have no storage.
        return tensor


class Versions:
    """Remembers the identity and version of tensors, without keeping them alive."""

    def __init__(self, kept: Mapping[str, list[torch.Tensor]]) -> None:
        self._marks = {
            name: [(weakref.ref(memory_of(tensor)), tensor._version) for tensor in tensors]
            for name, tensors in kept.items()
        }

    def changed(self, kept: Mapping[str, list[torch.Tensor]]) -> set[str]:
        return {name for name, tensors in kept.items() if not self._is_unchanged(name, tensors)}

    def _is_unchanged(self, name: str, tensors: list[torch.Tensor]) -> bool:
        marks = self._marks.get(name, [])
        return len(marks) == len(tensors) and all(
            memory() is memory_of(tensor) and version == tensor._version
            for (memory, version), tensor in zip(marks, tensors, strict=True)
        )
