"""Wraps functions so that a script cannot tell. This module needs only the standard library."""

import functools
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any


class FunctionWrapper:
    """A function's wrapper that, like a built-in, does not become a method in a class and is pickled by name."""

    def __init__(self, module: Any, name: str, call: Callable[..., Any]) -> None:
        original = getattr(module, name)
        functools.update_wrapper(self, original, updated=())
        self.__module__ = module.__name__
        self._name = name
        self._call = functools.partial(call, original)
        for able in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
            if original in able:
                able.add(self)

    def __call__(self, *args: Any, **named: Any) -> Any:
        return self._call(*args, **named)

    def __getattr__(self, name: str) -> Any:
        """Some projects look for a parameter in `torch.load.__code__`."""
        return getattr(vars(self)["__wrapped__"], name)

    def __reduce__(self) -> str:
        return self._name


def wrap_function(owner: Any, name: str, call: Callable[..., Any]) -> None:
    """Wrap a function or method that is written in Python. `call` gets the original before the arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapper(*args: Any, **named: Any) -> Any:
        return call(original, *args, **named)

    setattr(owner, name, wrapper)


def wrap_safe_open(safetensors: ModuleType, choose: Callable[[Any], Any]) -> None:
    """Let `safetensors.safe_open` pass its path through `choose`."""
    safe_open = safetensors.safe_open

    class Choosing(type):
        """Metaclass of a stand-in for `safe_open`, a class that scripts use in annotations but cannot subclass."""

        def __call__(cls, filename: Any, *args: Any, **options: Any) -> Any:
            return safe_open(choose(filename), *args, **options)

        def __instancecheck__(cls, instance: Any) -> bool:
            return isinstance(instance, safe_open)

    vars(safetensors)["safe_open"] = Choosing("safe_open", (), {"__module__": safetensors.__name__})
