"""Manages invitations and role users through the server's ACL."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

from anabranch._version import OLDEST_PYTHON
from anabranch.admin.operate import operator
from anabranch.errors import ServerError, UsageError
from anabranch.installation import install_command
from anabranch.queue.client import access
from anabranch.queue.client.connection import connect, plainly, url_of, whole_cluster
from anabranch.queue.client.durability import NotStored
from anabranch.queue.client.url import Invitation, RunUrl
from anabranch.queue.payloads.routing import ANSWER_S
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_run
from anabranch.queue.protocol.shared_data import read_manifest
from anabranch.workers.data.repositories import is_on_hub
from anabranch.workers.member.registration import Identity
from anabranch.workers.tasks.data_paths import local_data

if TYPE_CHECKING:
    from redis.asyncio import Redis

FORGETS = "the server has no file for its users (aclfile), so they are lost when it restarts"
UNSAVED = "the server did not save its users (ACL SAVE): if a file defines this one, remove it there too"
MASKED = "PASSWORD"
SOMEBODY = "NAME"


async def invite(url: RunUrl, name: str, lasts_s: float | None) -> tuple[Invitation, str, list[str]]:
    """Create or replace a member's ACL user. Returns the invitation, its password and warnings."""
    Identity(name)  # validates the name
    password = access.new_password()
    async with _servers(url) as (servers, notes):
        if lasts_s is not None:
            until = await access.clock(servers[0]) + math.ceil(lasts_s)
        else:
            until = None
        invitation = Invitation(url.run, name, until)
        for redis in servers:
            await access.delete(redis, [i for i in await access.invited(redis, url.run) if i.name == name])
            await access.set_user(redis, invitation.user, password, access.member_rules(Keys(url.run), name))
        if not await _keep(servers, f"a restart could restore an earlier invitation of {name}"):
            notes.append(FORGETS)
    return invitation, password, notes


async def preparations(url: RunUrl) -> list[str]:
    """Describe what an invited worker needs besides its join command."""
    async with operator(url) as redis:
        record = await read_run(redis, Keys(url.run))
        if record is None:
            return []
        task = record.spec.task
        shared = await read_manifest(redis, Keys(url.run), task.options)
    python = "{}.{}".format(*OLDEST_PYTHON)
    notes = [f"install with Python {python} or newer: {install_command(task)}"]
    data = local_data(task)
    if data and "data" not in shared:
        notes.append(f"the worker needs a copy of {data} (--data), unless you share it with `anabranch share`")
    if task.name == "hf" and (model := task.options.get("model")) and not is_on_hub(str(model)):
        notes.append(f"the worker needs a copy of the model folder {model} (--model)")
    return notes


async def revoke(url: RunUrl, name: str) -> list[str]:
    """Delete an invitation and close its connections. Raises `UsageError` if there is none."""
    found = False
    async with _servers(url) as (servers, notes):
        for redis in servers:
            there = await access.invited(redis, url.run)
            theirs = [invitation for invitation in there if invitation.name == name]
            found = found or bool(theirs)
            await access.delete(redis, theirs)
        # Also without an invitation: this may be a second attempt, after the first could not be stored.
        if not await _keep(servers, f"{name} is locked out now, but could log in again after a restart"):
            notes.append(UNSAVED)
    if not found:
        names = ", ".join(invitation.name for invitation in there) or "nobody"
        raise UsageError(f"{name!r} is not invited to run {url.run}; invited: {names}")
    return notes


async def invitations(url: RunUrl) -> list[dict[str, Any]]:
    async with operator(url) as redis:
        return [{"name": i.name, "until": i.until, "ends": i.ends} for i in await access.invited(redis, url.run)]


def role_lines(url: RunUrl) -> list[str]:
    """Return the commands that create a server user for each role, and one for a member."""
    keys = Keys(url.run)
    users = {access.role_user(url.run, role): rules for role, rules in access.role_rules(keys).items()}
    users[Invitation(url.run, SOMEBODY).user] = access.member_rules(keys, SOMEBODY)
    return [f"ACL SETUSER {user} reset on >{MASKED} {' '.join(rules)}" for user, rules in users.items()]


async def install_roles(url: RunUrl) -> tuple[dict[str, RunUrl], list[str]]:
    """Create the role users with new passwords. Returns their URLs and warnings."""
    made = {}
    async with _servers(url) as (servers, notes):
        for role, rules in access.role_rules(Keys(url.run)).items():
            user = access.role_user(url.run, role)
            password = access.new_password()
            for redis in servers:
                await access.set_user(redis, user, password, rules)
            made[role] = url.with_user(user, password)
        if not await _keep(servers, "a restart could restore the previous passwords"):
            notes.append(FORGETS)
    return made, notes


async def _keep(servers: list[Redis], otherwise: str) -> bool:
    """Persist the users, and return whether all servers can. `otherwise` is the consequence of a failed write."""
    try:
        return all([await access.keep_users(redis) for redis in servers])
    except NotStored as error:
        raise NotStored(f"{error}: {otherwise}; free disk space on the host and repeat the command") from None


@asynccontextmanager
async def _servers(url: RunUrl) -> AsyncIterator[tuple[list[Redis], list[str]]]:
    """Connect to each reachable server with its own ACL: the main server or cluster nodes, and the payload server."""
    async with AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(operator(url))]
        notes = list[str]()
        record = await read_run(servers[0], Keys(url.run))
        nodes = await stack.enter_async_context(whole_cluster(servers[0]))
        if len(nodes) > 1:
            answered = [await _silence(redis, url_of(redis)) for redis in nodes]
            servers = [redis for redis, silence in zip(nodes, answered, strict=True) if silence is None]
            notes += [
                f"nothing was changed on a node of the cluster; do this again once it answers: {silence}"
                for silence in answered
                if silence is not None
            ]
        if record is not None and record.payloads:
            second = url.beside(record.payloads)
            redis = connect(second, name="anabranch-operator", retries=0)
            stack.push_async_callback(redis.aclose)
            silence = await _silence(redis, second)
            if silence is None:
                servers.append(redis)
            else:
                notes.append(f"nothing was changed on the payload server, which is optional for members: {silence}")
        yield servers, notes


async def _silence(redis: Redis, url: RunUrl) -> str | None:
    """Ping a server, and return the error or None."""
    try:
        with plainly(url):
            async with asyncio.timeout(ANSWER_S):
                await redis.ping()
    except ServerError as error:
        return str(error)
    return None
