"""Lists the values within one of a script's objects, through its attributes and containers."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from anabranch.workers.common.children import SEQUENCES, children

MAX_ITEMS = 256  # of one container
MAX_VALUES = 4096  # within one object, whose outer levels come first


class HeldValue(NamedTuple):
    """A value found inside a script's object: under a `key` of a container, or in an attribute of a `holder`.

    The items of a sequence share its `name`, because a value may move through them.
    """

    name: str
    value: Any
    holder: Any = None
    key: Any = None


def held_values(name: str, root: Any, enters: Callable[[Any], bool]) -> list[HeldValue]:
    """Return the root and the values within it. `enters` chooses the containers and objects that are searched."""
    found = [HeldValue(name, root)]
    entered = set()
    for held in found:  # The list grows meanwhile.
        if len(found) < MAX_VALUES and id(held.value) not in entered and enters(held.value):
            entered.add(id(held.value))
            found.extend(_parts(held.name, held.value))
    return found


def _parts(name: str, holder: Any) -> list[HeldValue]:
    parts = children(holder, from_end=True)
    if issubclass(type(holder), SEQUENCES):
        return [HeldValue(name, item, holder, key) for key, item in list(islice(parts, MAX_ITEMS))]
    if issubclass(type(holder), dict):
        return [HeldValue(f"{name}[{key!r}]", item, holder, key) for key, item in list(islice(parts, MAX_ITEMS))]
    return [HeldValue(f"{name}.{key}", item, holder, key) for key, item in parts]
