"""The connections of one process: a few for each purpose, and a second server's where the run has one."""

from __future__ import annotations

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from anabranch.queue.client.url import RunUrl
from anabranch.workers.member import connection
from anabranch.workers.member.connection import RunConnection


@pytest.fixture
def made(monkeypatch):
    """What is connected to, and with which options; nothing ever is."""
    found, closed = [], []

    def connect(url, **how):
        found.append((url.server, how))

        async def aclose(name=how["name"]):
            closed.append(name.split("-")[1])
            if "heart" in name or "payloads" in name:
                raise ConnectionError(name)

        return SimpleNamespace(aclose=aclose)

    monkeypatch.setattr(connection, "connect", connect)
    monkeypatch.setattr(connection, "RedisBlobs", lambda redis, keys: (redis, keys))
    monkeypatch.setattr(connection, "Payloads", lambda own, apart, outages: (own, apart, outages))
    return found, closed


async def test_each_purpose_has_connections_of_its_own_by_its_name(made):
    """The reader's is not mended in secret: after each loss the state has to be read again."""
    found, closed = made
    its = RunConnection.to(RunUrl.parse("redis://here:1/0"), "w" * 60)
    plain, second = SimpleNamespace(payloads=""), SimpleNamespace(payloads="2")
    assert its.payloads(plain) == (its.blobs, None, its.outages)
    own, (redis, blobs), outages = its.payloads(second)
    assert (own, blobs, outages) == (its.blobs, (redis, its.keys), its.outages)
    assert its.payloads(second)[1][0] is redis, "it is connected to once"
    assert [(server.split("//")[1], how) for server, how in found] == [
        (f"here:{port}/0", {"name": f"anabranch-{what}-{'w' * 60}"[:64], "connections": 4, "retries": retries})
        for port, what, retries in ((1, "member", 3), (1, "heart", 3), (1, "reader", 0), (2, "payloads", 0))
    ]
    with pytest.raises(ConnectionError):
        async with AsyncExitStack() as stack:
            its.close_with(stack)
    assert sorted(closed) == ["heart", "member", "payloads", "reader"], "one that fails leaves none open"
