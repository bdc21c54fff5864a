"""Repeating a command through outages, and only through outages."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import pytest
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import NoPermissionError, OutOfMemoryError, ResponseError
from redis.exceptions import TimeoutError as RedisTimeoutError

from anabranch.queue.client import retries
from anabranch.queue.client.retries import Outages, persist
from tests.support.wait import wait_until

log = logging.getLogger("anabranch.test")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(retries, "FIRST_S", 0.001)
    monkeypatch.setattr(retries, "LONGEST_S", 0.002)
    caplog.set_level(logging.INFO, logger="anabranch")


def failing(*errors: BaseException) -> Callable[[], Awaitable[str]]:
    left = list(errors)

    async def action() -> str:
        if left:
            raise left.pop(0)
        return "done"

    return action


@pytest.mark.parametrize(
    "error",
    [
        RedisConnectionError("gone"),
        RedisTimeoutError("slow"),
        OutOfMemoryError("full"),
        ConnectionResetError("reset"),
        TimeoutError(),
        OSError("no route"),
    ],
)
async def test_an_outage_is_waited_out(error: Exception) -> None:
    assert await persist(failing(error, error), "write", log) == "done"


async def test_one_line_when_it_begins_and_one_when_it_ends(caplog: pytest.LogCaptureFixture) -> None:
    await persist(failing(*[RedisConnectionError("gone")] * 5), "write", log)
    assert [record.getMessage() for record in caplog.records] == [
        "cannot write: gone; trying again",
        "can write again",
    ]


async def test_nothing_is_said_when_all_is_well(caplog: pytest.LogCaptureFixture) -> None:
    await persist(failing(), "write", log)
    assert caplog.records == []


@pytest.mark.parametrize("error", [ResponseError("WRONGTYPE"), NoPermissionError("no"), ValueError("bug")])
async def test_other_errors_pass_at_once(error: Exception) -> None:
    with pytest.raises(type(error)):
        await persist(failing(error), "write", log)


async def test_a_silent_server_is_an_outage(caplog: pytest.LogCaptureFixture) -> None:
    tries = 0

    async def action() -> str:
        nonlocal tries
        tries += 1
        if tries < 3:
            await asyncio.Event().wait()
        return "done"

    assert await persist(action, "write", log, timeout_s=0.01) == "done"
    assert "cannot write: no answer in 0.01 s" in caplog.text


async def test_an_action_may_have_a_limit_of_its_own(caplog: pytest.LogCaptureFixture) -> None:
    assert await persist(failing(TimeoutError()), "fetch a fragment", log, timeout_s=None) == "done"
    assert "cannot fetch a fragment: no answer; trying again" in caplog.text


async def test_a_silence_is_said_before_it_is_given_up(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(retries, "SILENT_S", 0.01)
    outages = Outages(log)

    async def answers_late() -> str | None:
        await wait_until(lambda: outages.why, "it is said")
        return outages.why

    assert await persist(answers_late, "write", log, outages=outages) == "Redis does not answer"
    assert outages.why is None
    assert [record.getMessage() for record in caplog.records] == [
        "cannot write: no answer in 0.01 s; trying again",
        "can write again",
    ]


async def test_a_reason_says_more_than_what_fails_because_of_it() -> None:
    outages = Outages(log)
    outages.note("clients", "few are left")
    outages.begin("a task", "merge", OSError("refused"), None)
    assert outages.why not in (None, "few are left")
    outages.note("payloads", "a node is silent", is_reason=True)
    assert outages.why == "a node is silent"
    outages.forget("payloads")
    outages.forget("a task")
    assert outages.why == "few are left"


async def test_it_tells_when_the_state_changes() -> None:
    states: list[bool] = []
    await persist(failing(OSError(), OSError()), "read", log, on_state=states.append)
    assert states == [False, False, True]


@pytest.mark.parametrize("errors", [0, 10**6])
async def test_a_cancellation_passes_at_once(errors: int) -> None:
    """In the middle of a command as well as between two tries."""
    entered = asyncio.Event()

    async def action() -> None:
        entered.set()
        if errors:
            raise OSError("down")
        await asyncio.Event().wait()

    task = asyncio.create_task(persist(action, "write", log), name="persist")
    await entered.wait()
    task.cancel()
    await wait_until(task.done, "it ended")
    assert task.cancelled()


async def test_the_pauses_grow_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "FIRST_S", 0.05)
    monkeypatch.setattr(retries, "LONGEST_S", 2.0)
    pauses: list[float] = []

    async def note(seconds: float) -> None:
        pauses.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(retries.asyncio, "sleep", note)
        await persist(failing(*[OSError()] * 12), "write", log)
        grown = len(pauses)
        await persist(failing(*[OSError()] * 12), "write", log, longest_s=0.3)
    assert max(pauses[grown:]) <= 0.45, "who has less time gets a smaller limit"
    assert all(0.5 * base <= pause <= 1.5 * base for base, pause in zip([0.05, 0.1, 0.2, 0.4], pauses, strict=False))
    assert max(pauses) <= 3.0
    assert len(set(pauses)) == len(pauses), "with jitter"


def test_silence_is_told_apart_from_a_refusal_and_from_a_known_cause():
    outages = Outages(logging.getLogger("anabranch.test"))
    assert not outages.is_unanswered
    outages.begin("reader", "read", TimeoutError(), 1.0)
    assert outages.is_unanswered
    outages.note("slot", "a node is silent", is_reason=True)
    assert not outages.is_unanswered
    outages.note("slot", None)
    assert outages.is_unanswered
    outages.begin("reader", "read", ResponseError("LOADING the dataset"), 1.0)
    assert not outages.is_unanswered
    outages.begin("reader", "read", TimeoutError(), 1.0)
    outages.end("reader", "read")
    assert not outages.is_unanswered
