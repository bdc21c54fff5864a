"""Records what a dataset holds, so that the effects of reading it can be named and undone."""

from __future__ import annotations

import io
import pickle
from collections import defaultdict, deque
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from multiprocessing.sharedctypes import Synchronized
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset

from anabranch.inspection.captured_values import SCALARS, is_own_class
from anabranch.trials.state_restore import restorer_of
from anabranch.workers.common.children import attributes
from anabranch.workers.common.held_values import MAX_ITEMS, HeldValue, held_values
from anabranch.workers.sampling.generators import is_generator, set_state, state_of

Marks = dict[str, list[Any]]  # Each name's entry is equal for as long as its values stay the same.


class DatasetState:
    """A shallow copy of a dataset's attributes, containers, generators and positions in files."""

    def __init__(self, dataset: Any) -> None:
        self.values = _values_in(dataset)
        holders = {id(held.holder) for held in self.values}
        self._restorers = [_restorer(held.value, is_searched=id(held.value) in holders) for held in self.values]

    def restore(self, names: Container[str] | None = None) -> None:
        """Restore the values with these names, or else all."""
        for held, restore in zip(self.values, self._restorers, strict=True):
            if names is None or held.name in names:
                put(held, held.value)
                if restore is not None:
                    restore()


def put(place: HeldValue, value: Any) -> None:
    """Store a value where another was found, unless that place is immutable."""
    holder = place.holder
    if isinstance(holder, dict):
        if place.key not in holder or dict.get(holder, place.key) is not value:
            holder[place.key] = value
    elif isinstance(holder, list | deque):
        if holder[place.key] is not value:
            holder[place.key] = value
    elif place.key in attributes(holder):
        attributes(holder)[place.key] = value
    elif holder is not None and not isinstance(holder, tuple):
        object.__setattr__(holder, place.key, value)


def marks_of(dataset: Any) -> Marks:
    """Summarize each value that a dataset holds, so that `changed_names` can tell which ones a read has changed."""
    marks = defaultdict(list)
    for held in _values_in(dataset):
        marks[held.name].append(_mark(held.value))
    return marks


def changed_names(before: Marks, after: Marks) -> set[str]:
    return {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}


def _values_in(dataset: Any) -> list[HeldValue]:
    """Search the objects of the project and of the dataset's own library. Others may hold connections or threads."""
    packages = {"types"}

    def enters(value: Any) -> bool:
        kind = type(value)
        if issubclass(kind, dict | list | tuple | deque):
            return len(value) <= MAX_ITEMS  # A larger one holds examples.
        package = str(kind.__module__).partition(".")[0]
        if value is dataset or issubclass(kind, Dataset):
            packages.update({package} - {"torch"})
            return True
        return not issubclass(kind, torch.nn.Module | type) and (package in packages or is_own_class(kind))

    return held_values("dataset", dataset, enters)


def _restorer(value: Any, *, is_searched: bool) -> Callable[[], object] | None:
    if is_generator(value):
        return partial(set_state, value, state_of(value))
    if isinstance(value, Synchronized):
        return partial(setattr, value, "value", value.value)
    if isinstance(value, io.IOBase):
        position = position_in(value)
        return None if position is None else partial(value.seek, position)
    if _may_hold_cursors(value) and isinstance(value, torch.Tensor):
        return partial(_restore_tensor, value, value.clone())
    if isinstance(value, dict | list | deque | set | np.ndarray):
        return restorer_of(value)
    return restorer_of(attributes(value)) if is_searched else None  # A read may add attributes.


def _restore_tensor(tensor: torch.Tensor, before: torch.Tensor) -> None:
    if not torch.equal(tensor, before):  # Unchanged data may lie in read-only memory.
        tensor.copy_(before)


def _mark(value: Any) -> Any:
    """Return something that changes with a value's state, such as a file's position or a container's length."""
    if is_generator(value):
        state = state_of(value)
        return pickle.dumps(state.numpy() if isinstance(state, torch.Tensor) else state)
    if isinstance(value, Synchronized):
        return value.value
    if isinstance(value, io.IOBase):
        return position_in(value)
    if _may_hold_cursors(value):
        return value.tolist()
    if isinstance(value, dict | list | deque | set):
        return len(value)
    if isinstance(value, SCALARS):
        return value
    return id(value)


def _may_hold_cursors(value: Any) -> bool:
    """Whether it is a small array or tensor of integers in main memory."""
    if type(value) is torch.Tensor:
        is_plain = value.is_cpu and value.layout == torch.strided and value.dtype in (torch.int32, torch.int64)
        return is_plain and value.numel() <= MAX_ITEMS
    return type(value) is np.ndarray and value.dtype.kind in "iu" and value.size <= MAX_ITEMS


def position_in(file: io.IOBase) -> int | None:
    """Return a file's position, or None if the file cannot be read or has no position."""
    with suppress(OSError, ValueError):  # It is a pipe, or closed.
        if file.readable():
            return file.tell()
    return None
