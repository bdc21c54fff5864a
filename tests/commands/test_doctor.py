"""What the doctor says of a server, and that its estimate of memory holds in a real run."""

from __future__ import annotations

import json
import math
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.commands import doctor
from anabranch.commands.doctor import Check, examine, memory_needed, parse_count
from anabranch.errors import CommandRefused, UsageError
from anabranch.queue.client.connection import connect
from anabranch.queue.client.server_errors import PERMISSIONS
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.spec import RunSpec, parse_spec
from anabranch.workers.member.synthetic import Pace
from benchmarks.__main__ import RESULTS as BENCH
from benchmarks.full_size import results
from benchmarks.full_size.__main__ import RESULTS as FULL_SIZE
from benchmarks.full_size.script.noise_model import SHAPES
from benchmarks.scale import payload_nodes
from tests.conftest import ServerFactory
from tests.support.harness import bench, make_spec

HEALTHY = {
    "redis_version": "7.4.0",
    "maxmemory_policy": "noeviction",
    "aof_enabled": 1,
    "aof_last_write_status": "ok",
    "maxmemory": 10**9,
}


async def examined(url: RunUrl, **options: Any) -> dict[str, Check]:
    return {finding.what: finding async for finding in examine(url, **options)}


def test_whoever_merges_needs_no_more_than_is_said() -> None:
    """By the table in benchmarks/scale/README.md."""
    rows = json.loads((payload_nodes.RESULTS).read_text())["rows"]
    decides = min(row["leader_mb"] for row in rows)  # what a process needs without a part of the model
    for row in rows:
        spec, share = payload_nodes.spec_for(row["parameters"]), max(1, row["mergers"])
        needed = doctor.merging_needed(spec, row["parameters"], row["workers"], share) / 1e6
        measured = max(row["merger_mb"], default=row["leader_mb"]) - decides
        assert needed / 4 < measured < needed


def test_a_whole_host_needs_no_more_than_is_said():
    rows = [row for row in json.loads(BENCH.read_text()) if row["name"].endswith(": host memory")]
    assert len(rows) >= 3
    for row in rows:
        millions, workers = map(int, re.search(r"\((\d+)M\), (\d+) workers", row["name"]).groups())
        case = RunSpec(), millions * 10**6, workers
        said = memory_needed(*case) + doctor.merging_needed(*case) + doctor.PROCESS_BYTES
        assert said / 2 < row["value"] * case[1] < said, row["name"]


def test_the_host_of_a_real_launch_needs_no_more_than_the_estimate():
    rows = [row for row in results.read(FULL_SIZE) if "host_peak_mb" in row and row["case"]["job"] == "trl-sft"]
    assert len(rows) >= 3
    for row in rows:
        case = RunSpec(), 19_537_920, len(row["workers"])  # the parameters of its adapter
        server = memory_needed(*case, is_lockstep=row["case"]["mbit"] >= 1000)
        said = server + doctor.merging_needed(*case) + doctor.PROCESS_BYTES
        assert said / 3 < 1e6 * row["host_peak_mb"] < said, row["case"]


@pytest.mark.parametrize(
    ("job", "workers", "peak_mb"),
    [("detector", 2, 326), ("qlora", 4, 986), ("sdxl-lora", 4, 1483), ("robot-policy", 2, 1705)],
)
def test_the_host_of_an_unchanged_loop_needs_no_more_than_the_estimate_with_a_float32_base(job, workers, peak_mb):
    """`python -m benchmarks.full_size launch JOB` has measured these peaks."""
    case = RunSpec(), sum(map(math.prod, SHAPES[job])), workers
    said = memory_needed(*case, base="fp32") + doctor.merging_needed(*case, base="fp32") + doctor.PROCESS_BYTES
    assert said / 3 < 1e6 * peak_mb < said


