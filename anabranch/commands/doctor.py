"""Whether a server, this machine and the line between them are fit for a run: one line each, with what to do."""

from __future__ import annotations

import asyncio
import math
import secrets
import shutil
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from redis.exceptions import RedisError

from anabranch._util import values
from anabranch._util.values import brief
from anabranch.commands.operate import operator, status
from anabranch.errors import AnabranchError, CommandRefused, UsageError
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.names import COARSE
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.client.cluster import homes_over
from anabranch.queue.client.connection import primaries_of, whole_cluster
from anabranch.queue.client.preflight import answer, loading, unfit
from anabranch.queue.client.server_errors import PERMISSIONS, words
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_run
from anabranch.queue.server.aof import rewritten_from
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

PINGS = 20
SLOW_PING_S = 0.3  # a heartbeat is a second
OFF_S = 5.0  # two clocks may differ by so much before it is said
LEAST_BYTES, MOST_BYTES = 64 * 1024, 16 * 2**20  # that are sent to measure the line
LONG_ENOUGH_S = 0.5  # for the rate to be the line's
PROBE_TTL_S = 60
NODE_S = 3.0  # a node of a cluster that has not answered by then is left out
MERGERS = 4  # of the example that is given
GLOBAL_BYTES = 8  # a parameter of a version: bfloat16, what that lacks of float32, and the momentum
HEADROOM = 0.8  # of maxmemory: above it no round opens
LEAST_BEHIND = 256 * 2**20  # bytes that every server lets a replica be behind, unless told otherwise


class Check(NamedTuple):
    """`ok` None: it cannot be told, or is only worth knowing."""

    what: str
    ok: bool | None
    says: str
    remedy: str = ""


async def examine(
    url: RunUrl, folder: Path | None = None, parameters: int | None = None, workers: int | None = None
) -> AsyncIterator[Check]:
    """Every finding as soon as it is there. `folder`: a run directory whose disk counts, too; `parameters` and
    `workers`: of a run that is not there yet, or will be larger."""
    async with operator(url, check=False) as redis:
        info = await _info(redis, url)
        yield _version(info, ours=folder is not None)
        yield _eviction(info)
        yield _persistence(info)
        if int(info.get("loading", 0)):
            return  # it answers nothing else until then
        if int(info.get("cluster_enabled", 0)):
            yield await _cluster(redis, info)
        yield await _access(redis, url)
        if url.invitation is None:
            yield await _permission(redis, url)
        yield await _latency(redis)
        yield await _clock(redis)
        record = await read_run(redis, Keys(url.run))
        spec = record.spec if record is not None else RunSpec()
        shown: dict[str, Any] = await status(url) if record is not None else {}
        size = parameters or (sum(f.size for f in record.layout.fragments) if record and record.layout else None)
        fleet = workers or max(1, int(shown.get("live", 1)))
        step_s = (shown.get("averages") or {}).get("step_s")
        if size is None:
            yield Check("memory", None, "how much a run needs depends on its model", "say --parameters 1e9")
        else:
            homes = record.homes if record is not None else homes_over(url.run, primaries_of(redis))
            nodes = 1 + len(homes)
            tightest = await _tightest(redis) if homes else info
            yield _memory(tightest, spec, size, fleet, step_s, nodes)
            yield _replica(info, await _may_be_behind(redis), memory_needed(spec, size, fleet, step_s) // nodes)
            yield _merging(spec, size, fleet)
            yield _traffic(spec, size, step_s)
        owner = url.invitation.name if url.invitation is not None else "doctor"
        yield await _bandwidth(redis, Keys(url.run), spec, size, owner)
    if folder is not None:
        yield _disk(folder, spec, size, step_s)


async def _info(redis: Redis, url: RunUrl) -> dict[str, Any]:
    """{} where it is not permitted."""
    try:
        return await answer(redis, url)
    except CommandRefused as error:
        if error.code != "NOPERM":
            raise
        return {}


# --- the server ---------------------------------------------------------------------------------------------


def _version(info: dict[str, Any], *, ours: bool = False) -> Check:
    """`ours`: a run directory's server. Which program serves that is worth knowing."""
    if not info:
        return Check("server", None, "it does not say what it is (INFO is not permitted)", "Redis 7.0 or Valkey?")
    name = f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info['redis_version']}"
    if ours and "executable" in info:
        name += f", {info['executable']}"
    too_old = unfit({**info, "maxmemory_policy": "noeviction"})
    return Check("server", too_old is None, too_old or name, "upgrade it" if too_old else "")


