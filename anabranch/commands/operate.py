"""What an operator does to a run from anywhere: look at it, and put commands on its control stream."""

from __future__ import annotations

import asyncio
import secrets
import shlex
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import reduce
from typing import TYPE_CHECKING, Any

from redis.exceptions import ResponseError

from anabranch._version import VERSION
from anabranch.errors import (
    AnabranchError,
    CommandRefused,
    MalformedMessage,
    MessageError,
    ServerError,
    UsageError,
)
from anabranch.orchestrator.core.status import findings as troubles
from anabranch.orchestrator.core.status.view import ledger_rows
from anabranch.orchestrator.reporting.history import History
from anabranch.orchestrator.reporting.tape import ROUTINE
from anabranch.queue.client.connection import connect, plainly, url_of, whole_cluster
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.runs import Holding, heard_lately, holdings, remove_payloads, remove_run
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.server_errors import words
from anabranch.queue.client.streams import last_id, order, send_command, setting
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.routing import ANSWER_S
from anabranch.queue.protocol.keys import PICTURE_FIELD, Keys
from anabranch.queue.protocol.record_changes import NEW_PREFIX, latest
from anabranch.queue.protocol.records import (
    RunRecord,
    look_back,
    no_such_run,
    read_event,
    read_picture,
    read_run,
)
from anabranch.spec import RunSpec

if TYPE_CHECKING:
    from redis.asyncio import Redis

EVENTS_SHOWN = 12
SAY_EVERY_S = 3.0  # what is waited for
LOOK_MS = 200
FOLLOW_MS = 2000
PAGE = 1000  # events read at once
REMOVING_S = 600.0  # nobody else may lead meanwhile; it goes with the run
PATIENT_S = 10.0  # for workers that may have just left
NOT_BEGUN, LEFT_OVER = "not begun", "gone, but for what anabranch remove takes away"
GONE_HEARTBEATS = 3  # without one a member is gone


async def command(
    url: RunUrl, action: str, *, key: str = "", value: Any = None, by: str = "command line", begun: bool = True
) -> None:
    """Send one command; the leader obeys it when it reads it. `UsageError` if there is no such run; `begun` False:
    there will be, at once."""
    async with operator(url) as redis:
        if begun:
            await _send(redis, url, action, key, value, by)
        else:
            await send_command(redis, Keys(url.run), action, key=key, value=value, by=by)


async def obeyed(
    url: RunUrl,
    action: str,
    say: Callable[[str], None],
    *,
    key: str = "",
    value: Any = None,
    by: str = "command line",
) -> None:
    """Send one command and wait until the leader has done it: `say` gets a line for whatever comes of it, and what
    is waited for. `UsageError` if it is refused."""
    async with operator(url) as redis:
        keys = Keys(url.run)
        newest: Any = await redis.xrevrange(keys.tape, count=1)
        after = newest[0][0].decode() if newest else "0-0"
        identity = await _send(redis, url, action, key, value, by)
        expected = 2 if action == "stop" else 1  # what is announced, then the last checkpoint
        said_at, started = time.monotonic(), time.monotonic()
        while expected:
            # Not polled for: after a stop the server itself may end within a moment.
            found: Any = await redis.xread({keys.tape: after}, block=LOOK_MS)
            for entry, fields in found[0][1] if found else ():
                after, event = entry.decode(), read_event(fields)
                if event is None or event.get("command") != identity:
                    continue
                if event["kind"] == "refused":
                    raise UsageError(event["reason"])
                say(event["reason"] if event["kind"] != "checkpoint" else f"checkpoint: {event['reason']}")
                expected -= 1
            if expected and time.monotonic() - said_at >= SAY_EVERY_S:
                said_at = time.monotonic()
                say(f"{await _waits_for(redis, keys)} (for {said_at - started:.0f} s; Ctrl-C: wait no longer)")


async def _waits_for(redis: Redis, keys: Keys) -> str:
    if await redis.exists(keys.lease):
        return "waiting for the synchronizer to do it"
    return f"no synchronizer leads run {keys.run}: one does it as soon as it is started"


