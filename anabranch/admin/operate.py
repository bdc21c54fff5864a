"""Remote operations on a run: reading its status and events, sending commands, and removing it."""

from __future__ import annotations

import asyncio
import json
import secrets
import shlex
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import reduce
from typing import TYPE_CHECKING, Any

from redis.exceptions import ResponseError

from anabranch._version import VERSION
from anabranch.errors import (
    AnabranchError,
    CheckpointError,
    CommandRefused,
    MalformedMessage,
    MessageError,
    ServerError,
    UsageError,
)
from anabranch.orchestrator.core.status import findings
from anabranch.orchestrator.core.status.view import ledger_rows
from anabranch.orchestrator.reporting.event_log import ROUTINE
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.queue.client.connection import connect, plainly, url_of, whole_cluster
from anabranch.queue.client.durability import NotStored, confirm_appended
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.releases import check_leader
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.runs import Holding, holdings, recently_active, remove_payloads, remove_run
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.server_errors import words
from anabranch.queue.client.streams import last_id, order, send_command
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.routing import ANSWER_S
from anabranch.queue.protocol.keys import STATUS_FIELD, Keys
from anabranch.queue.protocol.record_changes import NEW_PREFIX, latest
from anabranch.queue.protocol.records import RunRecord, look_back, no_such_run, read_event, read_run, read_status
from anabranch.spec import RunSpec, TaskSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

EVENTS_SHOWN = 12
PROGRESS_EVERY_S = 3.0  # interval between progress lines
LOOK_MS = 200
FOLLOW_MS = 2000
PAGE = 1000  # events read at once
REMOVING_S = 600.0  # lease that locks out synchronizers; it is deleted with the run
PATIENT_S = 10.0  # for workers that may have just left
NOT_BEGUN = "not begun"
LEFT_OVER = "gone, but for what anabranch remove takes away"
GONE_HEARTBEATS = 3  # missed heartbeats after which a member is gone


async def command(
    url: RunUrl, action: str, *, key: str = "", value: Any = None, by: str = "command line", begun: bool = True
) -> None:
    """Send a command without waiting. Raises `UsageError` for an unknown run, unless `begun` is False."""
    async with operator(url) as redis:
        if begun:
            await _send(redis, url, action, key, value, by)
        else:
            await send_command(redis, Keys(url.run), action, key=key, value=value, by=by)


async def obeyed(
    url: RunUrl,
    action: str,
    report: Callable[[str], None],
    *,
    key: str = "",
    value: Any = None,
    by: str = "command line",
) -> dict[str, Any]:
    """Send a command and wait for it, passing progress and results to `report`. Returns its last event.

    Raises `UsageError` if it is rejected, and `CheckpointError` or `NotStored` if its result did not reach the disk.
    """
    async with operator(url) as redis:
        keys = Keys(url.run)
        newest: Any = await redis.xrevrange(keys.event_log, count=1)
        after = newest[0][0].decode() if newest else "0-0"
        identity = await _send(redis, url, action, key, value, by)
        expected = 2 if action == "stop" else 1  # a stop is announced, then writes a checkpoint
        reported_at = time.monotonic()
        started = time.monotonic()
        while True:
            # Block instead of polling: the server may exit right after a stop.
            found: Any = await redis.xread({keys.event_log: after}, block=LOOK_MS)
            if found:
                for entry, fields in found[0][1]:
                    after = entry.decode()
                    event = read_event(fields)
                    if event is None or event.get("command") != identity:
                        continue
                    await _check_outcome(redis, action, event)
                    report(event["reason"] if event["kind"] != "checkpoint" else f"checkpoint: {event['reason']}")
                    expected = expected - 1
                    if not expected:
                        return event
            if time.monotonic() - reported_at >= PROGRESS_EVERY_S:
                reported_at = time.monotonic()
                report(f"{await _waits_for(redis, keys)} (for {reported_at - started:.0f} s; Ctrl-C stops waiting)")


