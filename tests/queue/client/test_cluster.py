"""Where the payloads of a run on a cluster lie, and which node has the run itself."""

from __future__ import annotations

import pytest
from redis.crc import key_slot
from redis.exceptions import AuthenticationError, BusyLoadingError
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch.errors import BlobMissing, UnsuitableServer
from anabranch.queue.client.cluster import Slot, spread_slots
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import Address, RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys, blob_slot, payload_id


@pytest.mark.parametrize("nodes", [2, 3, 4, 16])
@pytest.mark.parametrize("run", ["run", "another-one"])
def test_each_node_has_a_share(run: str, nodes: int) -> None:
    extra_slots = [0, *spread_slots(run, nodes)]
    assert sorted(key_slot(Keys(run).at(home).encode()) * nodes // 16384 for home in extra_slots) == list(
        range(nodes)
    )


def test_without_a_cluster_there_is_one_place() -> None:
    assert spread_slots("run", 0) == spread_slots("run", 1) == ()


def test_an_id_names_its_home() -> None:
    """One of a run that began without a cluster names none, and its keys are what they were."""
    assert [blob_slot(payload_id(home)) for home in (0, 1, 4711)] == [0, 1, 4711]
    old = "0123456789abcdef01234567"
    assert Keys("r").blob("w", old, 3) == f"anabranch:{{r/0}}:blob:w:{old}:3"
    assert Keys("r").blob("w", f"{old}1f", 3) == f"anabranch:{{r/001f}}:blob:w:{old}1f:3"


async def test_a_home_that_the_run_does_not_have_is_not_looked_for(run_url: str) -> None:
    """Whoever sends a claim could have us open connections without end."""
    url = RunUrl.parse(run_url)
    redis = connect(url, name="test")
    blobs = RedisBlobs(redis, Keys(url.run))
    claim = await blobs.put("w", memoryview(b"data"), "raw", 60.0)
    stranger = claim.model_copy(update={"id": f"{claim.id}ff"})
    with pytest.raises(BlobMissing, match="keeps no payloads in"):
        await blobs.get(stranger, 100)
    assert not await blobs.refresh(stranger, 60.0)
    assert bytes(await blobs.get(claim, 100)) == b"data"
    await redis.aclose()


# --- who has the run --------------------------------------------------------------------------------------

NUMBER = key_slot(Keys("run").at(0).encode())
A, B, C = (("10.0.0.1", 7001), ("10.0.0.2", 7002), ("10.0.0.3", 7003))


def line(node: Address, slots: str = "", epoch: int = 1, flags: str = "master", names: str = "") -> str:
    """Of CLUSTER NODES."""
    return f"id {node[0]}:{node[1]}@1{node[1]}{names} {flags} - 0 0 {epoch} connected {slots}".strip()


def elsewhere(node: Address, epoch: int = 1) -> str:
    return line(node, f"{NUMBER + 1}-16383", epoch)


class Nodes:
    """What each node says, or raises; notes who was asked, and which node followers were sent to."""

    def __init__(self, *hosts: Address, **said: str | Exception | None) -> None:
        self.slot, self.asked, self.told = Slot("run", hosts or [A]), list[Address](), list[Address]()
        self.said = {{"a": A, "b": B, "c": C}[name]: text for name, text in said.items()}
        self.slot.follow(self)

    def leave(self, node: Address) -> None:
        self.told.append(node)

    async def ask(self, node: Address) -> str | None:
        self.asked.append(node)
        if isinstance(said := self.said.get(node, RedisConnectionError("refused")), Exception):
            raise said
        return said

    async def find(self) -> Address:
        return await self.slot.find(self.ask)


async def test_the_node_that_has_the_slot_is_found_and_followed() -> None:
    places = [elsewhere(A), line(B, f"0-5 {NUMBER} [93->-id]"), line(C, flags="slave")]
    nodes = Nodes(a="\n".join([*places, line(("", 0), flags="handshake"), line(("", 0), flags="master,noaddr")]))
    assert await nodes.find() == nodes.slot.node == B
    assert (nodes.slot.nodes, nodes.slot.primaries, nodes.told) == ((A, B, C), (A, B), [B])


async def test_a_node_goes_by_its_name_or_by_how_it_was_reached() -> None:
    named = line(A, f"0-{NUMBER}", names=",box.example,shard-id=1")
    assert await Nodes(a=named).find() == ("box.example", A[1])
    assert await Nodes(a=line(("", A[1]), f"0-{NUMBER}")).find() == A, "which does not know its own address"


async def test_a_slot_that_is_only_on_its_way_is_not_there() -> None:
    with pytest.raises(RedisConnectionError, match="no node of the cluster has the run at the moment"):
        await Nodes(a=f"{line(A, f'[{NUMBER}->-id]')}\n{line(B, f'0-{NUMBER}', flags='master,fail')}").find()


async def test_what_was_decided_later_stands() -> None:
    """A node that was away comes back, and still believes that the run is its own."""
    now, before = f"{line(A)}\n{line(B, f'0-{NUMBER}', 3)}", f"{line(A, f'0-{NUMBER}', 2)}\n{line(B)}"
    nodes = Nodes(a=now, b=now)
    assert await nodes.find() == B
    nodes.said[A] = before
    nodes.slot.doubt(B)
    assert nodes.slot.node is None
    nodes.asked.clear()
    assert await nodes.find() == B
    assert nodes.asked == [A, B], "who did not answer last is asked after the others"


async def test_doubt_in_a_node_that_is_no_longer_followed_changes_nothing() -> None:
    nodes = Nodes(a=f"{line(A)}\n{line(B, f'0-{NUMBER}')}")
    nodes.slot.doubt(A)
    await nodes.find()
    nodes.slot.doubt(A)
    assert nodes.slot.node == B


async def test_a_server_by_itself_is_no_cluster() -> None:
    nodes = Nodes(a=None)
    assert await nodes.find() == A
    nodes.slot.doubt(A)
    assert (nodes.slot.node, nodes.slot.nodes) == (A, ())
    with pytest.raises(UnsuitableServer, match=r"10\.0\.0\.1:7001 is not a cluster node"):
        await Nodes(A, B, a=None).find()


async def test_one_that_loads_its_data_is_waited_for_where_there_is_no_other() -> None:
    assert await Nodes(a=BusyLoadingError("LOADING")).find() == A
    assert await Nodes(A, B, a=BusyLoadingError("LOADING"), b=line(B, f"0-{NUMBER}")).find() == B


async def test_why_nobody_can_be_asked_is_said() -> None:
    with pytest.raises(AuthenticationError):
        await Nodes(A, B, a=AuthenticationError("wrong password")).find()
    with pytest.raises(RedisConnectionError, match=r"^refused$"):
        await Nodes().find()
    with pytest.raises(RedisConnectionError, match=r"has the run at the moment: refused$"):
        await Nodes(A, B).find()