async def test_a_run_that_goes_on(server_factory: ServerFactory, run_name: str, tmp_path: Path) -> None:
    """Also that it does not need more memory than is said."""
    server = server_factory()
    spec = make_spec(run_name, task={"options": {"tensors": 8, "size": 250_000}}, limits={"superseded_ttl_s": 2})
    async with bench(f"{server.url}?run={run_name}", spec) as run:
        empty = int((await run.redis.info("memory"))["used_memory"])
        for name in ("a", "b"):
            run.add(name, Pace(step_s=0.02))
        await run.reach(4)
        used = int((await run.redis.info("memory"))["used_memory"]) - empty
        found = await examined(run.url, folder=tmp_path)
        step_s = run.state.averages.step_s
        assert used < 1.25 * memory_needed(spec, 2_000_000, 2, step_s), "a little goes to streams and buffers"
    assert {finding.what for finding in found.values() if finding.ok is False} == set()
    assert "2,000,000 parameters and 2 workers need up to" in found["memory"].says
    assert "per worker and hour" in found["traffic"].says
    assert "to send the whole model" in found["bandwidth"].says
    assert re.fullmatch(r"Valkey \d+\.\d+\.\d+, /.*valkey-server", found["server"].says)


async def test_a_run_that_is_not_there_yet(run_url: str) -> None:
    found = await examined(RunUrl.parse(run_url))
    assert found["memory"].remedy == "pass --parameters 1e9"
    found = await examined(RunUrl.parse(run_url), parameters=parse_count("100B"), workers=8)
    assert not found["memory"].ok
    assert "100,000,000,000 parameters and 8 workers need up to" in found["memory"].says


def test_the_layouts_in_the_documents_hold_what_is_said() -> None:
    """And not a tenth of a billion parameters more."""
    text, free = (Path(__file__).parents[2] / "docs/guides/deployment.md").read_text(), doctor.HEADROOM * 64e9
    rows = re.findall(r"^\| .*? \| ([\d.]+) \| ([\d.]+) \| `", text, re.MULTILINE)
    layouts = [(1, True), (1, False), (4, False)]  # nodes, and whether the synchronizer shares the machine
    for row, (nodes, shared) in zip(rows, layouts, strict=True):
        for said, workers in zip(row, (4, 16), strict=True):
            cases = [(RunSpec(), int((float(said) + more) * 1e9), workers) for more in (0, 0.1)]
            needed = [
                memory_needed(*case) + shared * (doctor.merging_needed(*case) + doctor.PROCESS_BYTES)
                for case in cases
            ]
            assert needed[0] <= nodes * free < needed[1], said
    besides = re.findall(r"(\d+) GB with (\d+)", text)
    assert len(besides) == 2
    for said, workers in besides:
        assert int(said) - 1 < doctor.merging_needed(RunSpec(), 10**9, int(workers)) / 1e9 <= int(said)


@pytest.mark.parametrize(
    ("judge", "differs", "ok", "words"),
    [
        (doctor._version, {}, True, "Redis 7.4.0"),
        (doctor._version, {"redis_version": "6.2.1"}, False, "too old"),
        (doctor._version, {"valkey_version": "9.1.2"}, True, "Valkey 9.1.2"),
        (doctor._eviction, {}, True, "nothing is evicted"),
        (doctor._eviction, {"redis_version": "6.2.1"}, True, "nothing is evicted"),
        (doctor._eviction, {"maxmemory_policy": "allkeys-lru"}, False, "set it to noeviction"),
        (doctor._persistence, {}, True, "append-only file is on"),
        (doctor._persistence, {"aof_enabled": 0}, False, "CONFIG SET appendonly yes"),
        (doctor._persistence, {"aof_last_write_status": "err"}, False, "free some space"),
        (doctor._persistence, {"loading": 1}, False, "still loading"),
    ],
)
def test_each_line_says_what_to_do(judge: Any, differs: dict[str, Any], ok: bool, words: str) -> None:
    finding = judge({**HEALTHY, **differs})
    assert finding.ok is ok
    assert words in f"{finding.says}; {finding.remedy}"
    assert judge({}).ok is None, "who may not ask for INFO is told what it has to be"


async def test_a_server_that_refuses_writes_is_told_in_the_usual_words(server_factory: ServerFactory) -> None:
    server = server_factory(appendfsync="off")
    redis = connect(RunUrl.parse(server.url), name="test")
    await redis.config_set("min-replicas-to-write", 1)
    finding = await doctor._permission(redis, RunUrl.parse(f"{server.url}?run=x"))
    assert (finding.ok, "too few replicas are in sync" in finding.says) == (False, True)
    await redis.aclose()


def test_a_server_that_is_too_small() -> None:
    small, large = (doctor._memory(HEALTHY, RunSpec(), size, 4, None) for size in (10**7, 10**9))
    assert small.ok
    assert not large.ok
    assert "set maxmemory to" in large.remedy


