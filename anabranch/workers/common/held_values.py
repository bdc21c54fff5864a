"""Lists the values within one of a script's objects, through its attributes and containers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from types import MemberDescriptorType
from typing import Any, NamedTuple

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


def _parts(name: str, holder: Any) -> Iterator[HeldValue]:
    if isinstance(holder, list | tuple | deque):
        for distance, item in enumerate(list(islice(reversed(holder), MAX_ITEMS)), 1):
            yield HeldValue(name, item, holder, -distance)
    elif isinstance(holder, dict):
        for key, item in list(islice(dict.items(holder), MAX_ITEMS)):
            yield HeldValue(f"{name}[{key!r}]", item, holder, key)
    else:
        for key, item in _fields(holder).items():
            yield HeldValue(f"{name}.{key}", item, holder, key)


def _fields(holder: Any) -> dict[str, Any]:
    """Return an object's attributes and slots, without running its `__getattr__`."""
    fields = {}
    with suppress(AttributeError):
        fields.update(object.__getattribute__(holder, "__dict__"))
    for kind in type(holder).__mro__:
        if "__slots__" not in vars(kind):
            continue
        for key, slot in vars(kind).items():
            if isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):  # The slot is empty.
                    fields[key] = slot.__get__(holder)
    return fields