async def _check_outcome(redis: Redis, action: str, event: dict[str, Any]) -> None:
    reason = event["reason"]
    if event["kind"] == "refused":
        raise UsageError(reason)
    if event["kind"] == "trouble" and event.get("where") == "":
        if not event.get("nothing_to_write"):
            raise CheckpointError(f"{reason}; free space, or run `anabranch checkpoint DIR --to FOLDER` on the host")
        if action == "checkpoint":
            raise CheckpointError(reason)
    elif action not in ("checkpoint", "stop"):
        try:
            await confirm_appended(redis)
        except NotStored as error:
            raise NotStored(f"{reason}, but {error}: free disk space on the host to make it last") from None


async def _waits_for(redis: Redis, keys: Keys) -> str:
    if await redis.exists(keys.lease):
        return "waiting for the synchronizer to run the command"
    return f"no synchronizer leads run {keys.run}: the command is queued until one starts"


@asynccontextmanager
async def operator(url: RunUrl, *, check: bool = True) -> AsyncIterator[Redis]:
    """Open a short-lived connection, with the preflight check unless `check` is False."""
    async with AsyncExitStack() as stack:
        redis = connect(url, name="anabranch-operator")
        stack.push_async_callback(redis.aclose)
        if check:
            await check_server(redis, url)
        with plainly(url):
            yield redis


async def _send(redis: Redis, url: RunUrl, action: str, key: str, value: Any, by: str) -> str:
    keys = Keys(url.run)
    record = await read_run(redis, keys)
    if record is None:  # a queued command must not affect a later run
        raise UsageError(await no_such_run(redis, url.run))
    await check_leader(redis, keys, record)
    if action == "set":
        record.spec.changed(key, value)  # Refuse a wrong value here, even if no synchronizer is running.
    return await send_command(redis, keys, action, key=key, value=value, by=by)


async def _refuses_writes(redis: Redis, keys: Keys) -> str | None:
    """Detect rejected writes with a no-op write, since the leader could not store that finding."""
    try:
        await redis.hdel(keys.state, "no such field")
    except ResponseError as error:
        return words(error)
    except CommandRefused:  # our user may only read
        pass
    return None


async def _stored_status(redis: Redis, keys: Keys) -> bytes | None:
    names = [STATUS_FIELD, NEW_PREFIX + STATUS_FIELD]
    found: Any = await redis.hmget(keys.state, names)
    return latest({name.encode(): data for name, data in zip(names, found, strict=True)}, STATUS_FIELD)


async def status(url: RunUrl) -> dict[str, Any]:
    """Read the status that the leader stores about once per second.

    While the launcher that has started the host is running, `host` has its `launch` and its `fleet`.
    """
    async with operator(url) as redis:
        shown = await _read_status(redis, url)
        with suppress(CommandRefused):  # Only the run's owner may read it.
            launch = await redis.get(Keys(url.run).host_launch)
            if launch is not None:
                shown["host"] = json.loads(launch)
        return shown


async def statuses(url: RunUrl) -> AsyncGenerator[dict[str, Any]]:
    """Yield the current `status` again and again, through one connection."""
    async with operator(url) as redis:
        while True:
            yield await _read_status(redis, url)


async def _read_status(redis: Redis, url: RunUrl) -> dict[str, Any]:
    keys = Keys(url.run)
    record = await read_run(redis, keys)
    holder: Any = await redis.get(keys.lease)
    stored = await _stored_status(redis, keys)
    if stored is None:
        empty: dict[str, Any] = {"release": VERSION, "run": url.run, "leader": holder is not None}
        if record is None and holder is None:
            findings.first(empty, findings.no_run(await no_such_run(redis, url.run)))
        else:
            findings.first(empty, findings.no_synchronizer() if holder is None else findings.no_status())
        return empty
    entries: Any = []
    with suppress(CommandRefused):  # invited members cannot read the event log
        entries = await redis.xrevrange(keys.event_log, count=EVENTS_SHOWN)
    trouble = await _refuses_writes(redis, keys)
    shown = read_status(stored)
    if trouble is not None:
        findings.first(shown, findings.server(trouble))
    elif holder is None and shown["phase"] not in findings.OVER:
        findings.first(shown, findings.no_synchronizer())
    events = [event for _, fields in reversed(entries) if (event := read_event(fields)) is not None]
    if record is not None:
        spoken = {"release": record.release, "schema": record.schema}
    else:
        spoken = {"release": VERSION}
    return {**spoken, **shown, "leader": holder is not None, "ledger": ledger_rows(shown), "events": events}