TWO_BYTES = parse_spec(
    {
        "rounds": {"fragments": 8, "inner_steps": 8, "in_flight": 1},
        "workers": {"codec": "bf16", "broadcast": "bf16"},
        "merge": {"outer_momentum": 0.5},
        "limits": {"superseded_ttl_s": 30.0},
        "checkpoint": {"keep": 3},
    }
)  # a parameter, wherever it travels


def test_what_a_run_needs_in_figures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Per parameter 8 bytes, a quarter of them twice; what is superseded, and what workers send, 2 bytes each."""
    size = 10**9
    assert memory_needed(TWO_BYTES, size, 0) == 12 * size
    assert memory_needed(TWO_BYTES, size, 4) == 20 * size
    assert memory_needed(TWO_BYTES, size, 4, step_s=0.75) == 28 * size, "five versions within the explicit TTL"
    needs = "1,000,000,000 parameters and 4 workers need up to 20 GB; "
    smaller = 'use a smaller workers.codec ("int4"), or --payloads for contributions'
    for info, finding in (
        ({"maxmemory": 25 * size}, (True, "maxmemory is 25 GB", "")),
        ({"maxmemory": 24 * size}, (False, "maxmemory is 24 GB", f"set maxmemory to 25 GB or more, or {smaller}")),
        ({"total_system_memory": 26 * size}, (True, "the server has no limit, its machine 26 GB", "")),
        ({"total_system_memory": 25 * size}, (False, "the server has no limit, its machine 25 GB", smaller)),
        ({}, (True, "the server has no limit", "")),
    ):
        ok, says, remedy = finding
        assert doctor._memory(info, TWO_BYTES, size, 4, None) == Check("memory", ok, needs + says, remedy)
    merges = "the synchronizer needs up to 14.2 GB on its machine, or each of 4 others (`anabranch merger`) 8.25 GB"
    assert doctor._merging(TWO_BYTES, size, 4).says == merges
    travels = "2 GB up and 2 GB down per worker and 8 steps (rounds.inner_steps)"
    assert doctor._traffic(TWO_BYTES, size, None).says == travels
    assert doctor._traffic(TWO_BYTES, size, 0.5).says == "1.8 TB up and 1.8 TB down per worker and hour"
    parts = {"checkpoints": 40 * size, "the server's file": 36 * size, "journal and event log": 384_000_000}
    assert doctor.folder_needed(TWO_BYTES, size) == parts
    (tmp_path / "there already").write_bytes(bytes(5000))
    for free, ok in ((sum(parts.values()) - 5000, True), (sum(parts.values()) - 5001, False)):
        monkeypatch.setattr(doctor.shutil, "disk_usage", lambda path, free=free: SimpleNamespace(free=free))
        assert doctor._disk(tmp_path, TWO_BYTES, size, None).ok is ok


@dataclass
class Line:
    """A server at the end of a line, and the clock that it takes time of."""

    pings_s: list[float] = field(default_factory=list)
    ahead_s: float = 0.0
    up: float = 1e6  # bytes per second
    down: float = 4e6
    now: float = 1000.0
    held: dict[str, bytes] = field(default_factory=dict)

    async def ping(self) -> None:
        self.now += self.pings_s.pop()

    async def time(self) -> tuple[int, int]:
        seconds, rest = divmod(self.now + self.ahead_s, 1)
        return int(seconds), round(1e6 * rest)

    async def set(self, key: str, value: bytes, ex: int) -> None:
        assert ex == doctor.PROBE_TTL_S, "it goes even if nobody deletes it"
        self.now += len(value) / self.up
        self.held[key] = value

    async def get(self, key: str) -> None:
        self.now += len(self.held[key]) / self.down

    async def unlink(self, key: str) -> None:
        del self.held[key]


NO_COVER, NO_REPLICAS = "cluster-require-full-coverage", "min-replicas-to-write"


@dataclass
class Server(Line):
    """One that says what it is told to; an error is raised."""

    says: dict[str, Any] = field(default_factory=dict)
    done: list[str] = field(default_factory=list)

    def __getattr__(self, name: str) -> Any:
        async def answer(*words: Any, **options: Any) -> Any:
            self.done.append(" ".join(map(str, (name, *words))))
            said = self.says.get(self.done[-1], self.says.get(name))
            if isinstance(said, Exception):
                raise said
            return said

        return answer


@pytest.mark.parametrize(
    ("replicas", "said", "found"),
    [
        (0, {}, (False, "has no replica: the run stalls while it is down", "give each primary a replica")),
        (1, CommandRefused("no"), (None, "CONFIG is not permitted", f"{NO_COVER} has to be no, and {NO_REPLICAS} 0")),
        (1, {NO_COVER: "no"}, (None, "CONFIG is not permitted", f"{NO_COVER} has to be no, and {NO_REPLICAS} 0")),
        (1, {NO_COVER: "no", NO_REPLICAS: "0"}, (True, "a replica takes over", "")),
        (
            1,
            {NO_COVER: "yes", NO_REPLICAS: "0"},
            (False, f"{NO_COVER} is yes: every run stalls", f"CONFIG SET {NO_COVER} no on every node"),
        ),
        (
            1,
            {NO_COVER: "no", NO_REPLICAS: "2"},
            (False, f"{NO_REPLICAS} is 2: after a fail-over", f"CONFIG SET {NO_REPLICAS} 0 on every node"),
        ),
        (
            1,
            {NO_COVER: "yes", NO_REPLICAS: "2"},
            (False, f"is down; {NO_REPLICAS} is 2", f"CONFIG SET {NO_COVER} no {NO_REPLICAS} 0 on every node"),
        ),
    ],
)
async def test_whether_a_run_outlives_a_node(replicas: int, said: Any, found: tuple[bool | None, str, str]) -> None:
    server: Any = Server(says={"config_get": said})
    check = await doctor._cluster(server, {"connected_slaves": replicas})
    assert (check.what, check.ok, check.remedy) == ("cluster", found[0], found[2])
    assert found[1] in check.says


@pytest.mark.parametrize(
    ("said", "ok", "words"),
    [
        ({"execute_command ACL WHOAMI": CommandRefused("no")}, True, "cannot manage the server"),
        ({"execute_command ACL DRYRUN me FLUSHALL": b"no permission"}, True, "cannot empty the server"),
        ({"execute_command ACL DRYRUN me FLUSHALL": b"OK"}, None, "can do everything on this server"),
    ],
)
async def test_what_whoever_has_the_url_may_do(said: dict[str, Any], ok: bool | None, words: str) -> None:
    server: Any = Server(says={"execute_command ACL WHOAMI": "me", **said})
    check = await doctor._access(server, RunUrl.parse("redis://:secret@127.0.0.1:0/0?run=mine"))
    assert (check.ok, bool(check.remedy)) == (ok, ok is None)
    assert words in check.says


@pytest.mark.parametrize("refused", ["hdel", "xtrim", "pubsub_numsub", "exists"])
async def test_everything_that_a_run_needs_is_tried(refused: str) -> None:
    server: Any = Server(says={refused: CommandRefused("not permitted")})
    check = await doctor._permission(server, RunUrl.parse("redis://127.0.0.1:0/0?run=mine"))
    assert check == Check("permission", False, "not permitted", f"grant the required permissions: {PERMISSIONS}")


URL, GUEST = "redis://:secret@127.0.0.1:0/0?run=mine", "redis://mine~ada:pw@127.0.0.1:0/0?run=mine"
ON_A_CLUSTER = """\
True server: Valkey 9.1.0, /usr/bin/valkey-server
True eviction: maxmemory-policy noeviction: nothing is evicted
True persistence: the append-only file is on: a restart loses nothing that was merged
True cluster: a replica takes over when the node that has the run is lost
None access: this URL can do everything on this server, including erasing it and impersonating any member
True permission: this user may read and write the run
True latency: a round trip takes 2 ms (2 ms at worst)
True clock: the server's clock and this one differ by 0.25 s
False memory: 1,000,000,000 parameters and 4 workers need up to 28 GB, 14 GB on each of 2 nodes; maxmemory is 15 GB
True replica: 1 attached; one may be any amount behind
None merging: the synchronizer needs up to 14.2 GB on its machine, or each of 4 others (`anabranch merger`) 8.25 GB
None writes: about 463 TB per day: 461 TB for the append-only file, 2.3 TB for checkpoints (one every 5 min)
None traffic: 1.2 TB up and 1.2 TB down per worker and hour
True bandwidth: 8 Mbit/s up, 32 Mbit/s down: 33 min to send the whole model, 8 min to fetch it
True disk: 1 TB are free in {folder}; the run takes up to {needed} there
"""
AS_A_GUEST = """\
None server: version unknown (INFO is not permitted)
None eviction: its policy is not known
None persistence: not known
True access: this URL only allows joining as ada, until it is revoked
True latency: a round trip takes 2 ms (2 ms at worst)
True clock: the server's clock and this one differ by 0.25 s
None memory: memory use depends on the model size
True bandwidth: 8 Mbit/s up, 32 Mbit/s down
"""


async def test_everything_that_is_examined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a large run on a cluster, by whoever has its password; by a guest; and of a server that loads its data."""
    config = {NO_COVER: "no", NO_REPLICAS: "0", "client-output-buffer-limit": "replica 0 0 0"}
    server: Any = Server(
        ahead_s=0.25,
        says={
            "execute_command ACL WHOAMI": "me",
            "execute_command": b"OK",
            "config_get": config,
            "info memory": {"maxmemory": 15 * 10**9},
        },
    )
    info: Any = {
        "valkey_version": "9.1.0",
        "redis_version": "7.2.4",
        "executable": "/usr/bin/valkey-server",
        "aof_enabled": 1,
        "cluster_enabled": 1,
        "connected_slaves": 1,
    }
    fragments = [SimpleNamespace(size=4 * 10**8), SimpleNamespace(size=6 * 10**8)]
    layout = SimpleNamespace(fragments=fragments, base="bf16")
    record: Any = SimpleNamespace(spec=TWO_BYTES, layout=layout, extra_slots=(3,), payloads="")

    @asynccontextmanager
    async def operator(url: RunUrl, *, check: bool) -> AsyncIterator[Any]:
        assert not check, "of an unfit one it is said what is wrong"
        yield server

    async def answer(*_: Any) -> Any:
        if isinstance(info, Exception):
            raise info
        return info

    async def read_run(*_: Any) -> Any:
        return record

    async def status(url: RunUrl) -> dict[str, Any]:
        return {"live": 4, "averages": {"step_s": 0.75}}

    clock = SimpleNamespace(perf_counter=lambda: server.now, time=lambda: server.now)
    for name, value in {
        "operator": operator,
        "answer": answer,
        "read_run": read_run,
        "status": status,
        "time": clock,
        "shutil": SimpleNamespace(disk_usage=lambda path: SimpleNamespace(free=10**12)),
    }.items():
        monkeypatch.setattr(doctor, name, value)

    async def said(url: str, **options: Any) -> str:
        server.pings_s = [0.002] * doctor.PINGS
        found = [check async for check in examine(RunUrl.parse(url), **options)]
        return "".join(f"{check.ok} {check.what}: {check.says.partition(' (checkpoints')[0]}\n" for check in found)

    needed = doctor.size_text(sum(doctor.folder_needed(TWO_BYTES, 10**9, 0.75).values()))
    assert await said(URL, folder=tmp_path) == ON_A_CLUSTER.format(folder=tmp_path, needed=needed)
    larger = await said(URL, parameters=2 * 10**9, workers=1)
    assert "2,000,000,000 parameters and 1 worker need up to" in larger
    assert "disk" not in larger
    info, record = CommandRefused("no", "NOPERM"), None
    assert await said(GUEST) == AS_A_GUEST
    info = CommandRefused("no such command")
    with pytest.raises(CommandRefused):
        await said(URL)
    info = {"redis_version": "7.4.0", "loading": 1}
    assert [line.split()[1] for line in (await said(URL)).splitlines()] == ["server:", "eviction:", "persistence:"]


