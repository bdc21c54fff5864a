"""What runs beside the loop, and what ends with it."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from anabranch._util import loops
from anabranch._util.loops import INLINE_BYTES, end_tasks, in_daemon_thread, leaf, off_loop
from tests.support.wait import PATIENCE_S


async def test_the_result_comes_back() -> None:
    assert await in_daemon_thread(threading.current_thread) is not threading.current_thread()


async def test_an_error_comes_back_as_itself() -> None:
    def fails() -> None:
        raise OSError("no room")

    with pytest.raises(OSError, match="no room"):
        await in_daemon_thread(fails)


async def test_who_is_cancelled_does_not_wait() -> None:
    release = threading.Event()
    task = asyncio.create_task(in_daemon_thread(release.wait), name="waiting")
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    release.set()


@pytest.mark.processes
def test_it_does_not_hold_up_the_end_of_the_process() -> None:
    code = (
        "import asyncio, threading\n"
        "from anabranch._util.loops import in_daemon_thread, run_async\n"
        "async def main():\n"
        "    asyncio.create_task(in_daemon_thread(threading.Event().wait))\n"
        "    await asyncio.sleep(0)\n"
        "run_async(main())\n"
    )
    assert subprocess.run([sys.executable, "-c", code], timeout=PATIENCE_S, check=False).returncode == 0


async def test_only_much_work_goes_to_a_thread() -> None:
    here = threading.current_thread()
    assert await off_loop(INLINE_BYTES, threading.current_thread) is here
    assert await off_loop(INLINE_BYTES + 1, threading.current_thread) is not here
    assert await off_loop(INLINE_BYTES + 1, int, "ff", base=16) == 255


def test_only_a_goodbye_that_nobody_hears_is_not_worth_a_word() -> None:
    """uvloop reports one where the other side has closed an encrypted connection."""
    said: list[object] = []
    loop: object = SimpleNamespace(default_exception_handler=said.append)
    goodbye = {"message": "Fatal error on SSL protocol", "exception": RuntimeError()}
    others = [{**goodbye, "exception": OSError()}, {**goodbye, "message": "Task was destroyed"}, {"message": "x"}]
    for context in (goodbye, *others):
        loops._handle(loop, context)
    assert said == others


def test_the_leaf_of_nested_groups_is_the_first_plain_error() -> None:
    inner = ValueError("here")
    assert leaf(BaseExceptionGroup("outer", [BaseExceptionGroup("middle", [inner]), OSError()])) is inner


async def test_tasks_have_ended_even_if_we_are_cancelled_while_we_wait() -> None:
    ended = []

    async def slow_to_end(name: str) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(5):
                await asyncio.sleep(0)
            ended.append(name)

    tasks = [asyncio.create_task(slow_to_end(name)) for name in ("a", "b")]
    await asyncio.sleep(0)
    ending = asyncio.create_task(end_tasks(*tasks))
    await asyncio.sleep(0)
    ending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await ending
    assert ended == ["a", "b"]


TALK = """
import asyncio
from anabranch._util.loops import run_async

async def talk():
    server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
    assert await reader.read() == b""
    writer.close()
    server.close()

run_async(talk())
"""


@pytest.mark.processes
@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_loop_runs_where_standard_streams_are_closed(closed: str) -> None:
    command = ["bash", "-c", f'exec "$0" -c "$1" {closed}', sys.executable, TALK]
    assert subprocess.run(command, timeout=PATIENCE_S).returncode == 0


@pytest.mark.processes
@pytest.mark.parametrize("closed", ["<&-", ">&-", "<&- >&- 2>&-"])
def test_a_command_says_what_is_wrong_where_standard_streams_are_closed(closed: str) -> None:
    command = ["bash", "-c", f'exec "$0" -m anabranch status nonsense {closed}', sys.executable]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 2
    assert done.stderr.startswith("anabranch: ") is ("2>&-" not in closed)
    assert "Traceback" not in done.stderr
