"""Running coroutines: uvloop where it exists (it writes large buffers several times faster), plain exceptions."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

INLINE_BYTES = 64 * 1024
"""Hashing or decoding less than this is quicker than handing it to a thread."""

_LAST_STANDARD = 2  # standard error's descriptor


def fill_standard_descriptors() -> None:
    """Open what is closed of descriptors 0 to 2 (as by `<&-`, or a supervisor) on nothing: a loop's own descriptors
    would come there, and uvloop aborts the process over them."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _LAST_STANDARD:
        os.set_inheritable(descriptor, True)  # as standard streams are: children need them, too
    os.close(descriptor)


def run_async(work: Coroutine[Any, Any, T]) -> T:
    """`asyncio.run` on uvloop, in whichever thread calls it."""
    if sys.platform == "win32":
        return asyncio.run(work)
    import uvloop

    fill_standard_descriptors()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(_handle)
        return runner.run(work)


def _handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """uvloop reports that it could not say goodbye on an encrypted connection that the other side has closed. Whoever
    uses the connection hears of its end."""
    if "SSL protocol" not in context["message"] or not isinstance(context.get("exception"), RuntimeError):
        loop.default_exception_handler(context)


async def off_loop(size: int, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `function`, which works on so many bytes, in a thread; directly if the thread would cost more than the
    work."""
    if size <= INLINE_BYTES:
        return function(*args, **kwargs)
    return await asyncio.to_thread(function, *args, **kwargs)


async def in_daemon_thread(function: Callable[[], T]) -> T:
    """The result of `function`, run in a thread that does not hold up the end of the process.

    `asyncio.to_thread` would: its threads are waited for. Use this for work that may take long and whose half-done
    remains are harmless.
    """
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()  # whoever waits may be cancelled, the work is not

    def work() -> None:
        try:
            done.set_result(function())
        except BaseException as error:
            done.set_exception(error)

    threading.Thread(target=work, name="anabranch work", daemon=True).start()
    return await asyncio.wrap_future(done)


def leaf(error: BaseException) -> BaseException:
    """The first exception in a group that is no group itself: what callers expect to catch."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def end_tasks(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait for their end, even if we are cancelled meanwhile: what they use is closed next."""
    for task in tasks:
        task.cancel()
    cancelled: asyncio.CancelledError | None = None
    while pending := [task for task in tasks if not task.done()]:
        try:
            await asyncio.wait(pending)
        except asyncio.CancelledError as error:
            cancelled = error
    await asyncio.gather(*tasks, return_exceptions=True)  # their errors are seen
    if cancelled is not None:
        raise cancelled
