"""Records a script's state, names whatever has changed since, and restores it.

Containers and attributes are compared by the identity of their entries, and tensors by their version counters. A
write through `.data` or numpy leaves that counter alone, and a tensor that was created in inference mode has none. So
all tensors but the parameters and the largest ones are also copied, and compared whole.
"""

from __future__ import annotations

import io
import operator
import time
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from types import CellType, ModuleType
from typing import Any, Protocol

import numpy as np
import torch

from anabranch.inspection.captured_values import SCALARS, slots
from anabranch.trials.reachable import MutableObject, Reachable, Slots
from anabranch.trials.state_restore import restore_class, restore_items, restore_table

COPIED_BYTES = 2**26  # of the tensors that have a version counter, from the smallest
MAX_BYTES = 2**28  # of the arrays and tensors that have none

_MISSING = object()
_FLAGS = frozenset({"_state_is_copy"})  # Reading a member of a `MetricCollection` sets it.


class _RestorableValue(Protocol):
    """The earlier content of one mutable object, which can be compared with the present one and put back."""

    found: MutableObject

    def change(self) -> str:
        """Name what has changed, or return ""."""

    def restore(self) -> bool:
        """Return whether that was possible."""


class SavedState:
    """A copy of a script's objects before its code runs. `change` names a difference, and `restore` undoes all.

    Attributes:
        obstacle: Why changes cannot be found, or "".
    """

    def __init__(self, roots: Mapping[str, Any], without: Iterable[object] = ()) -> None:
        """The objects in `without` are not entered."""
        reachable = Reachable(roots, without)
        self._records: list[_RestorableValue] = []
        self._clocks = _read_clocks()
        self.obstacle = ""
        if not reachable.is_complete:
            self.obstacle = "the script holds too many objects to compare"
        elif sum(_unversioned_bytes(found.value) for found in reachable.found) > MAX_BYTES:
            self.obstacle = "the script holds arrays that are too large to compare"
        else:
            self._record(reachable.found)

    def _record(self, everything: list[MutableObject]) -> None:
        """Save each object's content. Tensors are copied, the smallest first, as far as `COPIED_BYTES` allows."""
        tensors = []
        for found in everything:
            value = found.value
            if isinstance(value, torch.Tensor):
                tensors.append(found)
            elif isinstance(value, np.ndarray):
                if value.flags.writeable:
                    self._records.append(_SavedArray(found))
            elif isinstance(value, list | deque | set | bytearray | array):
                self._records.append(_SavedCollection(found, self._is_same))
            elif isinstance(value, io.IOBase):
                self._records.append(_File(found))
            else:
                self._records.append(_Table(found, self._is_same))
        room = COPIED_BYTES
        for found in sorted(tensors, key=lambda found: _plain_bytes(found.value)):
            size = _plain_bytes(found.value)
            is_copied = 0 < size <= room or _unversioned_bytes(found.value) > 0
            room -= size
            self._records.append(_SavedTensor(found, is_copied=is_copied))

    def change(self) -> str:
        """Name something that has changed, or return ""."""
        changes = (record.change() for record in self._records)
        return next(filter(None, changes), "")

    def restore(self) -> str:
        """Undo every change. Returns the name of one that remains, or ""."""
        remaining = ""
        for record in self._records:
            change = record.change()
            if change and (record.found.is_internal or not record.restore()):
                remaining = change
        return remaining

    def _is_same(self, now: Any, before: Any) -> bool:
        if now is before:
            return True
        if type(now) is not type(before) or not issubclass(type(now), SCALARS):
            return False
        return bool(now == before) or self._is_new_time(now)

    def _is_new_time(self, value: Any) -> bool:
        """A script that times its steps overwrites one reading of a clock with the next, which loses nothing."""
        windows = zip(self._clocks, _read_clocks(), strict=True)
        return type(value) is float and any(start <= value <= end for start, end in windows)


def _read_clocks() -> tuple[float, float, float]:
    return time.time(), time.monotonic(), time.perf_counter()


