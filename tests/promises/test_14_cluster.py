"""Promise 14: on a cluster a run goes on when its node is killed or frozen, or its slot moves, and loses nothing.

Real servers, a replica for each primary. What members do follows a script, so the bits at the end say whether the
model holds each contribution that counts as merged, exactly once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path

import pytest

from anabranch._util.loops import INLINE_BYTES
from anabranch.admin.invitations import invitations
from anabranch.admin.operate import remove, runs, status
from anabranch.commands.doctor import examine
from anabranch.errors import ServerUnreachable, UnsuitableServer
from anabranch.queue.client.cluster import spread_slots
from anabranch.queue.client.connection import at_slot, connect, extra_slots_of
from anabranch.queue.client.runs import lasting
from anabranch.queue.client.scripts import chunk_keys
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys, blob_slot, payload_id
from anabranch.queue.protocol.records import read_run
from anabranch.queue.server.embedded import EmbeddedServer
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common.cluster import Cluster, Node
from tests.support.faults import lives
from tests.support.faults.lives import FEW, mergers, merges_again, scripted_training, shared_out
from tests.support.faults.recovery import Witness, check_books, several_more
from tests.support.harness import Bench, bench, make_spec, stored_claims
from tests.support.network.authority import Authority
from tests.support.network.secured_runs import invited, training
from tests.support.network.tls_cluster import TlsCluster
from tests.support.wait import wait_until

ROUNDS = 3  # of each kind of trouble, in the long form
MANY = 2 * INLINE_BYTES // 128  # a contribution of half of them has a connection for payloads


@pytest.fixture(scope="module")
def whole(processes: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
async def cluster(whole: Cluster) -> AsyncIterator[Cluster]:
    """As if it were new: every node is there."""
    yield whole
    for node in whole.nodes:
        node.thaw()
        if not node.running:
            await asyncio.to_thread(node.start)
    await wait_until(lambda: asyncio.to_thread(whole.is_well), "the cluster is complete again")


# --- trouble ----------------------------------------------------------------------------------------------


async def killed(cluster: Cluster, run: str) -> Node:
    owner = await owner_of(cluster, run)
    await asyncio.to_thread(owner.kill)
    return owner


async def frozen(cluster: Cluster, run: str) -> Node:
    owner = await owner_of(cluster, run)
    owner.freeze()
    return owner


async def moved(cluster: Cluster, run: str) -> Node:
    owner = await owner_of(cluster, run)
    await asyncio.to_thread(cluster.move, run)
    return owner


TROUBLE = {"killed": killed, "frozen": frozen, "moved": moved}


async def owner_of(cluster: Cluster, run: str) -> Node:
    """A node answers for no key while its cluster counts as down, as it does for a moment around a failover."""
    owner = None

    async def has_owner() -> bool:
        nonlocal owner
        owner = await asyncio.to_thread(cluster.owner, run)
        return owner is not None

    await wait_until(has_owner, "a node has the run")
    return owner


async def heal(cluster: Cluster, node: Node) -> None:
    """Until every primary has a replica again, and every replica its data."""
    node.thaw()
    if not node.running:
        await asyncio.to_thread(node.start)
    await wait_until(lambda: asyncio.to_thread(cluster.is_well), "the cluster is complete again")


def scripted_run(
    cluster: Cluster, run: str, directory: Path, tensors: int = FEW
) -> AbstractAsyncContextManager[Bench]:
    return scripted_training(cluster.url(run), run, directory, tensors)


@pytest.mark.release
async def test_a_run_goes_on_when_its_node_is_killed(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    async with scripted_run(cluster, run_name, tmp_path) as run:
        gone = await killed(cluster, run_name)
        await merges_again(run)
        assert await owner_of(cluster, run_name) is not gone


@pytest.mark.long
@pytest.mark.parametrize("trouble", TROUBLE)
async def test_nothing_is_lost_and_nothing_merged_twice(
    cluster: Cluster, run_name: str, tmp_path: Path, trouble: str
) -> None:
    async with scripted_run(cluster, run_name, tmp_path) as run:
        for _ in range(ROUNDS):
            before = await TROUBLE[trouble](cluster, run_name)
            await merges_again(run)
            assert await owner_of(cluster, run_name) is not before
            await heal(cluster, before)


@pytest.mark.release
@pytest.mark.parametrize("trouble", TROUBLE)
async def test_payloads_that_travel_arrive(cluster: Cluster, run_name: str, tmp_path: Path, trouble: str) -> None:
    """They have connections of their own, which do not look for the run themselves."""
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        before = await TROUBLE[trouble](cluster, run_name)
        await merges_again(run)
        await heal(cluster, before)


@pytest.mark.release
async def test_a_merger_dies_with_the_node(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    """What the run's node knows of who merges may be lost with it."""
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        with mergers(cluster.url(run_name), "one", "two") as there:
            await shared_out(run, 2)
            there["one"].kill()
            gone = await killed(cluster, run_name)
            await merges_again(run)
            await shared_out(run, 1)
            await heal(cluster, gone)


