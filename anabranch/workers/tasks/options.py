"""Validates a task's options against a dataclass."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, get_type_hints

from pydantic import ConfigDict, ValidationError, create_model

from anabranch._util.values import with_unit
from anabranch.errors import SpecError

_EXACT = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


def read_options[T](kind: type[T], options: Mapping[str, Any], task: str) -> T:
    """Validate `task.options` and convert them to a dataclass.

    Args:
        kind: A dataclass whose fields all have defaults.
        options: The options passed to the task's constructor.
        task: The task's name, for error messages.

    Returns:
        An instance of `kind`.

    Raises:
        SpecError: An option is unknown or has the wrong type.
    """
    types = get_type_hints(kind)
    fields = dataclasses.fields(kind)  # type: ignore[arg-type]
    wanted: Any = {field.name: (types[field.name], field.default) for field in fields}
    parsed: dict[str, Any] = {}
    texts: dict[str, str] = {}
    for name, value in options.items():
        try:
            if types.get(name) is str:
                read = _text(value)
            else:
                read = with_unit(name, value)
        except ValueError as error:
            raise SpecError(f"task.options.{name} = {value!r}: {error}") from None
        if types.get(name) is str and isinstance(read, str):
            texts[name] = read  # bypass pydantic, which rejects paths that are not UTF-8
        elif types.get(name) is int and isinstance(read, float) and read.is_integer():
            parsed[name] = int(read)  # 1e7 is a float to TOML
        else:
            parsed[name] = read
    try:
        return kind(**{**create_model(task, __config__=_EXACT, **wanted)(**parsed).model_dump(), **texts})
    except ValidationError as error:
        first = error.errors()[0]
    name = str(first["loc"][0])
    value = first["input"]
    if name not in wanted:
        known = ", ".join(sorted(wanted))
        raise SpecError(f"task.options.{name} = {value!r} is unknown: the task {task} accepts {known}")
    quotes = ", which is text in quotes" if types[name] is str else ""
    raise SpecError(
        f"task.options.{name} = {value!r} is not of type {getattr(types[name], '__name__', types[name])}{quotes}"
    )


def require(holds: bool, name: str, value: object, allowed: str) -> None:
    """Raise `SpecError` unless the condition holds."""
    if not holds:
        raise SpecError(f"task.options.{name} = {value!r}: it must be {allowed}")


def _text(value: object) -> object:
    """Accept unquoted integers as text, and `none` as the empty string."""
    if value is None or value == "none":
        return ""
    if type(value) is int:
        return str(value)
    return value
