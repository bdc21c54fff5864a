"""Contributions by a server of their own: used while it answers, never needed."""

from __future__ import annotations

import logging
from types import SimpleNamespace
from typing import Any

import pytest
from redis.asyncio import Redis

from anabranch.errors import BlobMissing
from anabranch.queue.client.connection import connect
from anabranch.queue.client.retries import Outages
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads import routing as module
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.keys import Keys
from tests.conftest import ServerFactory

DATA = memoryview(bytes(range(200)))
TTL_S = 60.0


async def test_they_go_there_and_back(redis: Redis, keys: Keys, server_factory: ServerFactory) -> None:
    second = connect(RunUrl.parse(server_factory(appendfsync="off").url), name="second")
    payloads = Payloads(RedisBlobs(redis, keys), (second, RedisBlobs(second, keys)), Outages(logging.getLogger()))
    claim = await payloads.put("w", DATA, "fp32", TTL_S)
    assert not await redis.dbsize()
    assert await payloads.get(claim, DATA.nbytes) == DATA
    assert await payloads.refresh(claim, TTL_S)
    await payloads.delete(claim)
    assert not await payloads.refresh(claim, TTL_S)
    with pytest.raises(BlobMissing):
        await payloads.get(claim, DATA.nbytes)
    await second.aclose()


async def test_one_that_dies_is_done_without_and_asked_again_later(
    redis: Redis, keys: Keys, server_factory: ServerFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    server, outages = server_factory(appendfsync="off"), Outages(logging.getLogger())
    second = connect(RunUrl.parse(server.url), name="second", retries=0)
    payloads = Payloads(RedisBlobs(redis, keys), (second, RedisBlobs(second, keys)), outages)
    lost = await payloads.put("w", DATA, "fp32", TTL_S)
    server.kill()
    claim = await payloads.put("w", DATA, "fp32", TTL_S)
    assert outages.why is not None
    assert "--payloads" in outages.why
    assert await payloads.get(claim, DATA.nbytes) == DATA
    with pytest.raises(BlobMissing):
        await payloads.get(lost, DATA.nbytes)
    await payloads.own.put_again(lost, DATA, TTL_S)  # as its sender does when it is asked to
    assert await payloads.get(lost, DATA.nbytes) == DATA
    server.start()
    monkeypatch.setattr(module, "AGAIN_S", 0.0)
    payloads._again_at = 0.0
    assert await payloads.get(claim, DATA.nbytes) == DATA, "what went by the run's own is found there"
    assert not outages.why
    await payloads.put("w", DATA, "fp32", TTL_S)
    assert await second.dbsize() == 1
    await second.aclose()


async def test_a_second_server_that_says_nothing_is_left_alone_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is asked of it meanwhile is asked of the run's own."""
    now, done, outages = 100.0, list[str](), Outages(logging.getLogger())

    class Server:
        def __init__(self, name: str) -> None:
            self.name = name

        def __getattr__(self, what: str) -> Any:
            async def answer(*_: Any) -> Any:
                done.append(f"{self.name}: {what}")
                if self.name == "second" and well == "silent":
                    raise OSError
                return f"by {self.name}"

            return answer

    well = "silent"
    own, second = Server("own"), Server("second")
    payloads = Payloads(own, (second, second), outages)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now))
    claim: Any = None
    for passed_s, expected in (
        (0.0, ["second: ping", "own: get"]),
        (module.AGAIN_S - 1, ["own: get"]),
        (1.0, ["second: ping", "own: get"]),
    ):
        now += passed_s
        assert await payloads.get(claim, 7) == "by own"
        assert done == expected
        assert outages.noted
        done.clear()
    now, well = now + module.AGAIN_S, "well"
    assert [await payloads.get(claim, 7), await payloads.refresh(claim, 1.0)] == ["by second", "by second"]
    assert await payloads.put("w", DATA, "fp32", 1.0) == "by second"
    assert done == ["second: ping", "second: get", "second: refresh", "second: put"]
    assert not outages.noted
    done.clear()
    await payloads.delete(claim)
    assert done == ["second: delete", "own: delete"]
