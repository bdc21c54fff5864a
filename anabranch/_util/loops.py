"""Asyncio helpers. uvloop is used where available, because it writes large buffers several times faster."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from typing import Any

from anabranch._util.system import IS_WINDOWS

INLINE_BYTES = 64 * 1024
"""Hashing or decoding less than this is quicker than handing it to a thread."""

_LAST_STANDARD = 2  # standard error's descriptor


def fill_standard_descriptors() -> None:
    """Point closed descriptors 0 to 2 at /dev/null. uvloop aborts if its own descriptors get these numbers."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= _LAST_STANDARD:
        os.set_inheritable(descriptor, True)  # as standard streams are: children need them, too
    os.close(descriptor)


def run_async[T](work: Coroutine[Any, Any, T]) -> T:
    """`asyncio.run` on uvloop, in whichever thread calls it."""
    if IS_WINDOWS:
        return asyncio.run(work)
    import uvloop

    fill_standard_descriptors()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(_handle)
        result: T = runner.run(work)
    return result


def _handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Ignore uvloop's failed TLS shutdown after the peer has closed. The connection's user sees the disconnect."""
    if "SSL protocol" not in context["message"] or not isinstance(context.get("exception"), RuntimeError):
        loop.default_exception_handler(context)


async def off_loop[**P, T](size: int, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `function` in a thread, or inline if its input `size` is too small to be worth it."""
    if size <= INLINE_BYTES:
        return function(*args, **kwargs)
    return await asyncio.to_thread(function, *args, **kwargs)


async def in_daemon_thread[T](function: Callable[[], T]) -> T:
    """Run work that is safe to abandon. Unlike `asyncio.to_thread`, this does not delay the process's exit."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()  # cancelling the waiter must not cancel the future

    def work() -> None:
        try:
            done.set_result(function())
        except BaseException as error:
            done.set_exception(error)

    threading.Thread(target=work, name="anabranch work", daemon=True).start()
    return await asyncio.wrap_future(done)


def leaf(error: BaseException) -> BaseException:
    """Unwrap the first exception of a nested group, which is the type that callers catch."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


async def end_tasks(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and await them even if the caller is cancelled, because their resources are closed next."""
    for task in tasks:
        task.cancel()
    cancelled: asyncio.CancelledError | None = None
    while pending := [task for task in tasks if not task.done()]:
        try:
            await asyncio.wait(pending)
        except asyncio.CancelledError as error:
            cancelled = error
    await asyncio.gather(*tasks, return_exceptions=True)  # mark their exceptions as retrieved
    if cancelled is not None:
        raise cancelled


async def run_all(works: Iterable[Coroutine[Any, Any, None]], name: str) -> None:
    """Run the works together. The first error ends the others and is raised, unless the caller is cancelled.

    A task group or `gather` would raise that error instead of the cancellation, and a retry loop would then go on.
    """
    tasks = [asyncio.create_task(work, name=name) for work in works]
    try:
        if tasks:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in filter(done.__contains__, tasks):
                task.result()
    finally:
        await end_tasks(*tasks)


async def run_beside[T](work: Coroutine[Any, Any, T], helper: Coroutine[Any, Any, None], name: str) -> T:
    """Return the result of `work`. The `helper` runs until then at most, and its error ends the work."""
    working = asyncio.create_task(work, name=name)
    helping = asyncio.create_task(helper, name=f"{name}: helper")
    try:
        await asyncio.wait([working, helping], return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            helping.result()
        return await working
    finally:
        await end_tasks(working, helping)