@asynccontextmanager
async def operator(url: RunUrl, *, check: bool = True) -> AsyncIterator[Redis]:
    """A connection for a moment; `check`: only to a server that may hold a run."""
    async with AsyncExitStack() as stack:
        redis = connect(url, name="anabranch-operator")
        stack.push_async_callback(redis.aclose)
        if check:
            await check_server(redis, url)
        with plainly(url):
            yield redis


async def _send(redis: Redis, url: RunUrl, action: str, key: str, value: Any, by: str) -> str:
    keys = Keys(url.run)
    if (record := await read_run(redis, keys)) is None:  # it must not wait there for a run that is begun later
        raise UsageError(await no_such_run(redis, url.run))
    if action == "set":
        key, value = setting(record.spec, key, value)
    return await send_command(redis, keys, action, key=key, value=value, by=by)


async def _refuses_writes(redis: Redis, keys: Keys) -> str | None:
    """Why the leader cannot write, found out by a write of nothing. What the leader stored before does not say it."""
    try:
        await redis.hdel(keys.state, "no such field")
    except ResponseError as error:
        return words(error)
    except CommandRefused:  # our user may only read
        pass
    return None


async def _picture(redis: Redis, keys: Keys) -> bytes | None:
    names = [PICTURE_FIELD, NEW_PREFIX + PICTURE_FIELD]
    found: Any = await redis.hmget(keys.state, names)
    return latest({name.encode(): data for name, data in zip(names, found, strict=True)}, PICTURE_FIELD)


async def status(url: RunUrl) -> dict[str, Any]:
    """The same picture as the page's, read from what the leader stored (at most about a second old)."""
    keys = Keys(url.run)
    async with operator(url) as redis:
        record = await read_run(redis, keys)
        holder: Any = await redis.get(keys.lease)
        stored = await _picture(redis, keys)
        if stored is None:
            empty: dict[str, Any] = {"release": VERSION, "run": url.run, "leader": holder is not None}
            if record is None and holder is None:
                troubles.first(empty, troubles.no_run(await no_such_run(redis, url.run)))
            else:
                troubles.first(empty, troubles.no_synchronizer() if holder is None else troubles.no_picture())
            return empty
        entries: Any = []
        with suppress(CommandRefused):  # whoever is invited sees the members, not the tape
            entries = await redis.xrevrange(keys.tape, count=EVENTS_SHOWN)
        trouble = await _refuses_writes(redis, keys)
    shown = read_picture(stored)
    if trouble is not None:
        troubles.first(shown, troubles.server(trouble))
    elif holder is None and shown["phase"] != "stopped":
        troubles.first(shown, troubles.no_synchronizer())
    events = [event for _, fields in reversed(entries) if (event := read_event(fields)) is not None]
    spoken = {"release": record.release, "schema": record.schema} if record is not None else {"release": VERSION}
    return {**spoken, **shown, "leader": holder is not None, "ledger": ledger_rows(shown), "events": events}


async def curves(url: RunUrl) -> History:
    """What the run was like from its beginning."""
    async with operator(url) as redis:
        stored: Any = await redis.hgetall(Keys(url.run).history)
    return History(stored)


async def happened(url: RunUrl, most: int) -> list[dict[str, Any]]:
    """The newest events but for those of every round, oldest first; none for whoever is invited."""
    found: list[dict[str, Any]] = []
    async with operator(url) as redis:
        with suppress(CommandRefused):
            found, _ = await look_back(redis, Keys(url.run), "", most, lambda event: event["kind"] not in ROUTINE)
    return found[::-1]


async def tape(url: RunUrl, *, follow: bool = False) -> AsyncIterator[dict[str, Any]]:
    """The events that the server has, oldest first; `follow`: and whatever comes, without end."""
    keys, after = Keys(url.run), b"0-0"
    async with operator(url) as redis:
        if await read_run(redis, keys) is None:
            raise UsageError(await no_such_run(redis, url.run))
        newest = await last_id(redis, keys.tape)  # over a long line there is always another by the time we ask
        while follow or order(after) < order(newest):
            options = {"block": FOLLOW_MS} if follow else {}
            found: Any = await redis.xread({keys.tape: after}, count=PAGE, **options)
            for entry, fields in found[0][1] if found else ():
                after = entry
                if (event := read_event(fields)) is not None:
                    yield event
            if not found and not follow:
                return


