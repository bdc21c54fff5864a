"""Finds and replaces the tensors within a batch or a module's output, which may be any object."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from itertools import islice
from operator import itemgetter
from types import ModuleType
from typing import Any

import numpy as np
import torch

from anabranch.workers.common.children import all_fields, children

PLAIN = (int, float, str, bytes, type(None), Enum, np.generic, torch.dtype, torch.device)
MAX_DEPTH = 8
MAX_VISITED = 1 << 14  # An argument may refer to the script's whole trainer.

_ATOMS = frozenset({int, float, bool, str, type(None)})  # The search runs for each batch, which may have many.
_UNENTERED = (torch.Tensor, torch.nn.Module, type, ModuleType)
_CHILD = itemgetter(1)


def tensors_in(value: Any) -> list[torch.Tensor]:
    """Return each tensor once, in a fixed order. Those within modules are left out."""
    return [part for part in _parts_of(value) if isinstance(part, torch.Tensor)]


def dicts_in(value: Any) -> list[dict[Any, Any]]:
    return [part for part in _parts_of(value) if isinstance(part, dict)]


def with_tensors(value: Any, replacement: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a deep copy with other tensors and the same modules. It raises whatever `copy.deepcopy` does."""
    memo: dict[int, Any] = {}
    for part in _parts_of(value):
        if isinstance(part, torch.Tensor):
            memo[id(part)] = replacement(part)
        elif isinstance(part, torch.nn.Module):
            memo[id(part)] = part
    return copy.deepcopy(value, memo)


def is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_nested


def version_of(tensor: torch.Tensor) -> int:
    """Return the number of writes that torch has counted."""
    return 0 if tensor.is_inference() else tensor._version


def _parts_of(value: Any) -> Iterable[Any]:
    """Return the value and each object within it once, the outer levels first."""
    parts = {id(value): value}
    level = [value]
    for _ in range(MAX_DEPTH):
        found = {id(child): child for part in level for child in _contents(part) if id(child) not in parts}
        parts |= found
        level = list(found.values())
        if not level or len(parts) > MAX_VISITED:
            break
    return parts.values()


def _contents(value: Any) -> Iterable[Any]:
    if type(value) in _ATOMS or isinstance(value, _UNENTERED):
        return ()
    if isinstance(value, dict):  # An `OrderedDict` must give the order that its copy has too.
        return list(value.values())
    return list(map(_CHILD, islice(children(value, fields=_copied_fields), MAX_VISITED)))


def _copied_fields(value: Any) -> Mapping[str, Any]:
    """Return an object's attributes and slots. Like `copy.deepcopy`, this looks through a proxy."""
    return {**all_fields(value), **getattr(value, "__dict__", {})}