@pytest.mark.release
async def test_payloads_lie_on_all_nodes(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    """And the run goes on when one of these is killed."""
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        owner = await owner_of(cluster, run_name)
        await wait_until(lambda: len(payload_nodes(cluster, run_name)) == len(cluster.primaries()), "each has some")
        other = next(node for node in payload_nodes(cluster, run_name) if node is not owner)
        await asyncio.to_thread(other.kill)
        await merges_again(run)
        await heal(cluster, other)
        await merges_again(run)


@pytest.fixture
def encrypted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Nodes that speak TLS only, and only with those who have a certificate."""
    folder = tmp_path_factory.mktemp("encrypted")
    with TlsCluster(Authority(folder), folder) as cluster:
        yield cluster


@pytest.mark.release
@pytest.mark.processes
async def test_all_of_it_goes_by_tls(encrypted: Cluster, run_name: str, tmp_path: Path) -> None:
    url = RunUrl.parse(encrypted.url(run_name))
    async with scripted_run(encrypted, run_name, tmp_path, MANY) as run:
        with mergers(str(url), "one"):
            await shared_out(run, 1)
            nodes = encrypted.primaries()
            await wait_until(lambda: len(payload_nodes(encrypted, run_name)) == len(nodes), "each has some")
            gone = await killed(encrypted, run_name)
            await merges_again(run)

        async def leads() -> bool:  # Ending the merger blocks the leader's event loop, so its lease may have lapsed.
            return bool((await status(url))["leader"])

        await wait_until(leads, "the status names a leader")
        assert run_name in [line["run"] for line in await runs(url)]
        await heal(encrypted, gone)
        findings = {finding.what: finding async for finding in examine(url)}
        assert findings["cluster"].ok
        assert f" on each of {len(nodes)} nodes" in findings["memory"].says


@pytest.mark.release
async def test_payloads_that_nodes_lost_are_uploaded_again(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    """A node for payloads and its replica end, and come back with nothing."""
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        primary = await asyncio.to_thread(cluster.owner, run_name, extra_slots_of(run.redis)[0])
        assert primary is not None
        lost = [*cluster.replicas(primary), primary]
        for node in lost:
            await asyncio.to_thread(node.kill)
        for node in lost:
            await asyncio.to_thread(node.start)
        await heal(cluster, lost[0])
        await merges_again(run)
        await nothing_lacks(run)


@pytest.mark.release
async def test_a_replica_that_lacks_payloads_is_given_them(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    """It takes over with what it had before the versions of now."""
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        primary = await asyncio.to_thread(cluster.owner, run_name, extra_slots_of(run.redis)[0])
        assert primary is not None
        [replica] = await asyncio.to_thread(cluster.replicas, primary)
        await asyncio.to_thread(replica.kill)
        await merges_again(run)
        await asyncio.to_thread(primary.kill)
        await asyncio.to_thread(replica.start)
        replica.ask("CONFIG", "SET", "cluster-replica-validity-factor", 0)  # it may, however old its data is
        await merges_again(run)
        await heal(cluster, primary)
        await nothing_lacks(run)


async def settled_payloads(run: Bench) -> dict[int, set[bytes]]:
    """Keys that the state names in other slots than the run's own, by home; nothing is merged from now on."""
    await run.settle()
    named = {home: set[bytes]() for home in extra_slots_of(run.redis)}
    for fragment in range(2):
        for claim in (await stored_claims(run.redis, run.keys, fragment)).values():
            if home := blob_slot(claim.id):
                named[home] |= {name.encode() for name in chunk_keys(run.keys, claim)}
    return named


async def nothing_lacks(run: Bench) -> None:
    """All that the state names is there to stay, and in other slots nothing else is."""
    while not any((named := await settled_payloads(run)).values()):  # by chance all lie in the run's own slot
        await run.command("resume")
        await run.reach(max(run.versions()) + 1)

    async def as_named() -> bool:
        for home, names in named.items():
            found = [name async for some in lasting(at_slot(run.redis, home), run.keys.at(home)) for name in some]
            if set(found) != names:
                return False
        return True

    await wait_until(as_named, "what stays is what the state names")
    await run.command("resume")


@pytest.mark.release
async def test_a_silent_payload_node_is_named(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    url = RunUrl.parse(cluster.url(run_name))
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        primary = await asyncio.to_thread(cluster.owner, run_name, extra_slots_of(run.redis)[0])
        assert primary is not None
        silent = [*await asyncio.to_thread(cluster.replicas, primary), primary]
        for node in silent:
            node.freeze()

        async def named() -> bool:
            return f":{primary.port} does not answer" in (await status(url))["phase"]

        await wait_until(named, "the status says which node is silent")
        assert f":{primary.port} does not answer" in str(run.synchronizer.trouble), "and so does the page"
        for command in (runs(url), remove(url, print)):
            with pytest.raises(ServerUnreachable, match=f":{primary.port}"):
                await command
        for node in silent:
            await heal(cluster, node)
        await merges_again(run)
        await wait_until(lambda: run.synchronizer.trouble is None, "the trouble is over")


@pytest.mark.release
async def test_no_round_opens_while_a_payload_node_is_full(cluster: Cluster, run_name: str, tmp_path: Path) -> None:
    async with scripted_run(cluster, run_name, tmp_path, MANY) as run:
        primary = await asyncio.to_thread(cluster.owner, run_name, extra_slots_of(run.redis)[0])
        assert primary is not None
        used = primary.ask("INFO", "memory")["used_memory"]
        primary.ask("CONFIG", "SET", "maxmemory", int(used * 1.05))
        await wait_until(lambda: run.state.full, "no round opens")
        await wait_until(lambda: f":{primary.port} is" in str(run.synchronizer.trouble), "the page says which one")
        primary.ask("CONFIG", "SET", "maxmemory", 0)
        await merges_again(run)


async def test_a_run_that_began_without_other_places_goes_on_without(cluster: Cluster, run_name: str) -> None:
    """Its members know none."""
    url = str(RunUrl.parse(cluster.url(run_name)))
    spec = make_spec(run_name, task={"options": {"tensors": MANY, "size": 64}})
    async with bench(url, spec) as run:
        record = await read_run(run.redis, run.keys)
        assert record is not None
        assert record.extra_slots
        await run.redis.set(run.keys.spec, replace(record, extra_slots=()).pack())
    async with bench(url, spec) as run:
        run.add("w")
        await run.reach(1)
        assert await asyncio.to_thread(payload_nodes, cluster, run_name) == [await owner_of(cluster, run_name)]


async def test_what_a_leader_left_without_a_name_gets_an_end(cluster: Cluster, run_name: str) -> None:
    url = RunUrl.parse(cluster.url(run_name))
    async with bench(str(url), make_spec(run_name)) as run:
        home = extra_slots_of(run.redis)[0]
        orphan = run.keys.blob("_", payload_id(home), 0)
        await at_slot(run.redis, home).set(orphan, b"x")
    async with bench(str(url), make_spec(run_name)) as run:

        async def has_an_end() -> bool:
            return bool(await at_slot(run.redis, home).pttl(orphan) != -1)

        await wait_until(has_an_end, "it runs out")


def payload_nodes(cluster: Cluster, run: str) -> list[Node]:
    patterns = [f"{begins}*" for begins in Keys(run).blobs]
    return [node for node in cluster.primaries() if any(node.ask("KEYS", pattern) for pattern in patterns)]


@pytest.mark.release
@pytest.mark.parametrize("place", [0, 1], ids=["the run's node", "a payload node"])
async def test_what_is_lost_with_node_and_leader_is_made_good(
    cluster: Cluster, run_name: str, tmp_path: Path, place: int
) -> None:
    """Only members have what the replica lacks: no version comes back with other bits, and every book balances."""
    url, witness = RunUrl.parse(cluster.url(run_name)), Witness()
    home = (0, *spread_slots(run_name, len(cluster.primaries())))[place]
    options = {"tensors": MANY if home else FEW, "size": 64}
    spec = make_spec(run_name, leader={"lease_s": 0.3}, workers={"heartbeat_s": 0.5}, task={"options": options})
    workers = {
        name: SyntheticWorker(url, name, Pace(step_s=0.005, tokens=n)) for name, n in (("ada", 64), ("bob", 65))
    }
    for worker in workers.values():
        witness.watch(worker)
    with lives.zygote() as mother:
        async with lives.at_work(workers):
            for _ in range(ROUNDS):
                life = mother.begin(url, spec, tmp_path)
                await several_more(url)
                owner = await asyncio.to_thread(cluster.owner, run_name, home)
                assert owner is not None
                await asyncio.gather(mother.kill(life), asyncio.to_thread(owner.kill))
                await wait_until(lambda: asyncio.to_thread(cluster.owner, run_name, home), "a replica has taken over")
                life = mother.begin(url, spec, tmp_path)
                await several_more(url, tmp_path)
                await mother.kill(life)
                await heal(cluster, owner)
            async with bench(str(url), spec, directory=tmp_path) as run:
                await check_books(run, set(workers))
    assert not witness.broken


# --- commands ---------------------------------------------------------------------------------------------


async def test_every_command_finds_the_run(cluster: Cluster, run_name: str) -> None:
    """By way of any node, and of several when the first one named is down; an invitation holds on all of them."""
    owner = await owner_of(cluster, run_name)
    elsewhere, down = [node for node in cluster.nodes if node is not owner][:2]
    url = RunUrl.parse(cluster.url(run_name, elsewhere))
    spec = make_spec(run_name, task={"options": {"tensors": MANY, "size": 64}})
    async with bench(cluster.url(run_name, down), spec) as run:
        run.add("w")
        await run.reach(1)
        guest = await invited(url, "guest")
        assert [invitation["name"] for invitation in await invitations(url)] == ["guest"]
        async with training(guest, "guest"):
            assert (await status(url))["leader"]
        assert run_name in [line["run"] for line in await runs(url)]
        findings = {finding.what: finding async for finding in examine(url)}
        assert findings["cluster"].ok
        assert findings["permission"].ok
        assert f" on each of {len(cluster.primaries())} nodes" in findings["memory"].says
        await asyncio.to_thread(down.kill)
        assert (await status(RunUrl.parse(cluster.url(run_name, down, elsewhere))))["leader"]
    await heal(cluster, down)
    await remove(url, lambda what: None)
    assert (await status(url))["phase"].startswith(f"no run {run_name!r} on this server")
    assert not payload_nodes(cluster, run_name)


async def test_the_doctor_names_dangerous_settings(cluster: Cluster, run_name: str) -> None:
    owner, url = await owner_of(cluster, run_name), RunUrl.parse(cluster.url(run_name))
    settings = {"cluster-require-full-coverage": ("yes", "no"), "min-replicas-to-write": ("1", "0")}
    for name, (dangerous, safe) in settings.items():
        owner.ask("CONFIG", "SET", name, dangerous)
        [finding] = [finding async for finding in examine(url) if finding.what == "cluster"]
        owner.ask("CONFIG", "SET", name, safe)
        assert finding.ok is False
        assert f"{name} is {dangerous}" in finding.says
        assert finding.remedy == f"CONFIG SET {name} {safe} on every node"


async def test_several_hosts_that_are_no_cluster_are_refused(valkey_server: EmbeddedServer, nobody: str) -> None:
    """Some members would use one of them, and some another."""
    port = valkey_server.port
    redis = connect(RunUrl.parse(f"redis://127.0.0.1:{port},{nobody.removeprefix('redis://')}"), name="test")
    with pytest.raises(UnsuitableServer, match=f"127.0.0.1:{port} is not a cluster node"):
        await redis.ping()
    await redis.aclose()
