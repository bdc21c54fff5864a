"""Wraps methods of a trainer, since callbacks alone cannot change its data, its step size or its step count."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from types import FunctionType, MethodType, ModuleType
from typing import Any

from anabranch.errors import UsageError

_MISSING = object()


class _PatchedMethod(partial[Any]):
    """Stands in for a method of one object. A copy or a pickle of that object gets the method back.

    A loader pickles whatever its dataset or collate function can reach, unless its processes are forks. That is often
    the model or the trainer, through which it would reach our session.
    """

    original: tuple[Callable[..., Any], tuple[Any, ...]]  # a call that returns the method

    def __reduce__(self) -> tuple[Any, ...]:
        return self.original


class UncopiedHook(partial[None]):
    """A module's hook that does nothing in a copy or a pickle of that module.

    As a `partial`, it adds no Python frame, which `torch.compile` would try to compile.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        """A saved model must load without Anabranch. This standard function ignores any arguments at that level."""
        return partial, (logging.getLogger("anabranch.copy").log, logging.NOTSET, "")


def _picklable(owner: Any, name: str, value: Any) -> Any:
    """Prepare a replacement so that its owner can still be pickled. An object's copy gets the original method."""
    if isinstance(owner, type) or not isinstance(value, FunctionType | MethodType | partial):
        return value
    if isinstance(owner, ModuleType):
        if isinstance(value, FunctionType):  # It is pickled by its name, which must lead to itself.
            value.__module__ = owner.__name__
            value.__qualname__ = name
        return value
    method = _PatchedMethod(value)
    vars(method).update(vars(value))
    if name in vars(owner):
        method.original = (operator.getitem, ([vars(owner)[name]], 0))
    else:
        method.original = (getattr, (owner, name))
    return method


def replace(stack: ExitStack, owner: Any, name: str, value: Any) -> None:
    """Set an attribute until `stack` closes."""
    before = vars(owner).get(name, _MISSING)
    setattr(owner, name, _picklable(owner, name, value))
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
