"""What a server's error replies become: one line naming the command, the setting or permission, and the remedy."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
import redis
from redis._parsers.base import BaseParser
from redis.exceptions import AuthenticationError, MovedError, NoPermissionError, ReadOnlyError, ResponseError
from redis.exceptions import ConnectionError as RedisConnectionError

from anabranch.admin.operate import command
from anabranch.admin.operate import status as read_status
from anabranch.errors import AnabranchError, CommandRefused, ServerUnreachable
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.queue.client.connection import ServerInstance, at_once, connect, plainly
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.server_errors import PERMISSIONS, code_of, is_passing, named, out_of_reach, refused, words
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions
from anabranch.workers.member.synthetic import Pace, SyntheticWorker
from benchmarks.common.ports import reserved_port
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec, process
from tests.support.wait import PATIENCE_S, wait_until, wait_until_sync

QUICK = Pace(step_s=0.003)
MB = 1 << 20
NOBODY = object()  # in a command: a port of ours where nobody listens


async def limited(server: EmbeddedServer, run: str, *rules: str) -> str:
    """The URL of a run for a user who may do only what the rules say."""
    redis = connect(RunUrl.parse(server.url), name="test")
    await redis.execute_command("ACL", "SETUSER", "few", "reset", "on", ">secret", *rules)
    await redis.aclose()
    return f"{server.url.replace('redis://', 'redis://few:secret@')}?run={run}"


def asked(server: EmbeddedServer, *command_: Any) -> ResponseError:
    """The error that a real server gives for this."""
    with redis.Redis.from_url(server.url) as client, pytest.raises(ResponseError) as reply:
        client.execute_command(*command_)
    return reply.value


def set_up(server: EmbeddedServer, *commands: tuple[Any, ...]) -> None:
    with redis.Redis.from_url(server.url) as client:
        for each in commands:
            client.execute_command(*each)


CUT_OFF = [code for code in BaseParser.EXCEPTION_CLASSES if code not in ("ERR", "WRONGPASS", "NOAUTH")]


@pytest.mark.parametrize("code", CUT_OFF)
def test_a_word_that_redis_py_cuts_off_is_known_by_the_errors_kind(code: str) -> None:
    error: Any = BaseParser.parse_error(f"{code} 1 10.0.0.1:7000")  # of a cluster's: where the key is
    assert code_of(error) == code


@pytest.mark.parametrize(
    ("situation", "command_", "code", "passing"),
    [
        ([("SET", "k", "text")], ("XADD", "k", "*", "a", "b"), "WRONGTYPE", False),
        ([], ("EVALHSA",), "ERR", False),
        ([("ACL", "SETUSER", "default", "-set")], ("SET", "k", "v"), "NOPERM", False),
        ([("CONFIG", "SET", "min-replicas-to-write", 1)], ("SET", "k", "v"), "NOREPLICAS", True),
        ([("CONFIG", "SET", "maxmemory", 1)], ("SET", "k", "v"), "OOM", True),
        ([("REPLICAOF", "127.0.0.1", NOBODY)], ("SET", "k", "v"), "READONLY", True),
        (
            [("CONFIG", "SET", "replica-serve-stale-data", "no"), ("REPLICAOF", "127.0.0.1", NOBODY)],
            ("GET", "k"),
            "MASTERDOWN",
            True,
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_error_reply_has_a_code_and_passes_or_not(
    server_factory: ServerFactory,
    nobody: str,
    situation: list[tuple[Any, ...]],
    command_: tuple[Any, ...],
    code: str,
    passing: bool,
) -> None:
    server = server_factory(appendfsync="off")
    port = urlsplit(nobody).port
    set_up(server, *[tuple(port if word is NOBODY else word for word in each) for each in situation])
    error = asked(server, *command_)
    assert code_of(error) == code
    assert is_passing(error) is passing


def test_a_server_that_cannot_save_says_so_until_it_can(server_factory: ServerFactory) -> None:
    server = server_factory(appendfsync="off")
    set_up(server, ("CONFIG", "SET", "save", "100 100"))
    shutil.rmtree(server.options.directory)  # as a disk that is gone
    set_up(server, ("BGSAVE",))
    with redis.Redis.from_url(server.url) as client:
        wait_until_sync(
            lambda: client.info("persistence")["rdb_last_bgsave_status"] != "ok",
            "the server noticed its lost disk",
        )
    error = asked(server, "SET", "k", "v")
    set_up(server, ("CONFIG", "SET", "save", ""))  # or it would not end
    assert code_of(error) == "MISCONF"
    assert is_passing(error)


class ClusterNode(EmbeddedServer):
    """One of two nodes; the other one, which has the slots from 100 on, never answers."""

    def __init__(self, options: ServerOptions, other: int, bus: int) -> None:
        super().__init__(options)
        self._other, self._bus = other, bus

    def _config(self, directory: Path) -> str:
        (directory / "nodes.conf").write_text(
            f"{'a' * 40} 127.0.0.1:{self.port}@{self._bus} myself,master - 0 0 1 connected 0-99\n"
            f"{'b' * 40} 127.0.0.1:{self._other}@{self._other} master - 0 0 2 connected 100-16383\n"
            "vars currentEpoch 2 lastVoteEpoch 0\n"
        )
        more = f"cluster-enabled yes\ncluster-port {self._bus}\ncluster-allow-reads-when-down yes\n"
        return super()._config(directory) + more


@pytest.fixture
def node(tmp_path: Path, nobody: str) -> Iterator[EmbeddedServer]:
    server = ClusterNode(ServerOptions(tmp_path, appendfsync="off"), urlsplit(nobody).port or 0, reserved_port())
    server.start()
    yield server
    server.stop()


def test_that_a_cluster_takes_no_more_clients_passes() -> None:
    refusal = ResponseError("max number of clients + cluster connections reached")  # a plain server says less
    assert is_passing(refusal)
    assert words(refusal).startswith("the server accepts no more clients (maxclients). Its limit of open files")


@pytest.mark.processes
def test_what_a_cluster_answers_is_known(node: EmbeddedServer) -> None:
    here, there = "6915", "a"  # their slots are 22 and 15,495
    set_up(node, ("CLUSTER", "SETSLOT", 22, "MIGRATING", "b" * 40))
    errors = {
        "CLUSTERDOWN": asked(node, "SET", here, "v"),  # not yet sure of its cluster
        "MOVED": asked(node, "GET", there),
        "ASK": asked(node, "GET", here),
        "CROSSSLOT": asked(node, "MGET", here, there),
    }
    assert {code: code_of(error) for code, error in errors.items()} == {code: code for code in errors}
    assert [code for code, error in errors.items() if is_passing(error)] == ["CLUSTERDOWN"]
    for code in ("MOVED", "ASK", "CROSSSLOT"):
        said = str(refused(errors[code], ("GET", "key")))
        assert f"GET key: {code} " in said
        assert "one node of a cluster; the URL's user needs" in said


@pytest.mark.processes
async def test_a_node_that_has_the_run_and_is_down_is_named(node: EmbeddedServer, nobody: str) -> None:
    with pytest.raises(ServerUnreachable, match=f"connecting to 127.0.0.1:{urlsplit(nobody).port}"):
        await Synchronizer(RunUrl.parse(f"{node.url}?run=r"), make_spec("r")).run()


@pytest.mark.processes
async def test_who_may_not_ask_for_the_node_is_told_which_right_is_missing(node: EmbeddedServer) -> None:
    set_up(node, ("ACL", "SETUSER", "few", "on", ">pw", "~*", "&*", "+@all", "-cluster"))
    with pytest.raises(CommandRefused, match=r"one node of a cluster.*\+cluster\|nodes"):
        await Synchronizer(RunUrl.parse(f"redis://few:pw@127.0.0.1:{node.port}/0?run=r"), make_spec("r")).run()


async def test_several_commands_at_once_fail_as_each_by_itself(server_factory: ServerFactory) -> None:
    server = server_factory(appendfsync="off")
    client = connect(RunUrl.parse(server.url), name="test")
    await client.set("text", "v")
    with pytest.raises(CommandRefused, match="XLEN text: WRONGTYPE"):
        await at_once(client, [("GET", "text"), ("XLEN", "text")])
    await client.config_set("min-replicas-to-write", 1)
    with pytest.raises(ResponseError, match=r"^NOREPLICAS") as passing:
        await at_once(client, [("PEXPIRE", "text", 1000)])
    assert is_passing(passing.value)
    await client.aclose()


@pytest.mark.parametrize(
    ("command_", "name"),
    [
        (("HSET", "anabranch:{r/0}:state", "f", b"\x00" * 9000), "HSET anabranch:{r/0}:state"),
        (("EVALSHA", "a94a", 3, "anabranch:{r/0}:lease", "x"), "EVALSHA (a script) anabranch:{r/0}:lease"),
        (("XREAD", "COUNT", 256, "STREAMS", "one", "two", "0", "0"), "XREAD one"),
        (("CONFIG GET", "proto-max-bulk-len"), "CONFIG GET proto-max-bulk-len"),
        (("INFO",), "INFO"),
    ],
)
def test_a_command_is_named_with_its_key_and_without_values(command_: tuple[Any, ...], name: str) -> None:
    assert named(command_) == name


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (NoPermissionError("User few has no permissions to run the 'set' command"), "ACL SETUSER"),
        (ResponseError("ACL failure in script: User few has no permissions to run 'hset'"), "ACL SETUSER"),
        (ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value"), "rename or delete"),
        (ResponseError("Protocol error: invalid bulk length"), "proto-max-bulk-len"),
        (ResponseError("unknown command 'EVALSHA', with args beginning with: 'x'"), "rename-command"),
        (ResponseError("DB index is out of range"), "databases"),
        (ResponseError("ERR Command exceeds maximum allowed size"), "proto-max-bulk-len"),
        (ResponseError("unknown subcommand 'DRYRUN'"), "rename-command"),
        (ResponseError("DENIED Redis is running in protected mode"), "give the server a password"),
        (MovedError("7 10.0.0.2:7002"), "MOVED 7 10.0.0.2:7002; this is one node of a cluster"),
        (ResponseError("something\r\nnobody thought of"), "look at the server's log"),
    ],
)
def test_a_refusal_is_one_line_with_a_remedy(error: ResponseError, remedy: str) -> None:
    text = str(refused(error, ("SET", "key", b"value")))
    assert text.startswith("the server refuses SET key: ")
    assert remedy in text
    assert "\n" not in text


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (AuthenticationError("invalid password"), "the server rejected the password: invalid password"),
        (RedisConnectionError("max number of clients reached"), "the server accepts no more clients (maxclients)"),
        (
            RedisConnectionError("[SSL] certificate verify failed: expired. (_ssl.c:1)"),
            "is not trusted here (expired): end the URL with &ssl_ca_certs=FILE",
        ),
        (
            RedisConnectionError("[SSL] certificate verify failed: not valid for 'box'. (_ssl.c:1)"),
            "is not trusted here (not valid for 'box'): name the host in the URL as its certificate does",
        ),
        (ReadOnlyError("You can't write"), "the server refuses writes: it is a replica, by a fail-over or the URL"),
        (
            ResponseError(f"something\n {'x' * 200}"),
            f"the server is temporarily refusing commands: something {'x' * 110}",
        ),
        (RedisConnectionError("refused"), "Redis does not answer"),
        (OSError("refused"), "Redis does not answer"),
    ],
)
def test_an_outage_is_one_sentence(error: Exception, says: str) -> None:
    assert says in words(error)
    unknown = words(error) == "Redis does not answer"
    further = "refused; is the server running, and the address right?"
    assert out_of_reach(error) == (further if unknown else words(error))


def test_an_error_without_words_is_given_some() -> None:
    assert out_of_reach(OSError(), "no answer in 10 s") == (
        "no answer in 10 s; is the server running, and the address right?"
    )


# --- payloads and the server's limits ---------------------------------------------------------------------


async def test_chunks_fit_what_the_server_takes_in_one_value(server_factory: ServerFactory, run_name: str) -> None:
    redis = connect(RunUrl.parse(server_factory().url), name="test")
    await redis.config_set("proto-max-bulk-len", 2 * MB)
    blobs = RedisBlobs(redis, Keys(run_name))
    data = memoryview(bytes(5 * MB))
    claim = await blobs.put("w", data, "fp32", 60.0)
    assert claim.chunk_bytes == 2 * MB
    assert await blobs.get(claim, data.nbytes) == data
    await redis.config_set("proto-max-bulk-len", MB)
    with pytest.raises(CommandRefused, match=r"SET .*2,097,152 bytes, and its proto-max-bulk-len allows 1,048,576"):
        await blobs.put_again(claim, data, 60.0)
    assert (await blobs.put("w", data, "fp32", 60.0)).chunk_bytes == MB
    await redis.aclose()


async def test_only_the_first_upload_asks_for_the_limit(server_factory, run_name):
    redis = connect(RunUrl.parse(server_factory().url), name="test")
    blobs = RedisBlobs(redis, Keys(run_name))
    await redis.config_resetstat()
    for _ in range(3):
        await blobs.put("w", memoryview(bytes(MB)), "fp32", 60.0)
    assert (await redis.info("commandstats"))["cmdstat_config|get"]["calls"] == 1
    await redis.aclose()


async def test_chunks_fit_what_the_server_reads_of_one_command(server_factory: ServerFactory, run_name: str) -> None:
    redis = connect(RunUrl.parse(server_factory().url), name="test")
    await redis.config_set("client-query-buffer-limit", MB)
    blobs = RedisBlobs(redis, Keys(run_name))
    data = memoryview(bytes(5 * MB))
    claim = await blobs.put("w", data, "fp32", 60.0)
    assert claim.chunk_bytes < MB
    assert await blobs.get(claim, data.nbytes) == data
    await redis.aclose()


async def test_a_run_of_large_fragments_on_a_server_of_small_values(
    server_factory: ServerFactory, run_name: str
) -> None:
    server = server_factory()
    redis = connect(RunUrl.parse(server.url), name="test")
    await redis.config_set("proto-max-bulk-len", MB)
    await redis.aclose()
    spec = make_spec(run_name, task={"name": "synthetic", "options": {"tensors": 2, "size": 600_000}})
    async with bench(f"{server.url}?run={run_name}", spec) as run:
        run.add("w", QUICK)
        await run.reach(1)


async def test_where_the_limit_cannot_be_read_the_error_names_it(
    server_factory: ServerFactory, run_name: str
) -> None:
    server = server_factory()
    url = await limited(server, run_name, "~*", "&*", "+@all", "-config")
    admin, redis = (connect(RunUrl.parse(u), name="test", retries=0) for u in (server.url, url))
    await admin.config_set("proto-max-bulk-len", MB)
    with pytest.raises(Exception, match="proto-max-bulk-len"):
        await RedisBlobs(redis, Keys(run_name)).put("w", memoryview(bytes(5 * MB)), "fp32", 60.0)
    await admin.aclose()
    await redis.aclose()


# --- whoever meets one ------------------------------------------------------------------------------------


async def test_a_user_with_the_permissions_we_name_can_do_everything(
    server_factory: ServerFactory, run_name: str
) -> None:
    rules = PERMISSIONS.split()[3:]
    url = await limited(server_factory(), run_name, *rules)
    async with bench(url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(2)
        await command(RunUrl.parse(url), "pause")
        await wait_until(lambda: run.state.paused, "it is paused")
        assert (await read_status(RunUrl.parse(url)))["run"] == run_name


@pytest.mark.parametrize("missing", ["-evalsha", "-subscribe", "-xread", "-set"])
async def test_a_leader_without_a_permission_ends_naming_it(
    server_factory: ServerFactory, run_name: str, missing: str
) -> None:
    server = server_factory()
    url = await limited(server, run_name, "~*", "&*", "+@all", missing)
    synchronizer = Synchronizer(RunUrl.parse(url), make_spec(run_name))
    worker = SyntheticWorker(RunUrl.parse(f"{server.url}?run={run_name}"), "w", QUICK)
    with pytest.raises(CommandRefused, match=rf"no permissions to run the '{missing[1:]}' .*ACL SETUSER"):
        await both(synchronizer, worker)


async def both(synchronizer: Synchronizer, worker: SyntheticWorker) -> None:
    """Until the synchronizer ends."""
    training = asyncio.create_task(worker.run(), name="worker")
    try:
        await synchronizer.run()
    finally:
        training.cancel()
        await asyncio.gather(training, return_exceptions=True)


async def test_a_worker_without_a_permission_ends_with_an_error_of_ours(
    server_factory: ServerFactory, run_name: str
) -> None:
    server = server_factory()
    async with bench(f"{server.url}?run={run_name}", make_spec(run_name)) as run:
        worker = SyntheticWorker(RunUrl.parse(await limited(server, run_name, "~*", "&*", "+@all", "-xadd")), "w")
        with pytest.raises(CommandRefused, match=r"XADD .*contributions:w: .*'xadd'.*ACL SETUSER"):
            await worker.run()
        assert run.state.members == {}


async def test_a_key_of_another_type_is_named(server_factory: ServerFactory, run_name: str) -> None:
    async with bench(f"{server_factory().url}?run={run_name}", make_spec(run_name)) as run:
        await run.redis.set(run.keys.control, "not a stream")
        await wait_until(lambda: run.event_log("trouble") or run.synchronizer.core, "it goes on")
        with pytest.raises(CommandRefused, match=r"XADD .*:control: WRONGTYPE .*rename or delete"):
            await command(run.url, "pause")


async def test_who_waits_for_nothing_gets_a_line_for_an_outage_too(server_factory: ServerFactory) -> None:
    server = server_factory()
    url = RunUrl.parse(f"{server.url}?run=x")
    redis = connect(url, name="test", retries=0)
    await redis.config_set("min-replicas-to-write", 1)
    with pytest.raises(ServerUnreachable, match="min-replicas-to-write"), plainly(url):
        await redis.set("a", 1)
    server.kill()
    with pytest.raises(ServerUnreachable), plainly(url):
        await redis.set("a", 1)
    await redis.aclose()


@pytest.mark.parametrize("words", [("synchronizer",), ("worker",), ("status",), ("pause",)], ids=" ".join)
async def test_the_command_line_says_it_in_one_line(
    server_factory: ServerFactory, run_name: str, words: tuple[str, ...]
) -> None:
    server = server_factory()
    url = await limited(server, run_name, "~*", "&*", "+@all", "-evalsha", "-get")
    extra = ("--no-page",) if words == ("synchronizer",) else ()
    with process(*words, url, *extra) as child:
        said, _ = child.communicate(timeout=PATIENCE_S)
    assert child.returncode == 2
    lines = [line for line in said.decode().splitlines() if line.startswith("anabranch: ")]
    assert len(lines) == 1
    assert "no permissions" in lines[0]
    assert "Traceback" not in said.decode()


# --- what works without some permissions ------------------------------------------------------------------


async def test_a_user_who_may_not_give_a_connection_its_name_gets_one(
    server_factory: ServerFactory, run_name: str
) -> None:
    url = RunUrl.parse(await limited(server_factory(), run_name, "~*", "+@all", "-client"))
    redis = connect(url, name="somebody")
    assert await redis.ping()
    await redis.aclose()


async def test_a_run_works_without_info_config_and_scan(server_factory: ServerFactory, run_name: str) -> None:
    url = await limited(server_factory(), run_name, "~*", "&*", "+@all", "-info", "-config", "-scan", "-client")
    async with bench(url, make_spec(run_name)) as run:
        run.add("w", QUICK)
        await run.reach(2)
        assert (await read_status(run.url))["leader"]
    redis = connect(RunUrl.parse(url), name="test")
    assert await check_server(redis, RunUrl.parse(url)) == {}
    await redis.aclose()
    with pytest.raises(AnabranchError, match="no run 'other' on this server"):
        await command(RunUrl.parse(url.replace(run_name, "other")), "pause")


@pytest.mark.parametrize("rule", ["-client|setname", "-info", "-client|setname -info"])
async def test_a_user_who_may_not_name_connections_or_ask_is_served(server_factory: ServerFactory, rule: str) -> None:
    server = server_factory()
    url = await limited(server, "x", "~*", "&*", "+@all", *rule.split())
    redis = connect(RunUrl.parse(url), name="test", instance=ServerInstance())
    try:
        await redis.set("a", b"1")
        assert await redis.get("a") == b"1"
        await RedisBlobs(redis, Keys("x")).put("w", memoryview(bytes(100)), "fp32", 60.0)  # by plain sockets
    finally:
        await redis.aclose()
