"""Lets the script's own code run before its training, and then restores the state that this code has changed."""

from __future__ import annotations

import operator
import random
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import CellType
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from anabranch.inspection.captured_values import GENERATORS, CapturedValues, project_frames
from anabranch.workers.sampling.generators import seeded

COPIED_BYTES = 1 << 20  # of a numpy array, whose writes cannot be watched


def can_be_undone(captured: CapturedValues) -> bool:
    return captured.is_complete and not captured.has_iterator and not has_other_threads()


def has_other_threads() -> bool:
    """Restoring would also erase what another thread of the script does meanwhile."""
    others = (frame for thread, frame in sys._current_frames().items() if thread != threading.get_ident())
    return any(any(project_frames(frame)) for frame in others)


@contextmanager
def undone(captured: CapturedValues) -> Iterator[None]:
    """Restore the script's variables, attributes and containers after the block."""
    distinct = {id(value): value for value in captured.mutable}
    restorers = [restorer_of(value) for value in distinct.values()]
    try:
        yield
    finally:
        for restore in filter(None, restorers):
            restore()


def restorer_of(value: Any) -> Callable[[], object] | None:
    """Return a function that gives an object its present content back, or None if there is no such function."""
    if isinstance(value, dict):
        return partial(restore_table, value, dict(dict.items(value)))
    if isinstance(value, list | deque | set):
        return partial(restore_items, value, list(value))
    if isinstance(value, CellType):
        return partial(setattr, value, "cell_contents", value.cell_contents)
    if isinstance(value, type):
        return partial(restore_class, value, dict(vars(value)))
    if (
        isinstance(value, np.ndarray)
        and value.flags.writeable
        and value.flags.owndata
        and value.nbytes <= COPIED_BYTES
    ):
        return partial(np.copyto, value, value.copy())
    if type(value) in (torch.Tensor, torch.nn.Parameter) and value.is_leaf and value.layout == torch.strided:
        return partial(_restore_tensor, value, value.data, value.requires_grad)
    return None


def restore_table(table: dict[Any, Any], before: dict[Any, Any]) -> None:
    """Give a dictionary its earlier entries, in place."""
    for key in dict.keys(table) - before.keys():
        del table[key]
    for key, value in before.items():
        if dict.get(table, key, before) is not value:
            table[key] = value


def restore_items(items: Any, before: list[Any]) -> None:
    """Give a list, deque or set its earlier items, in place."""
    if len(items) != len(before) or not all(map(operator.is_, items, before, strict=True)):
        items.clear()
        if isinstance(items, set):
            items.update(before)
        else:
            items.extend(before)


def restore_class(kind: type, before: dict[str, Any]) -> None:
    """Give a class its earlier attributes."""
    for name in vars(kind).keys() - before.keys():
        delattr(kind, name)
    for name, value in before.items():
        if vars(kind).get(name) is not value:
            setattr(kind, name, value)


def _restore_tensor(tensor: torch.Tensor, data: torch.Tensor, requires_grad: bool) -> None:
    if tensor.data_ptr() != data.data_ptr():
        tensor.data = data
    if tensor.requires_grad != requires_grad:
        tensor.requires_grad = requires_grad


@contextmanager
def same_draws(captured: CapturedValues, seed: int = 0) -> Iterator[None]:
    """Seed the global generators and the script's own during the block, and restore them afterwards."""
    own = [
        value
        for value in captured.mutable
        if isinstance(value, GENERATORS) and not isinstance(value, random.SystemRandom)
    ]
    with seeded(seed), ExitStack() as stack:
        for generator in [*own, *torch.cuda.default_generators, *torch.xpu.default_generators]:
            if isinstance(generator, np.random.Generator):
                bits = generator.bit_generator
                stack.callback(setattr, bits, "state", bits.state)
                bits.state = type(bits)(seed).state
            elif isinstance(generator, random.Random):
                stack.callback(generator.setstate, generator.getstate())
                generator.seed(seed)
            elif isinstance(generator, torch.Generator):
                stack.callback(generator.set_state, generator.get_state())
                generator.manual_seed(seed)
            else:
                stack.callback(generator.set_state, generator.get_state())
                generator.seed(seed)
        yield


class _Writes(TorchDispatchMode):
    """Copies a tensor to main memory before an operation first overwrites it, as a momentum encoder's update does."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.saved: dict[Any, tuple[torch.Tensor, torch.Tensor]] = {}
        self._fresh: set[int] = set()  # storages that were created under this mode

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        parameters = func._schema.arguments
        given = dict(zip((parameter.name for parameter in parameters), args, strict=False)) | (kwargs or {})
        for parameter in parameters:
            is_written = parameter.alias_info is not None and parameter.alias_info.is_write
            # BatchNorm's schema does not declare that it writes its statistics.
            if is_written or parameter.name.startswith("running_"):
                for tensor in _tensors(given.get(parameter.name)):
                    self._save(tensor)
        result = func(*args, **(kwargs or {}))
        self._fresh |= set(map(_storage, _tensors(result))) - set(map(_storage, _tensors(given)))
        return result

    def _save(self, tensor: torch.Tensor) -> None:
        storage = _storage(tensor)
        view = (storage, tensor.storage_offset(), tensor.shape, tensor.stride())
        if storage not in self._fresh and view not in self.saved:
            self.saved[view] = (tensor.data, tensor.detach().to("cpu", copy=True))


def _tensors(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _storage(tensor: torch.Tensor) -> int:
    return int(tensor.untyped_storage()._cdata)


@contextmanager
def writes_undone() -> Iterator[None]:
    """Restore every tensor that the block changes in place."""
    writes = _Writes()
    try:
        with writes:
            yield
    finally:
        for tensor, before in reversed(writes.saved.values()):
            tensor.copy_(before)
