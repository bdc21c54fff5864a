"""Describes how a loop's numbers, flags, words and small tensors have changed, and repeats that on another worker.

Only changes are described, so a value that differs between machines from the start stays as it is. Readings of a
clock and texts such as paths are never described.
"""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Container, Iterator
from dataclasses import dataclass
from typing import Any, TypeGuard

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from anabranch.frontends.share_loop.samples import is_dense, overwrite
from anabranch.frontends.share_loop.state.variables import Found, LoopVariables, Path, value_at
from anabranch.identity.disclosure.values import UNSENT, WORD, decoded, encoded
from anabranch.inspection.machine import is_location
from anabranch.inspection.names import is_clock_reading

Change = list[Any]  # a path, "set", "append" or "replace", the encoded value, and what the list was before

MAX_ELEMENTS = 256  # of a tensor that is described
_DATA = (torch.Tensor, np.ndarray, dict, list, tuple, str, float, int)


@dataclass(frozen=True)
class _Other:
    """A placeholder for the value of a script's variable that cannot be sent to other workers."""

    identity: int = 0  # 0 for data
    acts: bool = False  # It may take part in training, as a loss or a transform does.
    caches: tuple[int, ...] = ()  # the sizes of a module's own tensors, or the ids of a dataset's arrays


@dataclass(frozen=True)
class _ListSummary:
    """A list's length, and its encoded content and last item, by which appended items show."""

    length: int
    whole: Any
    last: Any


def _is_small_array(value: Any) -> TypeGuard[torch.Tensor]:
    is_plain = type(value) is torch.Tensor and is_dense(value) and not value.requires_grad
    return is_plain and value.is_floating_point() and value.ndim > 0 and value.numel() <= MAX_ELEMENTS


def _summary(value: Any) -> Any:
    """Return what is kept of a value in order to notice its next change."""
    kind = type(value)
    if kind in (list, deque):
        whole = encoded(value if kind is list else list(value))
        return _ListSummary(len(value), whole, encoded(value[-1]) if value else UNSENT)
    plain = encoded(value)
    if plain is not UNSENT:
        return plain
    if issubclass(kind, _DATA):
        return _Other()
    if issubclass(kind, torch.nn.Module):
        tensors = (
            attribute
            for attribute in (*vars(value).values(), *value._buffers.values())
            if type(attribute) is torch.Tensor
        )
        return _Other(id(value), True, tuple(tensor.numel() for tensor in tensors))
    if hasattr(kind, "__getitem__") and kind.__dictoffset__:
        held = (
            attribute
            for attribute in vars(value).values()
            if encoded(attribute) is UNSENT and not callable(attribute)
        )
        return _Other(id(value), issubclass(kind, Dataset), tuple(map(id, held)))
    return _Other(id(value), callable(value) or issubclass(kind, DataLoader | Dataset | Sampler))