def _eviction(info: dict[str, Any]) -> Check:
    if not info:
        return Check("eviction", None, "its policy is not known", "it has to be noeviction")
    policy, wrong = info.get("maxmemory_policy", "noeviction"), unfit({**info, "redis_version": "99.0"})
    return Check("eviction", wrong is None, wrong or f"maxmemory-policy {policy}: nothing is evicted")


def _persistence(info: dict[str, Any]) -> Check:
    if not info:
        return Check("persistence", None, "not known", "appendonly yes keeps the run over a restart")
    if int(info.get("loading", 0)):
        return Check("persistence", False, loading(info), "ask again when it has")
    for key in ("aof_last_write_status", "aof_last_bgrewrite_status", "rdb_last_bgsave_status"):
        if info.get(key, "ok") != "ok":
            return Check("persistence", False, f"{key} is {info[key]}", "make room on the server's disk")
    if int(info.get("aof_enabled", 0)):
        return Check("persistence", True, "the append-only file is on: a restart loses nothing that was merged")
    return Check(
        "persistence",
        False,
        "the append-only file is off: a restart goes back to the last snapshot or checkpoint",
        "CONFIG SET appendonly yes, and in its configuration",
    )


async def _cluster(redis: Redis, info: dict[str, Any]) -> Check:
    """Whether the run goes on while a node of the cluster is away."""
    if not int(info.get("connected_slaves", 0)):
        says = "the node that has the run has no replica: the run stands still while it is away, and is lost with it"
        return Check("cluster", False, says, "give each primary a replica")
    names = ("cluster-require-full-coverage", "min-replicas-to-write")
    try:
        found: Any = await redis.config_get(*names)
    except (CommandRefused, RedisError):
        found = {}
    said = {_text(name): _text(value) for name, value in found.items()}
    if set(names) - set(said):
        return Check(
            "cluster", None, "how it takes the loss of a node cannot be read (CONFIG is not permitted)",
            f"{names[0]} has to be no, and {names[1]} 0",
        )  # fmt: skip
    wrong, remedies = [], []
    if said[names[0]] != "no":
        wrong.append(f"{names[0]} is {said[names[0]]}: every run stands still while any primary is away")
        remedies.append(f"{names[0]} no")
    if said[names[1]] != "0":
        wrong.append(f"{names[1]} is {said[names[1]]}: after a fail-over nothing is written until there is a replica")
        remedies.append(f"{names[1]} 0")
    if wrong:
        return Check("cluster", False, "; ".join(wrong), f"CONFIG SET {' '.join(remedies)} on every node")
    return Check("cluster", True, "a replica takes over when the node that has the run is lost")


async def _access(redis: Redis, url: RunUrl) -> Check:
    """What whoever has this URL can do besides taking part."""
    if (invitation := url.invitation) is not None:
        return Check(
            "access",
            True,
            f"with this URL one can take part as {invitation.name} {invitation.ends}, and do nothing else",
        )
    try:
        user = await redis.execute_command("ACL", "WHOAMI")  # type: ignore[no-untyped-call]
        may: Any = await redis.execute_command("ACL", "DRYRUN", user, "FLUSHALL")  # type: ignore[no-untyped-call]
    except CommandRefused:
        return Check("access", True, "whoever has this URL cannot manage the server")
    if may not in (b"OK", "OK"):
        return Check("access", True, "whoever has this URL cannot empty the server")
    return Check(
        "access",
        None,
        "whoever has this URL can do everything on this server, also empty it and speak for any member",
        "anabranch invite --name NAME gives each member one that can only take part",
    )


