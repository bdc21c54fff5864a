"""The thread of a session may end at any moment: whoever trains hears why, and nothing else."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch._util.loops import run_async
from anabranch.workers.session import background as module
from anabranch.workers.session.background import Background
from tests.support.wait import PATIENCE_S


class Closing(asyncio.SelectorEventLoop):
    """Closed just after somebody saw that it was not."""

    seen_open = True

    def is_closed(self) -> bool:
        return not self.seen_open and super().is_closed()


def test_the_loop_closes_while_something_is_handed_over() -> None:
    nobody: Any = None
    loop = Closing()
    background = Background(nobody, nobody, threading.Event())
    ending: Any = SimpleNamespace(is_alive=lambda: True, join=lambda timeout: None)
    background._loop, background._thread, background._closing = loop, ending, ending
    loop.close()
    done = list[str]()

    async def work() -> None:
        done.append("work")

    background.call_soon(lambda: done.append("call"))
    background.wait_for(work(), 0.0)
    assert background.end("done", 0.0)
    assert not done
    loop.seen_open = False


def test_who_is_ended_before_it_has_begun_joins_no_run(monkeypatch: pytest.MonkeyPatch) -> None:
    ended, opened = threading.Event(), list[str]()

    def late(work: Any) -> None:
        ended.wait()
        run_async(work)

    async def begin(_: object) -> None:
        opened.append("a connection")

    monkeypatch.setattr(module, "run_async", late)
    monkeypatch.setattr(module, "EXTRA_S", 0.0)
    client: Any = SimpleNamespace(open=begin, stopped=None)
    background = Background(client, lambda _: (None, None), threading.Event())
    background.start()
    thread = background._thread
    assert thread is not None
    assert background.end("interrupted", 0.0)
    ended.set()
    thread.join()
    assert not opened


def test_an_error_that_is_told_with_each_step_does_not_grow() -> None:
    """It would keep each step's loss."""

    async def fail(_: object) -> None:
        raise ArithmeticError("boom")

    client: Any = SimpleNamespace(open=fail, stopped=None)
    background = Background(client, lambda _: (None, None), threading.Event())
    background.start()
    thread = background._thread
    assert thread is not None
    thread.join()

    def places() -> list[str]:
        with pytest.raises(ArithmeticError) as told:
            background.check()
        return [entry.name for entry in told.traceback]

    first = places()
    assert "fail" in first
    assert places() == first


def test_it_joins_serves_and_stays_until_it_is_left():
    """After the run is over the loop still answers: the last contributions go through it."""
    done, served, wake = [], threading.Event(), threading.Event()

    class Client:
        stopped = None

        async def open(self, stack):
            stack.callback(done.append, "closed")
            return "record"

        async def serve(self, *given):
            done.append(given)
            self.stopped = "epochs are done"
            served.set()

        async def leave(self, reason, within_s):
            done.append((reason, within_s))

    async def work():
        done.append("work")

    background = Background(Client(), lambda record: (f"store of {record}", "layout"), wake)
    background.call_soon(lambda: done.append("too early"))
    assert (background.is_open, background.is_running) == (False, False)
    background.start()
    thread = background._thread
    assert served.wait(PATIENCE_S)
    thread.join(0.02)
    assert (background.is_open, background.is_running, wake.is_set()) == (True, True, False)
    background.wait_for(work(), PATIENCE_S)
    assert background.end("done", 5.0)
    assert not background.end("again", 5.0)
    assert (background.is_open, thread.is_alive(), wake.is_set()) == (False, False, True)
    assert done == [("record", "store of record", "layout"), "work", ("done", 5.0), "closed"]
    background.check()


class FailingClient:
    """It fails while it leaves, and needs a moment for its leave message."""

    stopped = None

    def __init__(self):
        self.events = []
        self.is_serving = threading.Event()
        self._is_leaving = asyncio.Event()

    async def open(self, stack):
        stack.callback(self.events.append, "closed")

    async def serve(self, *_):
        self.is_serving.set()
        await self._is_leaving.wait()
        raise ConnectionError

    async def leave(self, *_):
        self._is_leaving.set()
        await asyncio.sleep(0.05)
        self.events.append("left")


def test_an_error_while_leaving_waits_for_the_leave_message():
    client = FailingClient()
    background = Background(client, lambda _: (None, None), threading.Event())
    background.start()
    assert client.is_serving.wait(60)
    background.end("done", 60.0)
    assert client.events == ["left", "closed"]
    with pytest.raises(ConnectionError):
        background.check()