class _Table:
    """The saved entries of a dictionary, or the attributes of a class, a cell or an object with slots."""

    def __init__(self, found: MutableObject, is_same: Callable[[Any, Any], bool]) -> None:
        self.found = found
        self._is_same = is_same
        self._before = self._entries()

    def _entries(self) -> dict[Any, Any]:
        value = self.found.value
        if isinstance(value, type):
            return dict(vars(value))
        if isinstance(value, CellType):
            return {"cell_contents": value.cell_contents}
        if isinstance(value, Slots):
            return dict(slots(value.owner, type(value.owner)))
        return dict(dict.items(value))

    def change(self) -> str:
        before = self._before
        now = self._entries()
        has_same_keys = len(now) == len(before) and all(map(operator.is_, now, before, strict=True))
        if has_same_keys and all(map(operator.is_, now.values(), before.values(), strict=True)):
            return ""
        for key in now.keys() | before.keys():
            value = now.get(key, _MISSING)
            if not self._is_same(value, before.get(key, _MISSING)) and not self._is_cache(key, value):
                if self.found.has_attributes:
                    return f"{self.found.name}.{key}"
                return self.found.name
        return ""

    def _is_cache(self, key: Any, value: Any) -> bool:
        if not self.found.has_attributes:
            return False
        prefix = self.found.cache_prefix
        is_import = issubclass(type(value), ModuleType)
        return is_import or key in _FLAGS or (prefix is not None and str(key).startswith(prefix))

    def restore(self) -> bool:
        value = self.found.value
        if isinstance(value, type):
            restore_class(value, self._before)
        elif isinstance(value, CellType):
            value.cell_contents = self._before["cell_contents"]
        elif isinstance(value, Slots):
            for name, part in self._before.items():
                object.__setattr__(value.owner, name, part)
        else:
            restore_table(value, self._before)
        return not self.change()


class _SavedCollection:
    def __init__(self, found: MutableObject, is_same: Callable[[Any, Any], bool]) -> None:
        self.found = found
        self._is_same = is_same
        self._before = list(found.value)

    def change(self) -> str:
        items = self.found.value
        if len(items) != len(self._before):
            return self.found.name
        if isinstance(items, set):
            is_same = items.issuperset(self._before)
        else:
            is_identical = all(map(operator.is_, items, self._before, strict=False))
            is_same = is_identical or all(map(self._is_same, items, self._before, strict=False))
        return "" if is_same else self.found.name

    def restore(self) -> bool:
        items = self.found.value
        if isinstance(items, array):
            items[:] = array(items.typecode, self._before)
        else:
            restore_items(items, self._before)
        return True


class _SavedArray:
    def __init__(self, found: MutableObject) -> None:
        self.found = found
        self._before = np.array(found.value, copy=True)

    def change(self) -> str:
        now = np.asarray(self.found.value)
        is_same = now.shape == self._before.shape and now.tobytes() == self._before.tobytes()
        return "" if is_same else self.found.name

    def restore(self) -> bool:
        if self.found.value.shape != self._before.shape:
            return False
        np.copyto(self.found.value, self._before)
        return True


class _File:
    """The saved state of an open file, to which a script may write its predictions."""

    def __init__(self, found: MutableObject) -> None:
        self.found = found
        self._before = self._position()

    def _position(self) -> int | None:
        file = self.found.value
        try:
            if not file.writable():
                return None
            return int(file.tell())
        except OSError, ValueError:  # It is a pipe, or closed.
            return None

    def change(self) -> str:
        if self._position() == self._before:
            return ""
        return self.found.name

    def restore(self) -> bool:
        return False


class _SavedTensor:
    """A tensor's count of writes, and its values if it `is_copied`. Only then can it be restored."""

    def __init__(self, found: MutableObject, *, is_copied: bool) -> None:
        self.found = found
        self._version = _version(found.value)
        if is_copied:
            self._before = found.value.detach().to("cpu", copy=True)
        else:
            self._before = None

    def change(self) -> str:
        tensor = self.found.value
        is_same = _version(tensor) == self._version
        if is_same and self._before is not None:
            is_same = tensor.shape == self._before.shape and torch.equal(_bytes(tensor), _bytes(self._before))
        return "" if is_same else self.found.name

    def restore(self) -> bool:
        tensor = self.found.value
        if self._before is None or tensor.shape != self._before.shape:
            return False
        with torch.inference_mode(tensor.is_inference()), torch.no_grad():
            tensor.copy_(self._before)
        self._version = _version(tensor)
        return True


def _version(tensor: torch.Tensor) -> int | None:
    if torch.nn.parameter.is_lazy(tensor) or tensor.is_inference():
        return None
    return tensor._version


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Unlike the values, the bytes of NaN equal themselves."""
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().flatten()
    return flat.clone(memory_format=torch.contiguous_format).view(torch.uint8)


def _plain_bytes(tensor: torch.Tensor) -> int:
    """Return 0 for a tensor that is never copied: a parameter, or one that has no plain values."""
    if type(tensor) is not torch.Tensor or tensor.layout != torch.strided:
        return 0
    if tensor.is_meta or tensor.is_nested or tensor.is_quantized:
        return 0
    return tensor.numel() * tensor.element_size()


def _unversioned_bytes(value: Any) -> int:
    if isinstance(value, np.ndarray) and value.flags.writeable:
        return value.nbytes
    if isinstance(value, torch.Tensor) and _version(value) is None:
        return _plain_bytes(value)
    return 0
