"""The background thread of a session: it owns the member's event loop and every connection to the run."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from contextlib import AsyncExitStack, suppress
from types import TracebackType
from typing import Any

from anabranch._util.loops import run_async
from anabranch.merge.fragments import Layout
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.client import Client
from anabranch.workers.member.versions.adoption import ParameterStore

EXTRA_S = 1.0  # for the thread to end after it has left

Prepare = Callable[[RunRecord], tuple[ParameterStore, Layout]]


class Background:
    """A session's I/O thread, which runs the client until `end`, an `error` or the run's end.

    The training thread calls all methods.
    """

    def __init__(self, client: Client, prepare: Prepare, wake: threading.Event) -> None:
        """`prepare` builds the parameter store from the run's record. `wake` is set when the thread exits."""
        self._client = client
        self._prepare = prepare
        self._wake = wake
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._closing: asyncio.Event | None = None
        self._leaving = asyncio.Lock()
        self.error: BaseException | None = None
        self._traceback: TracebackType | None = None

    @property
    def is_open(self) -> bool:
        """Whether `start` was called and `end` was not."""
        return self._thread is not None

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self) -> None:
        self._thread = threading.Thread(target=self._run, name="anabranch I/O", daemon=True)
        self._thread.start()

    def check(self) -> None:
        """Re-raise the thread's error, if any."""
        if self.error is not None:
            # Reset the traceback, or it would grow with every step of a loop that catches the error.
            raise self.error.with_traceback(self._traceback)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call `function` in the thread. Nothing happens if the thread is not running."""
        loop = self._loop
        if loop is not None:
            with suppress(RuntimeError):  # the loop is closed; checking beforehand would be a race
                loop.call_soon_threadsafe(function)

    def wait_for(self, work: Coroutine[Any, Any, object], within_s: float) -> None:
        """Run `work` in the thread, and wait at most `within_s` for it."""
        done = self.begin(work)
        if done is not None:
            with suppress(TimeoutError, CancelledError):  # the thread may have ended meanwhile
                done.result(max(0.0, within_s))

    def begin[T](self, work: Coroutine[Any, Any, T]) -> Future[T] | None:
        """Run `work` in the thread. Return None if the thread has ended."""
        assert self._loop is not None
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:  # as in `call_soon`
            work.close()
            return None

    def end(self, reason: str, drain_s: float) -> bool:
        """Leave the run. Returns False if it was already left."""
        thread = self._thread
        self._thread = None
        if thread is None:
            return False
        if self._loop is not None and self._closing is not None and thread.is_alive():
            self.begin(self._leave(reason, drain_s, self._closing))
        thread.join(timeout=drain_s + EXTRA_S)
        return True

    def cut_off(self) -> None:
        """End the thread without a word to the run, whose server is gone."""
        thread = self._thread
        self._thread = None
        if thread is not None and self._closing is not None:
            self.call_soon(self._closing.set)
            thread.join(timeout=EXTRA_S)

    # --- in the thread ------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            run_async(self._serve())
        except BaseException as error:
            self._traceback = error.__traceback__
            self.error = error
        finally:
            self._wake.set()

    async def _serve(self) -> None:
        closing_event = asyncio.Event()
        self._leaving = asyncio.Lock()  # An earlier thread has kept its own.
        self._loop = asyncio.get_running_loop()
        self._closing = closing_event
        if not self.is_open:  # `end` was called before the loop existed
            return
        async with AsyncExitStack() as stack:
            serving = asyncio.create_task(self._participate(stack), name="session: serve")
            closing = asyncio.create_task(self._closing.wait(), name="session: wait for close")
            done, pending = await asyncio.wait({serving, closing}, return_when=asyncio.FIRST_COMPLETED)
            if closing not in done and self._client.stopped is not None:
                await closing  # the run has stopped; keep the loop alive until the session closes
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
            # This is never released: a leave message would otherwise open a connection while the stack closes them.
            await self._leaving.acquire()
            if serving in done:
                serving.result()

    async def _participate(self, stack: AsyncExitStack) -> None:
        record = await self._client.open(stack)
        store, layout = self._prepare(record)
        await self._client.serve(record, store, layout)

    async def _leave(self, reason: str, within_s: float, left: asyncio.Event) -> None:
        try:
            async with self._leaving:
                await self._client.leave(reason, within_s)
        finally:
            left.set()