async def has_task(url: RunUrl) -> bool:
    """Whether the run's definition chooses a task for `anabranch worker`."""
    async with operator(url) as redis:
        record = await read_run(redis, Keys(url.run))
    return record is not None and record.spec.task != TaskSpec()


async def posted_jobs(url: RunUrl) -> list[dict[str, Any]]:
    """Read the list of jobs that the host of a `launch --on` keeps on its server."""
    async with operator(url) as redis:
        data = await redis.get(Keys(url.run).host_jobs)
    if data is None:
        raise UsageError(f"the host of run {url.run} has not listed its jobs yet; try again shortly")
    listed: list[dict[str, Any]] = json.loads(data)
    return listed


async def curves(url: RunUrl) -> RunHistory:
    """Read the run's metric history."""
    async with operator(url) as redis:
        stored: Any = await redis.hgetall(Keys(url.run).history)
    return RunHistory(stored)


async def happened(url: RunUrl, most: int) -> list[dict[str, Any]]:
    """Return the latest non-routine events, oldest first. Invited members get none."""
    found: list[dict[str, Any]] = []
    async with operator(url) as redis:
        with suppress(CommandRefused):
            found, _ = await look_back(redis, Keys(url.run), "", most, lambda event: event["kind"] not in ROUTINE)
    return found[::-1]


async def event_log(url: RunUrl, *, follow: bool = False) -> AsyncIterator[dict[str, Any]]:
    """Yield the server's events, oldest first, and with `follow` all later ones."""
    keys = Keys(url.run)
    after = b"0-0"
    async with operator(url) as redis:
        if await read_run(redis, keys) is None:
            raise UsageError(await no_such_run(redis, url.run))
        newest = await last_id(redis, keys.event_log)  # fix the end now: a slow link would never catch up
        while follow or order(after) < order(newest):
            options = {"block": FOLLOW_MS} if follow else {}
            found: Any = await redis.xread({keys.event_log: after}, count=PAGE, **options)
            if found:
                for entry, fields in found[0][1]:
                    after = entry
                    event = read_event(fields)
                    if event is not None:
                        yield event
            if not found and not follow:
                return


async def runs(url: RunUrl) -> list[dict[str, Any]]:
    """Summarize each run on a server or cluster. The run that `url` names need not exist."""
    found = dict[str, Holding]()
    async with operator(url) as redis, _primaries(redis) as servers:
        for server in servers:
            for run, held in (await holdings(server)).items():
                found[run] = found[run].with_(held) if run in found else held
        if len(servers) == 1:
            return [await _line(redis, run, held) for run, held in sorted(found.items())]
    lines = []
    for run, held in sorted(found.items()):
        async with operator(replace(url, run=run), check=False) as redis:  # each may be on another node
            lines.append(await _line(redis, run, held))
    return lines


@asynccontextmanager
async def _primaries(redis: Redis) -> AsyncIterator[list[Redis]]:
    """Connect to all primaries. Raises `ServerUnreachable` if one is down, since results would be incomplete."""
    async with whole_cluster(redis, primaries=True) as servers:
        for server in servers:
            with plainly(url_of(server)):
                async with asyncio.timeout(ANSWER_S):
                    await server.ping()
        yield servers


async def _line(redis: Redis, run: str, held: Holding) -> dict[str, Any]:
    keys = Keys(run)
    shown = await _shown(redis, keys)
    if not await redis.exists(keys.spec):
        shown["phase"] = LEFT_OVER
    return {
        "run": run,
        "phase": shown["phase"],
        "leader": bool(await redis.exists(keys.lease)),
        "live": shown.get("live", 0),
        "tokens": shown.get("tokens", 0),
        "parameters": shown.get("parameters", 0),
        "bytes": held.bytes,
    }


async def _shown(redis: Redis, keys: Keys) -> dict[str, Any]:
    """Return the stored status, or at least a phase."""
    stored = await _stored_status(redis, keys)
    try:
        if stored is not None:
            return read_status(stored)
        return {"phase": NOT_BEGUN}
    except MalformedMessage as error:
        return {"phase": str(error)}


# --- removing -----------------------------------------------------------------------------------------------


