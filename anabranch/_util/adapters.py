"""Builds pydantic's validators for standard dataclasses."""

from __future__ import annotations

import dataclasses
from typing import Any, get_args, get_type_hints

from pydantic import TypeAdapter


def adapter_for[T](kind: type[T]) -> TypeAdapter[T]:
    """Return `TypeAdapter(kind)`. Older releases of pydantic would look for the fields' types in the wrong module."""
    _resolve_fields(kind, set())
    return TypeAdapter(kind)


def _resolve_fields(kind: Any, resolved: set[type]) -> None:
    """Replace the text of each annotation by its type, in all dataclasses that `kind` contains."""
    for argument in get_args(kind):
        _resolve_fields(argument, resolved)
    if isinstance(kind, type) and kind not in resolved and (dataclasses.is_dataclass(kind) or _is_named_tuple(kind)):
        resolved.add(kind)
        hints = get_type_hints(kind, include_extras=True)
        for name, field in getattr(kind, "__dataclass_fields__", {}).items():
            field.type = hints[name]
        for hint in hints.values():
            _resolve_fields(hint, resolved)


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")