class ValueTracker:
    """Tracks a loop's plain variables. `take` returns the changes since `note`, and `apply` repeats a peer's."""

    def __init__(self, variables: LoopVariables, found: Found) -> None:
        self._variables = variables
        self._flipped = set[Path]()
        variables.initial = set(found)
        # Tensors that appear later are batches and results, and no state.
        self._arrays = {
            path: value.shape for path, value in found.items() if _is_small_array(value) and path[0] != "data"
        }
        self.note(found)

    def note(self, found: Found) -> None:
        """Take the variables' present values as the base of the next description."""
        self._before = {path: _summary(value) for path, value in found.items()}
        weights = {
            parameter.data_ptr()
            for parameter in found["model",].parameters()
            if type(parameter) is torch.nn.Parameter
        }
        for path, shape in self._arrays.items():
            array = found.get(path)
            if _is_small_array(array) and array.shape == shape and array.data_ptr() not in weights:
                self._before[path] = ["tensor", ["list", *array.flatten().tolist()], True]

    def has_counted(self, found: Found, first: int, last: int) -> bool:
        """Whether a variable has gone from one of these numbers to the other."""
        paths = (path for path, value in found.items() if type(value) is int and value == last)
        return first < last and any(self._before.get(path) == first for path in paths)

    def take(self, found: Found, copies: Container[Path]) -> tuple[list[Change], Path | None]:
        """Return the changes since the last call, and an object that another worker would have to build itself."""
        before = self._before
        changes = list[Change]()
        built = None
        self.note(found)
        closed = set[Path]()  # Nothing below these is described.
        for path, now in self._before.items():
            old = before.get(path, _Other())
            parent = path[:-1]
            if path in copies and any(_is_new_object(before, self._before, location) for location in (path, parent)):
                built = built or path  # Another worker's tensors need this object to hold them.
            if parent in closed or path in copies:
                closed.add(path)
            elif now is old or now == old or self._is_time(path, now):
                continue
            elif isinstance(now, _Other):
                if not built and self._is_built(path, old, now, found[path]):
                    built = path
                if now.identity and path not in before and not isinstance(found[path], LRScheduler):
                    closed.add(path)
            elif _has_new_cache(before, self._before, path):
                closed.add(path)
            elif not isinstance(found[path], dict) or before.get(path) is None:
                changes += _changes(path, before.get(path), now)
                if not built and self._is_first_flip(path, old, now):
                    built = path
                if not isinstance(now, _ListSummary) or now.whole is not UNSENT:
                    closed.add(path)
        return changes, built

    def _is_built(self, path: Path, old: Any, now: _Other, value: Any) -> bool:
        if not now.identity or now.identity == getattr(old, "identity", 0):
            return False
        return isinstance(value, LRScheduler) or (path in self._variables.initial and (now.acts or old is None))

    def _is_first_flip(self, path: Path, old: Any, now: Any) -> bool:
        """A flag from before the loop may guard what each machine does once, such as creating a folder."""
        is_flag = type(old) is type(now) is bool and path in self._variables.initial and path[-1] != "training"
        is_first = is_flag and path[0] in ("local", "generator", "global") and path not in self._flipped
        if is_first:
            self._flipped.add(path)
        return is_first

    def _is_time(self, path: Path, value: Any) -> bool:
        name = path[-2] if path[-1] == "value" else path[-1]  # A closure's variable is in a cell.
        return type(value) is float and is_clock_reading(name, value, also=self._variables.file)

    def apply(self, found: Found, changes: list[Change]) -> Iterator[Path]:
        """Yield the paths that this script has."""
        device = device_of(found["model",])
        for listed, action, value, old in changes:
            path = tuple(listed)
            new = decoded(value, device)
            own = value_at(found, path)
            if type(new) is torch.Tensor and new.ndim:
                if not _is_small_array(own) or own.numel() != new.numel():
                    continue
                new = new.view(own.shape).to(own)
            elif encoded(new) is UNSENT or _sets_a_path(found, path, own, new):
                continue  # Another worker must never choose a path or a command here.
            if action == "append" and isinstance(own, list | deque) and len(own) == old:
                own.append(new)
            elif action == "replace" and type(own) in (list, deque) and _summary(own).whole == old:
                own.clear()
                own.extend(new)
            elif action != "set" or (new is not None and getattr(_summary(own), "identity", 0)):
                continue
            elif isinstance(own, list | tuple | dict) and isinstance(new, str):
                continue  # A word in place of a list of arguments would be run as a program.
            elif path[0] in ("optimizer", "model") and type(own) is type(new) is torch.Tensor:
                overwrite([(own, new)])  # A compiled graph may hold it.
            elif not self._variables.assign(found, path, new):
                continue
            yield path


def device_of(model: torch.nn.Module) -> torch.device:
    return next(
        (parameter.device for parameter in model.parameters() if parameter.requires_grad), torch.device("cpu")
    )


def describe_all(found: Found, roots: Container[str]) -> list[Change]:
    """Describe all values below these roots, whether or not they have changed."""
    plain = ((path, encoded(value)) for path, value in found.items() if path[0] in roots and type(value) is not dict)
    return [[path, "set", value, None] for path, value in plain if value is not UNSENT]


def _has_a_path(value: Any, depth: int = 4) -> bool:
    """Whether this may be or contain a path or a command. A key such as "val/loss" is neither."""
    if isinstance(value, str | bytes | os.PathLike):
        return not (isinstance(value, str) and WORD.fullmatch(value))
    if isinstance(value, dict):
        value = [None, *value.values(), *(key for key in value if isinstance(key, str) and is_location(key))]
    if not isinstance(value, list | tuple | deque) or not value:
        return False
    is_command = all(isinstance(word, str) and WORD.fullmatch(word) for word in value) and shutil.which(value[0])
    return bool(not depth or is_command or any(_has_a_path(item, depth - 1) for item in value))


def _sets_a_path(found: Found, path: Path, own: Any, new: Any) -> bool:
    parent = found.get(path[:-1])
    is_argument = isinstance(parent, list) and isinstance(new, str) and _has_a_path(parent)
    return is_argument or _has_a_path(own) or _has_a_path(new if path in found else {path[-1]: new})


def _is_new_object(before: Found, now: Found, path: Path) -> bool:
    return bool(getattr(now.get(path), "identity", 0)) and not getattr(before.get(path), "identity", 0)


def _has_new_cache(before: Found, now: Found, path: Path) -> bool:
    """The numbers of a module or dataset may describe what it has just cached, which the other worker lacks."""
    old, new = (getattr(summaries.get(path[:-1]), "caches", ()) for summaries in (before, now))
    return old != new and path[-1] != "training"


def _changes(path: Path, old: Any, now: Any) -> list[Change]:
    """A list that has grown by several items is a log of this worker's own batches, and is left out."""
    if not isinstance(now, _ListSummary):
        change = [path, "set", now, None]
    elif not isinstance(old, _ListSummary):
        change = [path, "set", now.whole, None]
    elif now.length == old.length + 1:
        change = [path, "append", now.last, old.length]
    else:
        change = [path, "replace", now.whole if now.length <= old.length else UNSENT, old.whole]
    if any(part is UNSENT for part in change):
        return []
    return [change]
