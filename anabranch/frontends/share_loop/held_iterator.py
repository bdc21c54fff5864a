"""Notices the end of a `for` loop whose iterator the script still holds, as in `bar = tqdm(enumerate(job.epochs()))`.

Python does not close such an iterator after `break`, so the lines of the loop's frame are traced instead. Tracing
slows Python down, and is paused for the forward and backward passes. Where it is impossible, as under a debugger, a
script that has left its loop unnoticed fails when it exits.
"""

from __future__ import annotations

import ast
import atexit
import linecache
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import lru_cache
from types import FrameType
from typing import Any

from anabranch.errors import UsageError
from anabranch.frontends.share_loop.exits import fatal_errors, instruction


class HeldIterator:
    """Detects the end of a `for` loop whose iterator the script still holds, by tracing the loop's frame.

    Call `watch` when the loop begins, and `pause` and `resume` around the batches of each step.
    """

    def __init__(self, left: Callable[[bool], None], stack: ExitStack) -> None:
        """`left` is told whether the script has left its loop on purpose, before the next line runs."""
        self._left = left
        self._stack = stack
        self._frame: FrameType | None = None
        self._lines = range(0)
        self._handled = sys.exc_info()[1]  # The whole loop may be inside an `except` block.

    def watch(self, frame: FrameType, created_at: tuple[str, int]) -> None:
        """`frame` asks for the first item of an iterator that was created in this file and line."""
        loop = _for_statement(frame)
        file, line = created_at
        header = range(loop.lineno, (loop.iter.end_lineno or 0) + 1) if loop else [frame.f_lineno]
        if file == frame.f_code.co_filename and line in header:
            return
        atexit.register(self._fail, f"{file}:{line}")
        self._stack.callback(self._close)
        if loop is not None and sys.gettrace() is None:
            self._frame = frame
            self._lines = range(loop.lineno, (loop.body[-1].end_lineno or 0) + 1)
            frame.f_trace = self._trace
            self.resume()

    def resume(self) -> None:
        if self._frame is not None and sys.gettrace() is None:
            sys.settrace(_ignore_call)

    def pause(self) -> None:
        if sys.gettrace() is _ignore_call:
            sys.settrace(None)

    def _close(self) -> None:
        atexit.unregister(self._fail)
        self.pause()
        if self._frame is not None:
            self._frame.f_trace = None
            self._frame = None

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "return":
            self._left(instruction(frame).startswith("RETURN"))
        elif event == "line" and frame.f_lineno not in self._lines:
            self._left(sys.exc_info()[1] is self._handled and instruction(frame) != "PUSH_EXC_INFO")
        return frame.f_trace

    def _fail(self, line: str) -> None:
        if not hasattr(sys, "last_value"):  # Otherwise the script has failed by itself.
            with fatal_errors():
                raise UsageError(
                    f"the script has left its loop while it held the iterator from {line}, so it has continued "
                    "without the job's final model: create that iterator in the `for` statement itself"
                )


def _ignore_call(*_: object) -> None:
    """Python calls a frame's own trace function only while the thread has one too."""


def _for_statement(frame: FrameType) -> ast.For | None:
    return _for_statement_at("".join(linecache.getlines(frame.f_code.co_filename)), frame.f_lineno)


@lru_cache(maxsize=8)
def _for_statement_at(source: str, line: int) -> ast.For | None:
    with suppress(SyntaxError):
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.For) and node.lineno <= line <= (node.iter.end_lineno or 0):
                return node
    return None
