"""Looking for the node of a cluster that has a run: what nodes say is forced upon them, so that order is certain."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
import redis.asyncio
from redis.exceptions import BusyLoadingError, ClusterDownError, MovedError
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch.errors import InvitationOver, UnsuitableServer
from anabranch.queue.client import cluster
from anabranch.queue.client.cluster import Slot, following, following_plainly
from anabranch.queue.client.url import Address
from tests.support.wait import PATIENCE_S

A, B, C = (("127.0.0.1", port) for port in (7001, 7002, 7003))
ALL = "0-16383"


def line(node: Address, epoch: int, slots: str = "", flags: str = "master") -> str:
    """A node as another one describes it."""
    return f"{node[1]:040x} {node[0]}:{node[1]}@1 {flags} - 0 0 {epoch} connected {slots}".rstrip()


def view(*lines: str) -> str:
    return "\n".join([*lines, ""])


class Nodes:
    """What each says when it is asked. Whoever is not in `says` is frozen; an error is raised."""

    def __init__(self, says: dict[Address, str | Exception]) -> None:
        self.says = says
        self.asked: list[Address] = []

    async def __call__(self, node: Address) -> str | None:
        self.asked.append(node)
        if node not in self.says:
            await asyncio.Event().wait()
        said = self.says[node]
        if isinstance(said, Exception):
            raise said
        return said


BEFORE = view(line(A, 5, ALL), line(B, 2, flags="slave"), line(C, 3, "1"))
NOBODY = view(line(A, 5, ALL, "master,fail"), line(B, 2, flags="slave"), line(C, 3, "1"))
AFTER = view(line(A, 5, flags="master,fail"), line(B, 6, ALL), line(C, 3, "1"))


async def found(slot: Slot, nodes: Nodes) -> Address:
    async with asyncio.timeout(PATIENCE_S):
        return await slot.find(nodes)


@pytest.fixture
async def slot() -> Slot:
    """By way of A, which has the run."""
    slot = Slot("run", [A])
    assert await found(slot, Nodes({A: BEFORE})) == A
    return slot


@pytest.fixture
def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "ASK_S", 0.01)


@pytest.mark.usefixtures("_hasty")
async def test_a_frozen_node_is_not_waited_for_until_it_thaws(slot: Slot) -> None:
    """While the others have not decided yet who takes over, nobody has the run."""
    slot.doubt(A)
    nodes = Nodes({B: NOBODY, C: NOBODY})
    with pytest.raises(RedisConnectionError, match="no node of the cluster has the run"):
        await found(slot, nodes)
    nodes.says = {B: AFTER, C: AFTER}
    assert await found(slot, nodes) == B


async def test_a_node_that_came_back_empty_does_not_make_us_forget_the_others(slot: Slot) -> None:
    """It has lost what it knew of its cluster, and the URL names it alone."""
    slot.doubt(A)
    empty = view(line(A, 0, flags="myself,master"))
    nodes = Nodes({A: empty, B: NOBODY, C: NOBODY})
    with pytest.raises(RedisConnectionError):
        await found(slot, nodes)
    nodes.says = {A: empty, B: AFTER, C: AFTER}
    assert await found(slot, nodes) == B


async def test_a_cluster_that_was_made_anew_is_found(slot: Slot) -> None:
    """Its epochs begin again, below the one in which we knew who has the run."""
    slot.doubt(A)
    nodes = Nodes(dict.fromkeys((A, B, C), view(line(A, 1, "1"), line(B, 2, ALL), line(C, 3, "2"))))
    with pytest.raises(RedisConnectionError):
        await found(slot, nodes)
    assert await found(slot, nodes) == B


async def test_who_had_the_run_before_is_not_believed(slot: Slot) -> None:
    """It was cut off, and does not know yet that another one took over."""
    assert await found(slot, Nodes({A: AFTER})) == B
    slot.doubt(B)
    nodes = Nodes({A: BEFORE, B: RedisConnectionError("gone"), C: NOBODY})
    for _ in range(2):
        with pytest.raises(RedisConnectionError):
            await found(slot, nodes)


async def test_one_node_that_does_not_know_us_ends_nobody(slot: Slot) -> None:
    """It was away when a member was invited. The others do, and are about to decide who takes over."""
    slot.doubt(A)
    nodes = Nodes({A: RedisConnectionError("gone"), B: NOBODY, C: InvitationOver("the invitation is over")})
    with pytest.raises(RedisConnectionError):
        await found(slot, nodes)
    nodes.says = dict.fromkeys((A, B, C), InvitationOver("the invitation is over"))
    with pytest.raises(InvitationOver):
        await found(slot, nodes)


def test_a_node_that_is_doubted_while_a_payload_looks_for_it() -> None:
    """Another thread does that, at any moment."""

    class Doubted(Slot):
        looks = 0

        @property
        def node(self) -> Address | None:
            self.looks += 1
            return A if self.looks == 1 else None

        @node.setter
        def node(self, node: Address | None) -> None:
            pass

    slot = Doubted("run", [A])
    slot.nodes = (A, B)
    connected: Callable[..., None] = lambda self: None  # noqa: E731
    kind = type("Kind", (redis.Connection,), {"connect": connected})
    connection = following_plainly(kind, slot)()
    connection.connect()
    assert (connection.host, connection.port) == A


class Answering(redis.asyncio.Connection):
    """Each command gets an error."""

    error: Exception
    ended = False

    async def read_response(self, *arguments: Any, **options: Any) -> None:
        raise self.error

    async def disconnect(self, *arguments: Any, **options: Any) -> None:
        self.ended = True


def answering(slot: Slot, error: Exception) -> Any:
    connection = following(Answering, slot, AsyncMock())(host=A[0], port=A[1])
    connection.error = error
    return connection


async def test_a_node_that_is_cut_off_from_the_others_is_left(slot: Slot) -> None:
    """It answers, so nobody would ask the others otherwise."""
    connection = answering(slot, ClusterDownError("The cluster is down"))
    with pytest.raises(ClusterDownError):
        await connection.read_response()
    assert connection.ended
    assert await found(slot, Nodes({A: BEFORE, B: AFTER, C: AFTER})) == B


async def test_a_node_that_was_loading_when_it_was_asked_who_has_the_run() -> None:
    """It is the only one that the URL names, and says later that it has other keys."""
    slot = Slot("run", [A])
    assert await found(slot, Nodes({A: BusyLoadingError()})) == A
    connection = answering(slot, MovedError(f"1 {B[0]}:{B[1]}"))
    with pytest.raises(RedisConnectionError, match=f"has moved to {B[0]}:{B[1]}"):
        await connection.read_response()
    assert connection.ended, "the next command asks again"


async def test_a_node_that_we_may_not_ask() -> None:
    """Its refusal is said as it is."""

    async def silent(node: Address) -> None:
        return None

    slot = Slot("run", [A])
    assert await slot.find(silent) == A
    with pytest.raises(MovedError):
        await answering(slot, MovedError(f"1 {B[0]}:{B[1]}")).read_response()


async def test_several_nodes_that_we_may_not_ask() -> None:
    """They cannot be told from servers that are no cluster's."""

    async def silent(node: Address) -> None:
        return None

    with pytest.raises(UnsuitableServer, match=r"needs \+cluster\|nodes"):
        await Slot("run", [A, B]).find(silent)


