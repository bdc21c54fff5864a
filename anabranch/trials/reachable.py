"""Lists every mutable object that some of a script's objects and functions can reach.

`CapturedValues` describes a sample of these objects, which suffices to tell two scripts apart. A check
for side effects needs all of them.
"""

from __future__ import annotations

import io
import sys
from array import array
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import CellType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from anabranch.inspection.captured_values import SCALARS, CapturedValues, ValueLocation, is_own_class, slots
from anabranch.trials.probe import RECORDERS
from anabranch.workers.common.children import attributes
from anabranch.workers.common.library_types import library_types

#: What their objects change in attributes and private containers is only a cache, except in `_SHARED_WITH_SCRIPTS`.
_CACHING_LIBRARIES = (
    "torch.",
    "transformers.",
    "accelerate.",
    "peft.",
    "trl.",
    "bitsandbytes.",
    "timm.",
    "torchvision.",
)
_SHARED_WITH_SCRIPTS = ("transformers.trainer.Trainer", "transformers.trainer_callback.TrainerState")
_TOKENIZER = "transformers.tokenization_utils_base.PreTrainedTokenizerBase"  # It lists up to 300,000 merges.


@dataclass(frozen=True)
class IfNamed:
    """A starting point of the search for mutable objects, which counts only if the project's code uses this name."""

    name: str
    value: Any


@dataclass(frozen=True)
class MutableObject:
    """A container, tensor, array or file that the script can change.

    Attributes:
        name: How a message names the object.
        is_internal: It lies deep within a library, whose state may extend to files or threads.
        has_attributes: It is the dictionary of an object's attributes, or of a module's variables.
        cache_prefix: Its entries with this prefix are only caches.
    """

    name: str
    value: Any
    is_internal: bool = False
    has_attributes: bool = False
    cache_prefix: str | None = None


@dataclass(frozen=True)
class Slots:
    """Stands for the `__slots__` of an object."""

    owner: Any


class Reachable(CapturedValues):
    """Lists the mutable objects that a script can reach, for a check of side effects.

    Datasets, loaders, optimizers, tokenizers and trackers are not entered.
    """

    def __init__(self, roots: Mapping[str, Any], without: Iterable[object] = ()) -> None:
        self.found: list[MutableObject] = []
        self._unentered = (Dataset, DataLoader, torch.optim.Optimizer, *library_types(_TOKENIZER))
        self._shared_with_scripts = library_types(*_SHARED_WITH_SCRIPTS)
        super().__init__(roots, without)
        for value in {id(value): value for value in self.mutable}.values():
            if isinstance(value, CellType):
                self.found.append(MutableObject("a variable of an enclosing function", value))
            elif isinstance(value, type):
                self.found.append(MutableObject(value.__name__, value, has_attributes=True, cache_prefix="__"))
            elif isinstance(value, dict):
                self.found.append(
                    MutableObject(str(value.get("__name__")), value, has_attributes=True, cache_prefix="__")
                )

    def _visit(self, location: ValueLocation, value: Any) -> None:
        kind = type(value)
        if issubclass(kind, SCALARS) or id(value) in self._seen or id(value) in self._without:
            return
        self._seen[id(value)] = value
        if issubclass(kind, io.IOBase) and value not in (sys.stdout, sys.stderr):
            self.found.append(MutableObject(location.key, value))
        elif issubclass(kind, self._skipped):
            return
        elif kind is IfNamed:
            self._unnamed.append((ValueLocation(value.name, value.name), value.value))
        elif issubclass(kind, (torch.Tensor, np.ndarray, bytearray, array)):
            self.found.append(MutableObject(location.key, value, is_internal=location.depth > 1))
        elif not issubclass(kind, self._unentered + self._tables):
            self._visit_compound(location, value, kind)

    def _visit_container(self, location: ValueLocation, value: Any) -> None:
        if not isinstance(value, tuple | frozenset):
            self.found.append(MutableObject(location.key, value, is_internal=location.depth > 1))
        self._visit_parts(location, value)
        if attributes(value):  # Some subclasses have attributes beside their items.
            self._visit_object(location, value, type(value))

    def _visit_parts(self, location: ValueLocation, container: Any) -> None:
        for part in list(dict.values(container) if isinstance(container, dict) else container):
            if not issubclass(type(part), SCALARS):
                self._waiting.append((location, part))

    def _visit_object(self, location: ValueLocation, value: Any, kind: type) -> None:
        module = str(kind.__module__)
        if module.startswith(RECORDERS):
            return
        is_module = issubclass(kind, torch.nn.Module)
        has_caches = module.startswith(_CACHING_LIBRARIES)
        depth = max(0, location.depth) + 1
        if is_own_class(kind) or is_module or has_caches:
            depth = 0
        cache_prefix = None
        if has_caches:
            cache_prefix = "_" if issubclass(kind, self._shared_with_scripts) else ""
        table = attributes(value)
        self._seen[id(table)] = table
        self.found.append(
            MutableObject(kind.__name__, table, depth > 1, has_attributes=True, cache_prefix=cache_prefix)
        )
        parts = dict(table)
        if is_module and (buffers := parts.pop("_buffers", None)) is not None:
            self.found.append(MutableObject(kind.__name__, buffers, has_attributes=True, cache_prefix=cache_prefix))
            parts.update(buffers)
        slotted = dict(slots(value, kind))
        if slotted:
            self.found.append(MutableObject(kind.__name__, Slots(value), depth > 1))
        self._waiting.append((location, kind))
        for name, part in (parts | slotted).items():
            if issubclass(type(part), SCALARS):
                continue
            own_location = ValueLocation(f"{kind.__name__}.{name}", depth=depth)
            if has_caches and name.startswith("_") and isinstance(part, dict | list | set):
                self._visit_parts(own_location, part)  # They include the script's hooks.
            else:
                self._waiting.append((own_location, part))