async def remove(url: RunUrl, agree: Callable[[str], None], payloads: str = "") -> str:
    """Delete a run from its main and payload servers, and return a summary.

    `agree` receives a description and may raise to cancel. `payloads` overrides the stored payload server. Raises
    `UsageError` if the run does not exist or still has a synchronizer or members.
    """
    keys = Keys(url.run)
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(operator(url))
        servers = await stack.enter_async_context(_primaries(redis))
        held = await _held(servers, url.run)
        if held is None:
            raise UsageError(await no_such_run(redis, url.run))
        record = None
        with suppress(MessageError):  # runs that are damaged or from a later release can be removed too
            record = await read_run(redis, keys)
        await _check_unused(redis, keys, record)
        second = await _second_server(stack, url, payloads, record)
        if second is not None:
            servers = [*servers, second]
            held = await _held(servers, url.run) or held
        checkpoints, _ = await look_back(redis, keys, "", 1, lambda event: event["kind"] == "checkpoint")
        where = checkpoints[0]["reason"] if checkpoints else None
        shown = await _shown(redis, keys)
        if shown["phase"] in (*findings.OVER, NOT_BEGUN):
            stands = shown["phase"]
        else:
            stands = "not stopped, but has no synchronizer"
        if held.bytes is not None:
            size = f"{held.bytes / 1e6:,.1f} MB in "
        else:
            size = ""
        if where:
            saved = f"its newest checkpoint is {where}"
        else:
            saved = "its event log names no checkpoint"
        agree(f"run {url.run}: {stands}, {shown.get('tokens', 0):,} tokens merged, {size}{held.keys:,} keys; {saved}")
        await _remove(url, redis, servers)
    return (
        f"run {url.run} is removed from the server; its run directory and checkpoints are kept. To bring it back: "
        f"anabranch restore {shlex.quote(where or 'CHECKPOINT')} URL"
    )


async def _held(servers: Sequence[Redis], run: str) -> Holding | None:
    """Sum the run's usage over these servers, or return None if it has no keys."""
    found = [held for server in servers if (held := (await holdings(server, run)).get(run)) is not None]
    if not found:
        return None
    return reduce(Holding.with_, found)


async def _remove(url: RunUrl, redis: Redis, servers: Sequence[Redis]) -> None:
    """Hold the lease during removal, so that no synchronizer starts leading."""
    keys = Keys(url.run)
    writer = FencedWriter(redis, keys, f"remove-{secrets.token_hex(4)}")
    if await writer.acquire(REMOVING_S) is not None:
        raise UsageError(_led(url.run))
    try:
        for server in servers:
            await remove_payloads(server, keys)
        await remove_run(redis, keys)
    except BaseException:
        with suppress(AnabranchError, *STALL):
            await writer.renew(0)
        raise


async def _check_unused(redis: Redis, keys: Keys, record: RunRecord | None) -> None:
    if await redis.exists(keys.lease):
        raise UsageError(_led(keys.run))
    gone_s = GONE_HEARTBEATS * (record.spec if record is not None else RunSpec()).workers.heartbeat_s
    until = time.monotonic() + (gone_s + 1.0 if gone_s <= PATIENT_S else 0.0)  # after a stop they have just left
    while names := await recently_active(redis, keys, gone_s):
        if time.monotonic() < until:
            await asyncio.sleep(LOOK_MS / 1000)
            continue
        raise UsageError(
            f"run {keys.run}: {findings.several(names)} {'is' if len(names) == 1 else 'are'} still connected: stop "
            f"all workers, and try again {gone_s:g} s later"
        )


def _led(run: str) -> str:
    return f"a synchronizer leads run {run}: end it first (anabranch stop URL), then remove the run"


async def _second_server(
    stack: AsyncExitStack, url: RunUrl, requested: str, record: RunRecord | None
) -> Redis | None:
    """Connect to the payload server. It must be reachable only if it was named explicitly."""
    address = requested or (record.payloads if record is not None else "")
    if not address:
        return None
    redis = connect(url.beside(address), name="anabranch-operator", retries=0)
    stack.push_async_callback(redis.aclose)
    try:
        with plainly(url.beside(address)):
            async with asyncio.timeout(ANSWER_S):
                await redis.ping()
    except ServerError:
        if requested:
            raise
        return None  # it is diskless, and its keys expire
    return redis