async def test_what_a_line_is_like(monkeypatch: pytest.MonkeyPatch) -> None:
    line: Any = Line([0.002] * (doctor.PINGS - 1) + [0.5])
    monkeypatch.setattr(doctor, "time", SimpleNamespace(perf_counter=lambda: line.now, time=lambda: line.now))
    assert await doctor._latency(line) == Check("latency", True, "a round trip takes 2 ms (0.5 s at worst)")
    line.pings_s = [0.4] * doctor.PINGS
    slow = await doctor._latency(line)
    assert (slow.ok, slow.remedy) == (False, "raise workers.heartbeat_s to 3 or more")
    for ahead_s, ok in ((4.5, True), (-4.5, True), (5.5, None), (-5.5, None)):
        line.ahead_s = ahead_s
        clock = await doctor._clock(line)
        assert (clock.ok, clock.says) == (ok, f"the server's clock and this one differ by {abs(ahead_s)} s")
    bandwidth = await doctor._bandwidth(line, Keys("mine"), TWO_BYTES, 1_500_000)
    assert bandwidth.says == ("8 Mbit/s up, 32 Mbit/s down: 3 s to send the whole model, 0.75 s to fetch it")
    assert line.held == {}


def test_sizes_rates_and_times_have_a_unit() -> None:
    assert [doctor.size_text(value) for value in (999, 1e6, 1.5e9, 2e12)] == ["0.999 kB", "1 MB", "1.5 GB", "2 TB"]
    assert [doctor.rate_text(value) for value in (1e5, 1e8, 1.25e8)] == ["0.8 Mbit/s", "800 Mbit/s", "1 Gbit/s"]
    assert [doctor.duration_text(value) for value in (0.012, 0.1, 99, 120, 3600)] == [
        "12 ms",
        "0.1 s",
        "99 s",
        "2 min",
        "60 min",
    ]


