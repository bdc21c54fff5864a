"""`anabranch doctor`: checks the server, this machine and the link between them, and suggests fixes."""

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
from redis.utils import str_if_bytes

from anabranch._util import values
from anabranch._util.values import count_text, duration_text, rate_text, size_text
from anabranch.admin.operate import operator, status
from anabranch.errors import AnabranchError, CommandRefused, UsageError
from anabranch.host import sizing
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import has_begun
from anabranch.host.sizing import PROCESS_BYTES, folder_needed, memory_needed, merging_needed
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.names import COARSE, BaseCodec
from anabranch.orchestrator.options import GB, WRITE_BUDGET_GB
from anabranch.orchestrator.storage.checkpoint_schedule import DAY_S, interval_s
from anabranch.queue.client.cluster import spread_slots
from anabranch.queue.client.connection import primaries_of, whole_cluster
from anabranch.queue.client.preflight import answer, loading, unfit
from anabranch.queue.client.server_errors import PERMISSIONS, words
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_run
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

PINGS = 20
SLOW_PING_S = 0.3  # a heartbeat is a second
OFF_S = 5.0  # clock skew worth reporting
MIN_PROBE_BYTES = 64 * 1024
MAX_PROBE_BYTES = 16 * 2**20
LONG_ENOUGH_S = 0.5  # a shorter probe mostly measures latency
PROBE_TTL_S = 60
NODE_S = 3.0  # a node of a cluster that has not answered by then is left out
MERGERS = 4  # number of mergers in the suggested alternative
HEADROOM = 0.8  # fraction of maxmemory above which no round opens
MIN_BEHIND = 256 * 2**20  # the servers' default replica output buffer, in bytes


class Check(NamedTuple):
    """The result of one check of `anabranch doctor`. `ok` is None if it is unknown or only informational."""

    what: str
    ok: bool | None
    says: str
    remedy: str = ""