async def _permission(redis: Redis, url: RunUrl) -> Check:
    """Write nothing, to see whether writing is allowed, and try what members and operators need besides."""
    keys = Keys(url.run)
    try:
        await redis.hdel(keys.state, "no such field")
        await redis.xtrim(keys.control, maxlen=1_000_000_000)
        await redis.pubsub_numsub(keys.knock)
        await redis.exists(keys.blob("doctor", "0", 0))
    except CommandRefused as error:
        return Check("permission", False, str(error), f"give its user what a run needs: {PERMISSIONS}")
    except RedisError as error:
        return Check("permission", False, words(error), "look at its log and its disk")
    return Check("permission", True, "this user may read and write the run")


# --- the line -----------------------------------------------------------------------------------------------


async def _latency(redis: Redis) -> Check:
    took = []
    for _ in range(PINGS):
        began = time.perf_counter()
        await redis.ping()
        took.append(time.perf_counter() - began)
    median = statistics.median(took)
    says = f"an answer takes {_time(median)} ({_time(max(took))} at worst)"
    slow = median > SLOW_PING_S
    return Check("latency", not slow, says, "raise workers.heartbeat_s to 3 or more" if slow else "")


async def _clock(redis: Redis) -> Check:
    began = time.time()
    seconds, micro = await redis.time()
    offset = seconds + micro / 1e6 - (began + time.time()) / 2
    off = abs(offset) > OFF_S
    says = f"the server's clock and this one differ by {_time(abs(offset))}"
    return Check("clock", None if off else True, says, "nothing depends on it but reading logs" if off else "")


async def _bandwidth(redis: Redis, keys: Keys, spec: RunSpec, size: int | None, owner: str = "doctor") -> Check:
    """Up and down, with a value that is deleted at once."""
    key, amount = keys.blob(owner, secrets.token_hex(8), 0), LEAST_BYTES
    try:
        while True:
            began = time.perf_counter()
            await redis.set(key, bytes(amount), ex=PROBE_TTL_S)
            up_s = time.perf_counter() - began
            began = time.perf_counter()
            await redis.get(key)
            down_s = time.perf_counter() - began
            if min(up_s, down_s) >= LONG_ENOUGH_S or amount >= MOST_BYTES:
                break
            amount *= 4
        await redis.unlink(key)
    except (AnabranchError, RedisError) as error:
        return Check("bandwidth", None, f"not measured: {error}")
    up, down = amount / up_s, amount / down_s
    says = f"{_rate(up)} up, {_rate(down)} down"
    if size is not None:
        up_s = encoded_bytes(spec.workers.codec, size) / up
        down_s = encoded_bytes(spec.workers.whole, size) / down
        says += f": {_time(up_s)} to send the whole model, {_time(down_s)} to fetch it"
    return Check("bandwidth", True, says)


# --- what a run takes ---------------------------------------------------------------------------------------


def memory_needed(spec: RunSpec, size: int, workers: int, step_s: float | None = None) -> int:
    """Bytes of server memory at most: the model, what is written in its place, versions that somebody may still be
    fetching, and a contribution of every worker for every fragment. `step_s`: of the pacing worker, if known."""
    rounds, workers_get = spec.rounds, {spec.workers.whole, spec.workers.broadcast}
    version = sum(encoded_bytes(codec, size) for codec in workers_get)
    being_replaced = min(1.0, (1 + rounds.in_flight) / rounds.fragments)
    superseded = spec.limits.superseded_ttl_s / (rounds.inner_steps * step_s) if step_s else 1.0
    return round(
        GLOBAL_BYTES * size * (1 + being_replaced)
        + superseded * version
        + workers * encoded_bytes(spec.workers.codec, size)
    )


async def _tightest(redis: Redis) -> dict[str, Any]:
    """INFO of the cluster's primary that has least room."""
    found = []
    async with whole_cluster(redis, primaries=True) as nodes:
        for node in nodes:
            with suppress(AnabranchError, RedisError, OSError):  # `_cluster` and the run itself say who is away
                async with asyncio.timeout(NODE_S):
                    found.append(dict(await node.info("memory")))
    return min(found, key=_room, default={})


