"""Finds out how a script has left a `for` loop, and ends the script where no exception can be raised.

Python closes the loop's generator in the same way after `break` and after an exception, and hides that exception. The
two differ only in the instruction that the script is executing: `break` and `return` pop the iterator, which cannot
fail. Any unknown instruction counts as an exception, which stops nobody else's training.
"""

from __future__ import annotations

import dis
import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import FrameType

_POPS = frozenset({"POP_TOP", "POP_ITER"})
_SUSPENDED = frozenset({"YIELD_VALUE", "RESUME"})


class ForStatement:
    """Finds out whether a script has left a `for` loop on purpose, as by `break`, or by an exception.

    Construct it in the generator that the loop consumes, with that generator's frame.
    """

    def __init__(self, generator: FrameType | None) -> None:
        frame = consumer(generator)
        # Where the statement asks for its next item. The loop ends there if `zip` or `islice` cuts it short.
        self._head = None
        if instruction(frame) == "FOR_ITER":
            self._head = (frame.f_code, frame.f_lasti)

    def was_left_on_purpose(self, generator: FrameType | None) -> bool:
        """Call this while the generator handles `GeneratorExit`."""
        frame = generator and generator.f_back
        # Generators in between, such as a progress bar's, are being closed too.
        while frame is not None and _is_generator(frame) and instruction(frame) in _SUSPENDED:
            frame = frame.f_back
        return frame is not None and (instruction(frame) in _POPS or (frame.f_code, frame.f_lasti) == self._head)


def consumer(inner: FrameType | None, *, skips_generators: bool = True) -> FrameType:
    """Return the nearest caller that is neither a generator, such as a progress bar's, nor part of this package."""
    assert inner is not None
    frame = inner
    while frame.f_back is not None and (
        (skips_generators and _is_generator(frame)) or frame.f_globals.get("__package__") == __package__
    ):
        frame = frame.f_back
    return frame


def _is_generator(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_GENERATOR)


def instruction(frame: FrameType) -> str:
    return dis.opname[frame.f_code.co_code[frame.f_lasti]]


@contextmanager
def fatal_errors() -> Iterator[None]:
    """End the process after an exception. Python ignores those of a generator that it closes, and the script would
    continue with a partial model."""
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit):
            traceback.print_exception(error, chain=False)
        for stream in (sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()
        status = 1
        if isinstance(error, SystemExit) and isinstance(error.code, int):
            status = error.code
        os._exit(status)