async def examine(
    url: RunUrl, folder: Path | None = None, parameters: int | None = None, workers: int | None = None
) -> AsyncIterator[Check]:
    """Yield each result as it is ready. `folder` adds a disk check; `parameters` and `workers` size a planned run."""
    async with operator(url, check=False) as redis:
        info = await _info(redis, url)
        yield _version(info, ours=folder is not None)
        yield _eviction(info)
        embedded = folder if folder is not None and has_begun(folder) else None
        yield _persistence(info, suspended=not info.get("aof_enabled", 1) and await _saves_on_exit(redis))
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
        layout = record.layout if record is not None else None
        size = parameters or (sum(f.size for f in layout.fragments) if layout else None)
        base: BaseCodec = layout.base if layout else "bf16"
        fleet = workers or max(1, int(shown.get("live", 1)))
        step_s = (shown.get("averages") or {}).get("step_s")
        is_lockstep = bool((shown.get("job") or {}).get("lockstep"))
        if size is None:
            yield Check("memory", None, "memory use depends on the model size", "pass --parameters 1e9")
        else:
            if record is not None:
                extra_slots = record.extra_slots
            else:
                extra_slots = spread_slots(url.run, primaries_of(redis))
            nodes = 1 + len(extra_slots)
            tightest = await _tightest(redis) if extra_slots else info
            yield _memory(tightest, spec, size, fleet, step_s, nodes, base=base, is_lockstep=is_lockstep)
            needed = memory_needed(spec, size, fleet, step_s, base=base, is_lockstep=is_lockstep)
            yield _replica(info, await _may_be_behind(redis), needed // nodes)
            machine = int(info.get("total_system_memory", 0)) if embedded else 0
            yield _merging(spec, size, fleet, machine, base=base, is_lockstep=is_lockstep)
            if embedded or (record is not None and record.payloads):
                senders = 0
            else:
                senders = fleet
            yield _writes(info, spec, size, senders, step_s, embedded, base=base)
            yield _traffic(spec, size, step_s)
        if url.invitation is not None:
            owner = url.invitation.name
        else:
            owner = "doctor"
        yield await _bandwidth(redis, Keys(url.run), spec, size, owner)
    if folder is not None:
        yield _disk(folder, spec, size, step_s, base=base)


async def _info(redis: Redis, url: RunUrl) -> dict[str, Any]:
    """Return INFO, or {} if it is not permitted."""
    try:
        return await answer(redis, url)
    except CommandRefused as error:
        if error.code != "NOPERM":
            raise
        return {}


# --- the server ---------------------------------------------------------------------------------------------


def _version(info: dict[str, Any], *, ours: bool = False) -> Check:
    """Check the version. For an embedded server (`ours`), also show its executable."""
    if not info:
        return Check("server", None, "version unknown (INFO is not permitted)", "use Redis 7.0+ or Valkey")
    if "valkey_version" in info:
        name = f"Valkey {info['valkey_version']}"
    else:
        name = f"Redis {info['redis_version']}"
    if ours and "executable" in info:
        name += f", {info['executable']}"
    too_old = unfit({**info, "maxmemory_policy": "noeviction"})
    return Check("server", too_old is None, too_old or name, "upgrade it" if too_old else "")


def _eviction(info: dict[str, Any]) -> Check:
    if not info:
        return Check("eviction", None, "its policy is not known", "it has to be noeviction")
    policy = info.get("maxmemory_policy", "noeviction")
    wrong = unfit({**info, "redis_version": "99.0"})
    return Check("eviction", wrong is None, wrong or f"maxmemory-policy {policy}: nothing is evicted")


async def _saves_on_exit(redis: Redis) -> bool:
    with suppress(CommandRefused, RedisError):
        found: Any = await redis.config_get("shutdown-on-sigterm")
        return any("save" in str_if_bytes(value).split() for value in found.values())
    return False


def _persistence(info: dict[str, Any], *, suspended: bool = False) -> Check:
    if not info:
        return Check("persistence", None, "not known", "appendonly yes keeps the run over a restart")
    if int(info.get("loading", 0)):
        return Check("persistence", False, loading(info), "try again later")
    for key in ("aof_last_write_status", "aof_last_bgrewrite_status", "rdb_last_bgsave_status"):
        if info.get(key, "ok") != "ok":
            return Check("persistence", False, f"{key} is {info[key]}", "free some space on the server's disk")
    if int(info.get("aof_enabled", 0)):
        return Check("persistence", True, "the append-only file is on: a restart loses nothing that was merged")
    if suspended:
        message = "the server saves only when it exits: a power failure costs the work since the last checkpoint"
        return Check("persistence", None, message, "anabranch up --write-budget-gb 0 writes every merge to disk")
    return Check(
        "persistence",
        False,
        "the append-only file is off: a restart goes back to the last snapshot or checkpoint",
        "CONFIG SET appendonly yes, and in its configuration",
    )


async def _cluster(redis: Redis, info: dict[str, Any]) -> Check:
    """Check that the run survives the loss of a cluster node."""
    if not int(info.get("connected_slaves", 0)):
        message = "the run's node has no replica: the run stalls while it is down, and is lost with it"
        return Check("cluster", False, message, "give each primary a replica")
    names = ("cluster-require-full-coverage", "min-replicas-to-write")
    try:
        found: Any = await redis.config_get(*names)
    except CommandRefused, RedisError:
        found = {}
    config = {str_if_bytes(name): str_if_bytes(value) for name, value in found.items()}
    if set(names) - set(config):
        return Check(
            "cluster",
            None,
            "the failover settings cannot be read (CONFIG is not permitted)",
            f"{names[0]} has to be no, and {names[1]} 0",
        )
    wrong = []
    remedies = []
    if config[names[0]] != "no":
        wrong.append(f"{names[0]} is {config[names[0]]}: every run stalls while any primary is down")
        remedies.append(f"{names[0]} no")
    if config[names[1]] != "0":
        wrong.append(
            f"{names[1]} is {config[names[1]]}: after a fail-over nothing is written until there is a replica"
        )
        remedies.append(f"{names[1]} 0")
    if wrong:
        return Check("cluster", False, "; ".join(wrong), f"CONFIG SET {' '.join(remedies)} on every node")
    return Check("cluster", True, "a replica takes over when the node that has the run is lost")


async def _access(redis: Redis, url: RunUrl) -> Check:
    """Report the privileges that this URL grants."""
    invitation = url.invitation
    if invitation is not None:
        return Check("access", True, f"this URL only allows joining as {invitation.name}, {invitation.ends}")
    try:
        user = await redis.execute_command("ACL", "WHOAMI")  # type: ignore[no-untyped-call]
        may: Any = await redis.execute_command("ACL", "DRYRUN", user, "FLUSHALL")  # type: ignore[no-untyped-call]
    except CommandRefused:
        return Check("access", True, "this URL cannot manage the server")
    if may not in (b"OK", "OK"):
        return Check("access", True, "this URL cannot empty the server")
    return Check(
        "access",
        None,
        "this URL can do everything on this server, including erasing it and impersonating any member",
        "anabranch invite --name NAME gives each member a restricted URL",
    )


async def _permission(redis: Redis, url: RunUrl) -> Check:
    """Probe the required permissions with commands that change nothing."""
    keys = Keys(url.run)
    try:
        await redis.hdel(keys.state, "no such field")
        await redis.xtrim(keys.control, maxlen=1_000_000_000)
        await redis.pubsub_numsub(keys.knock)
        await redis.exists(keys.blob("doctor", "0", 0))
    except CommandRefused as error:
        return Check("permission", False, str(error), f"grant the required permissions: {PERMISSIONS}")
    except RedisError as error:
        return Check("permission", False, words(error), "check the server's log and disk")
    return Check("permission", True, "this user may read and write the run")


# --- the link -----------------------------------------------------------------------------------------------


async def _latency(redis: Redis) -> Check:
    took = []
    for _ in range(PINGS):
        began = time.perf_counter()
        await redis.ping()
        took.append(time.perf_counter() - began)
    median = statistics.median(took)
    message = f"a round trip takes {duration_text(median)} ({duration_text(max(took))} at worst)"
    slow = median > SLOW_PING_S
    return Check("latency", not slow, message, "raise workers.heartbeat_s to 3 or more" if slow else "")


async def _clock(redis: Redis) -> Check:
    began = time.time()
    seconds, micro = await redis.time()
    offset = seconds + micro / 1e6 - (began + time.time()) / 2
    off = abs(offset) > OFF_S
    message = f"the server's clock and this one differ by {duration_text(abs(offset))}"
    return Check("clock", None if off else True, message, "this only affects log timestamps" if off else "")


async def _bandwidth(redis: Redis, keys: Keys, spec: RunSpec, size: int | None, owner: str = "doctor") -> Check:
    """Measure both directions with a temporary value."""
    key = keys.blob(owner, secrets.token_hex(8), 0)
    amount = MIN_PROBE_BYTES
    try:
        while True:
            began = time.perf_counter()
            await redis.set(key, bytes(amount), ex=PROBE_TTL_S)
            up_s = time.perf_counter() - began
            began = time.perf_counter()
            await redis.get(key)
            down_s = time.perf_counter() - began
            if min(up_s, down_s) >= LONG_ENOUGH_S or amount >= MAX_PROBE_BYTES:
                break
            amount *= 4
        await redis.unlink(key)
    except (AnabranchError, RedisError) as error:
        return Check("bandwidth", None, f"not measured: {error}")
    up = amount / up_s
    down = amount / down_s
    message = f"{rate_text(up)} up, {rate_text(down)} down"
    if size is not None:
        up_s = encoded_bytes(spec.workers.codec, size) / up
        down_s = encoded_bytes(spec.workers.whole, size) / down
        message += f": {duration_text(up_s)} to send the whole model, {duration_text(down_s)} to fetch it"
    return Check("bandwidth", True, message)


# --- capacity -----------------------------------------------------------------------------------------------


async def _tightest(redis: Redis) -> dict[str, Any]:
    """Return the INFO of the primary with the least memory."""
    found = []
    async with whole_cluster(redis, primaries=True) as nodes:
        for node in nodes:
            with suppress(AnabranchError, RedisError, OSError):  # unreachable nodes are reported elsewhere
                async with asyncio.timeout(NODE_S):
                    found.append(dict(await node.info("memory")))
    return min(found, key=_room, default={})


def _room(info: dict[str, Any]) -> float:
    return int(info.get("maxmemory", 0)) or int(info.get("total_system_memory", 0)) or math.inf


def _memory(
    info: dict[str, Any],
    spec: RunSpec,
    size: int,
    workers: int,
    step_s: float | None,
    nodes: int = 1,
    *,
    base: BaseCodec = "bf16",
    is_lockstep: bool = False,
) -> Check:
    """Check the memory of the smallest of the `nodes` that share the payloads."""
    needed = memory_needed(spec, size, workers, step_s, base=base, is_lockstep=is_lockstep)
    limit = int(info.get("maxmemory", 0))
    message = f"{size:,} parameters and {count_text(workers, 'worker')} need up to {size_text(needed)}"
    if spec.workers.codec in COARSE:
        coarse = ""
    else:
        coarse = 'a smaller workers.codec ("int4"), or '
    smaller = f"use {coarse}--payloads for contributions"
    if nodes > 1:
        needed = -(-needed // nodes)
        message += f", {size_text(needed)} on each of {nodes} nodes"
        smaller = f"use {coarse}more primaries: a run spreads over those that exist at its start"
    if not limit:
        total = int(info.get("total_system_memory", 0))
        if total:
            room = f"; the server has no limit, its machine {size_text(total)}"
        else:
            room = "; the server has no limit"
        fits = not total or needed < HEADROOM * total
        return Check("memory", fits, message + room, "" if fits else smaller)
    fits = needed <= HEADROOM * limit
    return Check(
        "memory",
        fits,
        f"{message}; maxmemory is {size_text(limit)}",
        "" if fits else f"set maxmemory to {size_text(needed / HEADROOM)} or more, or {smaller}",
    )


async def _may_be_behind(redis: Redis) -> int | None:
    """Return the replica lag in bytes at which the server disconnects it: 0 if unlimited, None if unknown."""
    try:
        found: Any = await redis.config_get("client-output-buffer-limit", "repl-backlog-size")
    except CommandRefused, RedisError:
        return None
    config = {str_if_bytes(k): str_if_bytes(v).replace("slave", "replica").split() for k, v in found.items()}
    words = config.get("client-output-buffer-limit", [])
    if "replica" not in words:
        return None
    limits = [int(words[words.index("replica") + place]) for place in (1, 2)]  # the hard and the soft limit
    least = int(config.get("repl-backlog-size", ["0"])[0])  # the server ignores a lower limit
    if not any(limits):
        return 0
    return max(min(filter(None, limits)), least)


def _replica(info: dict[str, Any], allowed: int | None, needed: int) -> Check:
    """Check the replica buffer. It must hold the writes made during a full resync, or the resync restarts forever. On
    a link twice as fast as the run writes, that is about half the data size."""
    behind = max(needed // 2, MIN_BEHIND)
    attached = int(info.get("connected_slaves", 0))
    if attached:
        has = f"{attached} attached"
    elif info:
        has = "none is attached"
    else:
        has = "replica count unknown"
    setting = f'client-output-buffer-limit "replica {-(-behind // 2**20)}mb 0 0"'
    if allowed is None:
        return Check(
            "replica",
            None,
            f"{has}; the replica buffer limit cannot be read (CONFIG is not permitted)",
            f"where the provider lets you, set {setting}; sync_full in INFO must not keep growing",
        )
    if allowed == 0 or allowed >= behind:
        return Check("replica", True, f"{has}; one may be {size_text(allowed) if allowed else 'any amount'} behind")
    return Check(
        "replica",
        False if attached else None,
        f"{has}; one that is {size_text(allowed)} behind needs a full resync, and payloads come in bursts",
        f"CONFIG SET {setting} repl-backlog-size 256mb, and in its configuration",
    )


def _merging(
    spec: RunSpec, size: int, workers: int, machine: int = 0, *, base: BaseCodec = "bf16", is_lockstep: bool = False
) -> Check:
    """`machine` is the memory that the synchronizer shares with the servers, or 0 if it runs elsewhere."""
    alone, each = (merging_needed(spec, size, workers, count, base=base) for count in (1, MERGERS))
    shared = f"or each of {MERGERS} others (`anabranch merger`) {size_text(each)}"
    message = f"the synchronizer needs up to {size_text(alone)} on its machine, {shared}"
    if not machine:
        return Check("merging", None, message)
    total = alone + memory_needed(spec, size, workers, base=base, is_lockstep=is_lockstep) + PROCESS_BYTES
    message += f"; with the servers, `up` needs {size_text(total)} of this machine's {size_text(machine)}"
    fits = total < HEADROOM * machine
    return Check("merging", fits, message, "" if fits else "use a larger machine, or mergers on other machines")


def _writes(
    info: dict[str, Any],
    spec: RunSpec,
    size: int,
    senders: int,
    step_s: float | None,
    embedded: Path | None,
    *,
    base: BaseCodec = "bf16",
) -> Check:
    """Estimate disk writes. `senders` workers upload to this server, and `embedded` is the folder of `up`."""
    budget = 0.0
    pinned = frozenset[str]()
    if embedded:
        options = Remembered(embedded)
        budget = options.write_budget_gb() * GB
        pinned = options.pinned()
    every_s = interval_s(spec, size, budget, pinned | spec.pinned(stored=True))
    saved = sizing.checkpoint_writes(spec, size, every_s)
    cycle = sizing.version_bytes(spec, size, base=base) + senders * encoded_bytes(spec.workers.codec, size)
    cycles = DAY_S / (spec.rounds.inner_steps * (step_s or 1.0)) * int(info.get("aof_enabled", 1))
    appended = cycle * cycles * sizing.rewrite_factor(spec, size, base=base)
    message = f"about {size_text(saved + appended)} per day{'' if step_s else ' at one step per second'}: "
    message += f"{size_text(appended)} for the append-only file, {size_text(saved)} for checkpoints"
    message += f" (one every {duration_text(every_s)})" if every_s else ""
    if saved + appended <= (budget or WRITE_BUDGET_GB * GB):
        return Check("writes", True, message)
    if saved > appended:
        remedy = "a longer checkpoint.every_s writes less"
    elif budget:
        remedy = f"above {size_text(budget)}, `up` suspends that file if the run has checkpoints and no mergers"
    elif embedded:
        remedy = f"anabranch up --write-budget-gb {WRITE_BUDGET_GB:g} limits the wear of an SSD"
    else:
        remedy = "to spare an SSD, raise rounds.inner_steps, or set appendonly no and rely on checkpoints"
    return Check("writes", None, message, remedy)


def _traffic(spec: RunSpec, size: int, step_s: float | None) -> Check:
    """Per worker: every fragment goes up and comes down once in a cycle of H steps."""
    up = encoded_bytes(spec.workers.codec, size)
    down = encoded_bytes(spec.workers.broadcast, size)
    if not step_s:
        return Check("traffic", None, f"{size_text(up)} up and {size_text(down)} down per worker and {_cycle(spec)}")
    cycles = 3600 / (spec.rounds.inner_steps * step_s)
    return Check(
        "traffic", None, f"{size_text(cycles * up)} up and {size_text(cycles * down)} down per worker and hour"
    )


def _cycle(spec: RunSpec) -> str:
    return f"{spec.rounds.inner_steps} steps (rounds.inner_steps)"


def _disk(folder: Path, spec: RunSpec, size: int | None, step_s: float | None, *, base: BaseCodec = "bf16") -> Check:
    """Compare the run's needs with the folder's disk, and with that of its checkpoints if they are on another."""
    free = shutil.disk_usage(_existing(folder)).free
    message = f"{size_text(free)} are free in {folder}"
    if size is None:
        return Check("disk", True, message)
    options = Remembered(folder)
    taken = _taken(folder)
    elsewhere = ""
    fits = True
    parts = folder_needed(spec, size, step_s, options.size_limits(), base=base)
    location = options.text("checkpoints")
    if "://" in location:
        elsewhere = f"; checkpoints take up to {size_text(parts.pop('checkpoints'))} in the object store"
    elif location and _existing(there := Path(location)).stat().st_dev != _existing(folder).stat().st_dev:
        wanted = parts.pop("checkpoints")
        left = shutil.disk_usage(_existing(there)).free
        elsewhere = f"; checkpoints take up to {size_text(wanted)} in {there}, where {size_text(left)} are free"
        fits = left + _taken(there) >= wanted
    elif location and not Path(location).is_relative_to(folder.absolute()):
        taken += _taken(Path(location))
    needed = sum(parts.values())
    details = ", ".join(f"{name} {size_text(part)}" for name, part in parts.items())
    message += f"; the run takes up to {size_text(needed)} there ({details}){elsewhere}"
    if free + taken < needed or not fits:
        return Check("disk", False, message, "free some space, or put --checkpoints elsewhere")
    return Check("disk", True, message)


def _existing(folder: Path) -> Path:
    return next(path for path in [folder.absolute(), *folder.absolute().parents] if path.exists())


def _taken(folder: Path) -> int:
    """Sum the existing files, which already count towards the required space."""
    total = 0
    for file in folder.rglob("*"):
        with suppress(OSError):  # files come and go
            total += file.lstat().st_size
    return total


# --- - ------------------------------------------------------------------------------------------------------


def parse_count(text: str) -> int:
    """A number of parameters, as 1e9 or 7B."""
    try:
        count = values.count(text)
        if 1 <= count <= 1e13:
            return round(count)
    except ValueError:
        pass
    raise UsageError(f"--parameters {text!r}: expected a number of parameters, such as 125M, 1e9 or 7B")