class Waiting:
    """A connection to A that waits for an answer, and looks who has the run meanwhile."""

    _node = A

    def __init__(self, then: Address) -> None:
        self.slot = SimpleNamespace(node=A, asked_at=-1e9, find=self.find)
        self.ask, self.done, self._then = object(), list[str](), then

    async def find(self, ask: object) -> None:
        assert ask is self.ask
        self.done.append("looked")
        if len(self.done) == 1:
            raise RedisConnectionError("nobody says it")
        self.slot.node = self._then

    async def disconnect(self, nowait: bool) -> None:
        assert nowait
        self.done.append("left")


async def test_a_silent_node_is_waited_for_as_long_as_it_has_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "ASK_S", 0.0)
    monkeypatch.setattr(cluster, "SILENT_S", 0.0)

    async def never() -> None:
        await asyncio.Event().wait()

    async def answer() -> str:
        return "here"

    async def late() -> None:
        raise TimeoutError("of its own")

    line: Any = Waiting(B)
    async with asyncio.timeout(PATIENCE_S):
        with pytest.raises(RedisConnectionError, match="the run has moved to another node"):
            await cluster.Following._unless_moved(line, never())
    assert line.done == ["looked", "looked", "left"]
    line = Waiting(B)
    assert await cluster.Following._unless_moved(line, answer()) == "here"
    with pytest.raises(TimeoutError, match="of its own"):
        await cluster.Following._unless_moved(line, late())
    assert "left" not in line.done
