"""Shows how a call uses a few attributes that hold plain values, which no torch operation reports."""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack, suppress
from enum import Enum, auto
from inspect import getattr_static
from typing import Any

import torch

from anabranch.workers.common.patching import replace

_MISSING = object()


class AttributeUse(Enum):
    """What a call does with a watched attribute."""

    READ = auto()
    ADD = auto()  # by `+=`, to the number that was read
    WRITE = auto()


class AttributeWatch:
    """A descriptor that records the uses of one attribute until `stack` closes. Values stay in the instances.

    Attributes:
        uses: Those of each instance, by its id. There are none if the class cannot be watched.
    """

    def __init__(self, kind: type, name: str, stack: ExitStack) -> None:
        self.uses: dict[int, list[AttributeUse]] = defaultdict(list)
        self._name = name
        self._default = getattr_static(kind, name, _MISSING)
        if not hasattr(self._default, "__get__"):
            with suppress(TypeError):  # A built-in class cannot be changed.
                replace(stack, kind, name, self)

    def __get__(self, owner: Any, kind: Any = None) -> Any:
        value = self._default if owner is None else vars(owner).get(self._name, self._default)
        if value is _MISSING:
            raise AttributeError(self._name)
        if torch.compiler.is_compiling():
            return value
        uses = self.uses[id(owner)]
        uses.append(AttributeUse.READ)
        return _noting_additions(value, uses) if type(value) in (int, float) and len(uses) == 1 else value

    def __set__(self, owner: Any, value: Any) -> None:
        if not torch.compiler.is_compiling():
            self.uses[id(owner)].append(AttributeUse.WRITE)
        vars(owner)[self._name] = value

    def __delete__(self, owner: Any) -> None:
        if vars(owner).pop(self._name, _MISSING) is _MISSING:
            raise AttributeError(self._name)


def _noting_additions(number: float, uses: list[AttributeUse]) -> Any:
    def add(_: Any, other: Any) -> Any:
        uses.append(AttributeUse.ADD)
        return number + other

    kind = type(number)
    return type(kind.__name__, (kind,), {"__iadd__": add, "__reduce__": lambda _: (kind, (number,))})(number)
