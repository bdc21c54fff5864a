"""Wraps methods of a trainer, since callbacks alone cannot change its data, its step size or its step count."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

from anabranch.errors import UsageError

_MISSING = object()


def replace(stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Set an attribute until `stack` closes."""
    before = vars(owner).get(name, _MISSING)
    setattr(owner, name, value)
    stack.callback(partial(delattr, owner, name) if before is _MISSING else partial(setattr, owner, name, before))


def wrap(stack: ExitStack, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Until `stack` closes, call `wrapper` instead of one object's method, with that method as its first argument."""
    if not hasattr(owner, name):
        raise UsageError(
            f"{type(owner).__name__} has no method {name}, so this version of its library cannot share a job: "
            "install a version that docs/guides/launch.md lists as tested"
        )
    replace(stack, owner, name, partial(wrapper, getattr(owner, name)))


def wrap_class(kind: type, name: str, wrapper: Callable[..., Any]) -> None:
    """Wrap a method for all objects of a class, once."""
    original = getattr(kind, name)
    if getattr(original, "wrapped_by", None) is wrapper:
        return

    @wraps(original)
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(partial(original, self, *args, **kwargs), self)

    vars(method)["wrapped_by"] = wrapper
    setattr(kind, name, method)
