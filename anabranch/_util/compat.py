"""The names that Python 3.11 added to the standard library, and their backports for Python 3.10.

The backported `timeout` raises the builtin `TimeoutError`, as that of Python 3.11 does. On Python 3.10, however,
`asyncio.TimeoutError` and `concurrent.futures.TimeoutError` are classes of their own. Therefore use `timeout` instead
of `asyncio.wait_for`, and catch `TIMEOUTS` around aiohttp and `Future.result`.

Start event loops with `run` or `Runner`, whose tasks count their cancellations on Python 3.10 too.

The programs in `launch/ssh/remote/` and the start-up hook run without our dependencies, and must not import this.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import sys
from collections.abc import Coroutine
from typing import Any, TypeVar

if sys.version_info >= (3, 11):
    from asyncio import Runner, TaskGroup, Timeout, timeout
    from builtins import BaseExceptionGroup
    from enum import StrEnum
    from typing import Self

    import tomllib
else:
    from enum import Enum

    import tomli as tomllib
    from exceptiongroup import BaseExceptionGroup
    from taskgroup import Runner, TaskGroup, Timeout, timeout
    from typing_extensions import Self

    class StrEnum(str, Enum):
        """An enum whose members are strings, also when they are formatted."""

        def __str__(self) -> str:
            return str.__str__(self)

        @staticmethod
        def _generate_next_value_(name: str, start: int, count: int, last_values: list[Any]) -> str:
            return name.lower()


__all__ = [
    "TIMEOUTS",
    "BaseExceptionGroup",
    "Runner",
    "Self",
    "StrEnum",
    "TaskGroup",
    "Timeout",
    "is_cancelling",
    "run",
    "timeout",
    "tomllib",
]

T = TypeVar("T")

TIMEOUTS = (TimeoutError, asyncio.TimeoutError, concurrent.futures.TimeoutError)


def run(work: Coroutine[Any, Any, T]) -> T:
    """`asyncio.run` as in Python 3.11, where Ctrl-C cancels the work and so lets it clean up."""
    with Runner() as runner:
        result: T = runner.run(work)
    return result


def is_cancelling(task: asyncio.Task[Any]) -> bool:
    """Whether the task was asked to cancel. On Python 3.10, only tasks of a `Runner` or a `TaskGroup` know that."""
    cancelling = getattr(task, "cancelling", None)
    return cancelling is not None and cancelling() > 0
