"""Lists what one of a script's objects holds directly. Every search through such objects is built on this.

Each search decides for itself which objects it enters, how much of them it reads, and how it names what it finds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count
from types import MemberDescriptorType
from typing import Any

SEQUENCES = (list, tuple, deque)


def attributes(value: object) -> dict[str, Any]:
    """Return an object's own `__dict__`, or an empty one, without running its `__getattr__`."""
    with suppress(AttributeError):
        found = object.__getattribute__(value, "__dict__")
        if isinstance(found, dict):
            return found
    return {}


def all_fields(value: object) -> dict[str, Any]:
    """Return an object's attributes, and the filled slots of all its classes."""
    fields = dict(attributes(value))
    for kind in type(value).__mro__:
        if "__slots__" not in vars(kind):
            continue
        for name, slot in vars(kind).items():
            if isinstance(slot, MemberDescriptorType):
                with suppress(AttributeError):  # The slot is empty.
                    fields[name] = slot.__get__(value)
    return fields


def children(
    value: Any, *, fields: Callable[[Any], Mapping[str, Any]] = all_fields, from_end: bool = False
) -> Iterable[tuple[Any, Any]]:
    """Return the keys and values of a dictionary's entries, a sequence's items, or any other object's fields.

    The result is lazy, because a container may hold a whole dataset. Copy the wanted part into a list at once, since
    the script's threads may change the container.

    Args:
        fields: The function that reads an object which is no container.
        from_end: Begin with a sequence's last item, whose key is -1.
    """
    kind = type(value)  # A proxy would compute its `__class__` for `isinstance`.
    if issubclass(kind, dict):
        return dict.items(value)
    if not issubclass(kind, SEQUENCES):
        return fields(value).items()
    if from_end:
        return zip(count(-1, -1), reversed(value))
    return enumerate(value)
