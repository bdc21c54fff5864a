"""Preflight checks of a server's availability, version, eviction policy and client limit."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from redis.asyncio import Redis
from redis.exceptions import AuthenticationError, RedisError

from anabranch.errors import CommandRefused, ServerUnreachable, UnsuitableServer
from anabranch.queue.client.connection import CONNECT_S, RunClient
from anabranch.queue.client.server_errors import MORE_CLIENTS, out_of_reach
from anabranch.queue.client.url import RunUrl

log = logging.getLogger("anabranch.server")

REPORT_AFTER_S = 2.5  # A wait is first logged after this time.
REPORT_AGAIN_S = 10.0

_LOADS = "accepts connections but does not answer; it may be loading its data"

OLDEST_REDIS = (7, 0)


async def check_server(redis: Redis, url: RunUrl, *, patient: bool = False) -> dict[str, Any]:
    """Reject a server that is too old or may evict keys, using INFO because managed servers block CONFIG. Returns
    INFO, or {} if it is denied. `patient` waits for a server that is loading its data."""
    try:
        info = await answer(redis, url, patient=patient)
        while patient and int(info.get("loading", 0)):
            log.info("waiting for %s: %s", url.redacted, loading(info), extra={"log_only": True})
            await asyncio.sleep(min(REPORT_AGAIN_S, max(1.0, float(info.get("loading_eta_seconds", 1)))))
            info = await answer(redis, url, patient=patient)
    except CommandRefused as error:
        if error.code != "NOPERM":
            raise
        return {}
    except AuthenticationError as error:
        raise ServerUnreachable(f"{url.redacted}: {error}; put user:password@ before the host") from None
    except (RedisError, OSError) as error:
        what = out_of_reach(error, f"no answer in {CONNECT_S:.0f} s")
        raise ServerUnreachable(f"{url.redacted}: {what}") from None
    judge_server(info, url.redacted)
    return info


async def answer(redis: Redis, url: RunUrl, *, patient: bool = False) -> dict[str, Any]:
    """Read INFO. A loading server accepts connections immediately, but may reply much later."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    wait_s = REPORT_AFTER_S
    asking = asyncio.ensure_future(redis.info())
    try:
        while not (await asyncio.wait({asking}, timeout=wait_s))[0]:
            waited_s = loop.time() - began
            reached = isinstance(redis, RunClient) and redis.was_reached
            silent = f"{url.redacted} " + (_LOADS if reached else "does not answer")
            limited = not patient or not reached
            if limited and waited_s >= CONNECT_S:
                raise ServerUnreachable(f"{silent}: look at its log, or try again later") if reached else TimeoutError
            log.info("waiting: %s (for %.0f s)", silent, waited_s)
            wait_s = CONNECT_S - waited_s if limited else REPORT_AGAIN_S
        return asking.result()
    finally:
        asking.cancel()
        await asyncio.gather(asking, return_exceptions=True)


def loading(info: dict[str, Any]) -> str:
    """Describe a server's loading progress."""
    done = float(info.get("loading_loaded_perc", 0))
    left_s = float(info.get("loading_eta_seconds", 0))
    return f"it is still loading its data, {done:.0f} % so far, about {left_s:.0f} s left"


async def look(redis: Redis) -> dict[str, Any]:
    """Read the INFO sections that the synchronizer monitors, or {} if denied."""
    try:
        info: dict[str, Any] = await redis.info("server", "memory", "clients", "stats", "replication")
    except CommandRefused as error:
        if error.code != "NOPERM":
            raise
        return {}
    return info


def judge_server(info: dict[str, Any], where: str) -> None:
    """Raise `UnsuitableServer` unless INFO describes Redis ≥ 7.0 or any Valkey, with `noeviction`."""
    reason = unfit(info)
    if reason is not None:
        raise UnsuitableServer(f"{where}: {reason}")


def unfit(info: dict[str, Any]) -> str | None:
    """Return the problem and remedy for an unsuitable server, or None."""
    version = str(info.get("redis_version", "0"))
    numbers = tuple(int(part) for part in version.split(".")[:2] if part.isdecimal())
    if "valkey_version" not in info and numbers < OLDEST_REDIS:
        return f"Redis {version} is too old; use Redis 7.0 or newer, or Valkey"
    policy = str(info.get("maxmemory_policy", "noeviction"))
    limited = int(info.get("maxmemory", 0)) > 0
    if policy != "noeviction" and (limited or policy.startswith("allkeys")):
        return (
            f"maxmemory-policy is {policy}, which may delete the model; "
            "set it to noeviction (CONFIG SET maxmemory-policy noeviction, or in your provider's console)"
        )
    return None


def crowded(info: dict[str, Any]) -> str | None:
    """Return a message if the server has reached `maxclients`."""
    connected = int(info.get("connected_clients", 0))
    most = int(info.get("maxclients", 0))
    if 0 < most <= connected:
        return f"the server accepts no more clients (maxclients {most}). {MORE_CLIENTS}"
    return None