def test_what_a_run_directory_takes_is_bounded_by_the_model(tmp_path: Path) -> None:
    parts = {size: doctor.folder_needed(RunSpec(), size) for size in (10**6, 10**9)}
    assert parts[10**6]["the server's file"] < 150e6
    assert parts[10**9]["the server's file"] < 60e9
    finding = doctor._disk(tmp_path / "not there yet", RunSpec(), 10**6, None)
    assert finding.ok
    assert re.search(r"the run takes up to \d+ MB there \(checkpoints \d+ MB, the server's file ", finding.says)
    assert not doctor._disk(tmp_path, RunSpec(), 10**13, None).ok


def test_what_travels_in_an_hour_is_that_of_its_cycles() -> None:
    spec, size = RunSpec(), 10**9
    once = doctor._traffic(spec, size, None).says.replace(doctor._cycle(spec), "hour")
    assert doctor._traffic(spec, size, 3600 / spec.rounds.inner_steps).says == once
    assert doctor._traffic(spec, 10 * size, 36_000 / spec.rounds.inner_steps).says == once


@pytest.mark.parametrize(
    ("attached", "allowed", "ok", "words"),
    [
        (1, 2**28, False, 'CONFIG SET client-output-buffer-limit "replica 8000mb 0 0"'),
        (0, 2**28, None, "none is attached; one that is 268 MB behind needs a full resync"),
        (1, 8000 * 2**20, True, "1 attached; one may be 8.39 GB behind"),
        (1, 0, True, "any amount"),
        (1, None, None, "sync_full in INFO must not keep growing"),
    ],
)
def test_how_far_a_replica_may_be_behind(attached: int, allowed: int | None, ok: bool | None, words: str) -> None:
    finding = doctor._replica({"connected_slaves": attached}, allowed, 16000 * 2**20)
    assert finding.ok is ok
    assert words in f"{finding.says}; {finding.remedy}"