def _room(info: dict[str, Any]) -> float:
    return int(info.get("maxmemory", 0)) or int(info.get("total_system_memory", 0)) or math.inf


def _memory(
    info: dict[str, Any], spec: RunSpec, size: int, workers: int, step_s: float | None, nodes: int = 1
) -> Check:
    """`nodes`: of a cluster, over which payloads spread; `info` is that of the one with least room."""
    needed, limit = memory_needed(spec, size, workers, step_s), int(info.get("maxmemory", 0))
    says = f"{size:,} parameters and {workers} worker{'s' * (workers != 1)} need up to {_size(needed)}"
    coarse = "" if spec.workers.codec in COARSE else 'a smaller workers.codec ("int4"), or '
    smaller = f"use {coarse}--payloads for contributions"
    if nodes > 1:
        needed = -(-needed // nodes)
        says += f", {_size(needed)} on each of {nodes} nodes"
        smaller = f"use {coarse}more primaries: a run spreads over those that are there when it begins"
    if not limit:
        total = int(info.get("total_system_memory", 0))
        room = f"; the server has no limit, its machine {_size(total)}" if total else "; the server has no limit"
        fits = not total or needed < HEADROOM * total
        return Check("memory", fits, says + room, "" if fits else smaller)
    fits = needed <= HEADROOM * limit
    return Check(
        "memory", fits, f"{says}; maxmemory is {_size(limit)}",
        "" if fits else f"set maxmemory to {_size(needed / HEADROOM)} or more, or {smaller}",
    )  # fmt: skip


async def _may_be_behind(redis: Redis) -> int | None:
    """How many bytes a replica may be behind before the server drops it; 0: any number; None if the server does not
    say."""
    try:
        found: Any = await redis.config_get("client-output-buffer-limit", "repl-backlog-size")
    except (CommandRefused, RedisError):
        return None
    said = {_text(name): _text(value).replace("slave", "replica").split() for name, value in found.items()}
    words = said.get("client-output-buffer-limit", [])
    if "replica" not in words:
        return None
    limits = [int(words[words.index("replica") + place]) for place in (1, 2)]  # at once, and for some time
    least = int(said.get("repl-backlog-size", ["0"])[0])  # a lower limit is not heeded
    return max(min(filter(None, limits)), least) if any(limits) else 0


def _replica(info: dict[str, Any], allowed: int | None, needed: int) -> Check:
    """Check the buffer for replicas. While a replica is copied, the run goes on writing: about half as much as the
    copy, over a network twice as fast as the run writes. The server has to keep all of that, or it begins the copy
    anew, without end."""
    behind = max(needed // 2, LEAST_BEHIND)
    attached = int(info.get("connected_slaves", 0))
    has = f"{attached} attached" if attached else "none is attached" if info else "whether there is one is not known"
    setting = f'client-output-buffer-limit "replica {-(-behind // 2**20)}mb 0 0"'
    if allowed is None:
        return Check(
            "replica", None, f"{has}; how far one may be behind cannot be read (CONFIG is not permitted)",
            f"where the provider lets you, set {setting}; sync_full in INFO must not go on growing",
        )  # fmt: skip
    if allowed == 0 or allowed >= behind:
        return Check("replica", True, f"{has}; one may be {_size(allowed) if allowed else 'any amount'} behind")
    return Check(
        "replica", False if attached else None,
        f"{has}; one that is {_size(allowed)} behind is copied anew, and payloads come in bursts",
        f"CONFIG SET {setting} repl-backlog-size 256mb, and in its configuration",
    )  # fmt: skip


def _text(word: bytes | str) -> str:
    return word.decode() if isinstance(word, bytes) else word


def merging_needed(spec: RunSpec, size: int, workers: int, mergers: int = 1) -> int:
    """Bytes that each of so many needs at most: Θ, momentum and what members hold of it; of fragments in flight also
    every worker's outer gradient and what is computed from them, in float32. Those may all be at one of them."""
    held = 4 + 4 * (spec.merge.outer_momentum > 0) + 2 * (spec.workers.broadcast == "int4")
    in_flight = min((1 + spec.rounds.in_flight) / spec.rounds.fragments, 1 / mergers)
    return round(size * (held / mergers + in_flight * 4 * (workers + 3)))


def _merging(spec: RunSpec, size: int, workers: int) -> Check:
    alone, each = (merging_needed(spec, size, workers, count) for count in (1, MERGERS))
    shared = f"or each of {MERGERS} others (`anabranch merger`) {_size(each)}"
    return Check("merging", None, f"the synchronizer needs up to {_size(alone)} on its machine, {shared}")


def _traffic(spec: RunSpec, size: int, step_s: float | None) -> Check:
    """Per worker: every fragment goes up and comes down once in a cycle of H steps."""
    up, down = encoded_bytes(spec.workers.codec, size), encoded_bytes(spec.workers.broadcast, size)
    if not step_s:
        return Check("traffic", None, f"{_size(up)} up and {_size(down)} down per worker and {_cycle(spec)}")
    cycles = 3600 / (spec.rounds.inner_steps * step_s)
    return Check("traffic", None, f"{_size(cycles * up)} up and {_size(cycles * down)} down per worker and hour")


def _cycle(spec: RunSpec) -> str:
    return f"{spec.rounds.inner_steps} steps (rounds.inner_steps)"


def folder_needed(spec: RunSpec, size: int, step_s: float | None = None) -> dict[str, int]:
    """Bytes that a run directory of `up` takes at most, by what is in it."""
    held = memory_needed(spec, size, 0, step_s)  # contributions go by the server that has no file
    return {
        "checkpoints": GLOBAL_BYTES * size * (spec.checkpoint.keep + 1),
        "the server's file": max(rewritten_from(size), 2 * held) + held,  # and a new one before the old one goes
        "journal and tape": (LeadOptions.journal_mb + LeadOptions.tape_mb) * MB,
    }


def _disk(folder: Path, spec: RunSpec, size: int | None, step_s: float | None) -> Check:
    existing = next(path for path in [folder.absolute(), *folder.absolute().parents] if path.exists())
    free = shutil.disk_usage(existing).free
    says = f"{_size(free)} are free in {folder}"
    if size is None:
        return Check("disk", True, says)
    parts = folder_needed(spec, size, step_s)
    needed = sum(parts.values())
    says += f"; the run takes up to {_size(needed)} there ({', '.join(f'{k} {_size(v)}' for k, v in parts.items())})"
    if free + _taken(folder) < needed:
        return Check("disk", False, says, "make room, or --checkpoints elsewhere")
    return Check("disk", True, says)


def _taken(folder: Path) -> int:
    """Bytes of the files in it: those are not free any more, and counted in what it needs."""
    total = 0
    for file in folder.rglob("*"):
        with suppress(OSError):  # files come and go
            total += file.lstat().st_size
    return total


# --- words --------------------------------------------------------------------------------------------------


def _size(value: float) -> str:
    for limit, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB")):
        if value >= limit:
            return f"{brief(value / limit, 3)} {unit}"
    return f"{brief(value / 1e3, 3)} kB"


def _rate(bytes_per_s: float) -> str:
    bits = 8 * bytes_per_s
    return f"{brief(bits / 1e9)} Gbit/s" if bits >= 1e9 else f"{brief(bits / 1e6, 3)} Mbit/s"


def _time(seconds: float) -> str:
    if seconds >= 120:
        return f"{seconds / 60:.0f} min"
    return f"{brief(seconds)} s" if seconds >= 0.1 else f"{brief(1000 * seconds)} ms"


def parse_count(text: str) -> int:
    """A number of parameters, as 1e9 or 7B."""
    try:
        if 1 <= (count := values.count(text)) <= 1e13:
            return round(count)
    except ValueError:
        pass
    raise UsageError(f"--parameters {text!r}: a number of parameters, as 125M, 1e9 or 7B")