async def runs(url: RunUrl) -> list[dict[str, Any]]:
    """What is on a server or cluster, a line's worth of each run; `url` may name any of them, or none that exists."""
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
    """All that have a share of what the server or cluster holds. `ServerUnreachable` names one that does not answer:
    without it nobody knows what is there."""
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
    """The stored picture; at least its phase."""
    stored = await _picture(redis, keys)
    try:
        return read_picture(stored) if stored is not None else {"phase": NOT_BEGUN}
    except MalformedMessage as error:
        return {"phase": str(error)}


# --- removing -----------------------------------------------------------------------------------------------


async def remove(url: RunUrl, agree: Callable[[str], None], payloads: str = "") -> str:
    """Remove everything that the server holds of a run, and a second one for payloads; what was done, for people.

    `agree` is told what that is, and raises whatever it likes to keep it. `payloads`: the second server, as the
    synchronizer was given it; by default the one that the run names. `UsageError` if there is no such run, or while
    somebody leads it or takes part.
    """
    keys = Keys(url.run)
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(operator(url))
        servers = await stack.enter_async_context(_primaries(redis))
        if (held := await _held(servers, url.run)) is None:
            raise UsageError(await no_such_run(redis, url.run))
        record = None
        with suppress(MessageError):  # what is damaged, or of a later release, can be removed, too
            record = await read_run(redis, keys)
        await _check_unused(redis, keys, record)
        second = await _second_server(stack, url, payloads, record)
        if second is not None:
            servers = [*servers, second]
            held = await _held(servers, url.run) or held
        checkpoints, _ = await look_back(redis, keys, "", 1, lambda event: event["kind"] == "checkpoint")
        where = checkpoints[0]["reason"] if checkpoints else None
        shown = await _shown(redis, keys)
        stands = shown["phase"] if shown["phase"] in ("stopped", NOT_BEGUN) else "not stopped, but nobody leads it"
        size = f"{held.bytes / 1e6:,.1f} MB in " if held.bytes is not None else ""
        saved = f"its newest checkpoint is {where}" if where else "its tape names no checkpoint"
        agree(f"run {url.run}: {stands}, {shown.get('tokens', 0):,} tokens merged, {size}{held.keys:,} keys; {saved}")
        await _remove(url, redis, servers)
    return (
        f"run {url.run} is removed from the server; its run directory and checkpoints stay where they are, and "
        f"bring it back: anabranch restore {shlex.quote(where or 'CHECKPOINT')} URL"
    )


async def _held(servers: Sequence[Redis], run: str) -> Holding | None:
    """By all of them; None if they hold nothing of it."""
    found = [held for server in servers if (held := (await holdings(server, run)).get(run)) is not None]
    return reduce(Holding.with_, found) if found else None


async def _remove(url: RunUrl, redis: Redis, servers: Sequence[Redis]) -> None:
    """Hold the lease while the run is removed, so that nobody begins to lead it."""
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
    while names := await heard_lately(redis, keys, gone_s):
        if time.monotonic() < until:
            await asyncio.sleep(LOOK_MS / 1000)
            continue
        raise UsageError(
            f"run {keys.run}: {troubles.several(names)} {'is' if len(names) == 1 else 'are'} still there: end what "
            f"trains, and try again {gone_s:g} s later"
        )


def _led(run: str) -> str:
    return f"a synchronizer leads run {run}: end it first (anabranch stop URL), then remove the run"


async def _second_server(stack: AsyncExitStack, url: RunUrl, given: str, record: RunRecord | None) -> Redis | None:
    """The second server, for contributions. If somebody named it, it has to be reachable."""
    if not (address := given or (record.payloads if record is not None else "")):
        return None
    redis = connect(url.beside(address), name="anabranch-operator", retries=0)
    stack.push_async_callback(redis.aclose)
    try:
        with plainly(url.beside(address)):
            async with asyncio.timeout(ANSWER_S):
                await redis.ping()
    except ServerError:
        if given:
            raise
        return None  # it has no disk, and what it holds runs out by itself
    return redis