async def test_the_limit_that_the_server_has(server_factory: ServerFactory) -> None:
    redis = connect(RunUrl.parse(f"{server_factory().url}?run=any"), name="test")
    await redis.config_set("repl-backlog-size", 2**20)
    for setting, allowed in {
        "replica 9000000 4000000 60": 4_000_000,
        "slave 9000000 0 0": 9_000_000,
        "replica 900 0 0": 2**20,
        "replica 0 0 0": 0,
    }.items():
        await redis.config_set("client-output-buffer-limit", setting)
        assert await doctor._may_be_behind(redis) == allowed
    await redis.acl_setuser("default", enabled=True, nopass=True, commands=["-config"])
    assert await doctor._may_be_behind(redis) is None
    await redis.aclose()


@pytest.mark.parametrize(
    ("text", "count"), [("125M", 125_000_000), ("1e9", 10**9), ("7B", 7 * 10**9), ("64k", 64_000)]
)
def test_numbers_of_parameters(text: str, count: int) -> None:
    assert parse_count(text) == count


@pytest.mark.parametrize("text", ["", "many", "-1", "0", "nan", "inf", "1e99"])
def test_what_is_no_number_of_parameters(text: str) -> None:
    with pytest.raises(UsageError, match="as 125M, 1e9 or 7B"):
        parse_count(text)
