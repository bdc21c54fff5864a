"""`anabranch up`: an embedded server, the synchronizer and its page, as one, in a run directory."""

from __future__ import annotations

import asyncio
import logging
import re
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from anabranch._util.loops import end_tasks
from anabranch.commands.encryption import Front
from anabranch.commands.operate import status
from anabranch.commands.output.wording import report
from anabranch.commands.run_directory import LOOPBACK, RunDirectory
from anabranch.errors import ServerError
from anabranch.orchestrator.options import MEMORY, LeadOptions
from anabranch.orchestrator.reporting.alerts import check_receiver, send_alerts
from anabranch.orchestrator.reporting.trackers import fill, parse_sink
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import picture
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client import access
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions, address_of, free_port
from anabranch.spec import RunSpec

log = logging.getLogger("anabranch.run")

LEAVE_S = 15.0  # for members to hear that the run has stopped, and to leave

_LOOK_S = 0.05
_FIT_S = 1.0


@dataclass(frozen=True)
class Led:
    """What is running. `url`: what members of this machine join with; `page`: its address, "" without one."""

    url: RunUrl
    page: str
    synchronizer: Synchronizer
    task: asyncio.Task[None]


@dataclass(frozen=True)
class Up(Led):
    """`front`: what encrypts, if anything does."""

    server: EmbeddedServer
    front: Front | None = None


@asynccontextmanager
async def bring_up(
    path: Path,
    spec: RunSpec | None,
    run: str,
    options: LeadOptions,
    host: str | None = None,
    port: int | None = None,
    tls: bool | None = None,
) -> AsyncIterator[Up]:
    """Start everything; on leaving the block the synchronizer stores what is decided and the server stops.

    `host`: where the server listens; anything but loopback makes the run joinable from other machines. `tls`: whether
    members' connections are encrypted. None: as it was in this directory; in a new one on loopback, and encrypted if
    others can join."""
    directory = RunDirectory(path)
    directory.lock()
    try:
        given, host = host, host or _host_of_last_time(directory)
        encrypted = directory.encrypts(host, tls)
        async with AsyncExitStack() as stack:
            server, options, front = await _servers(stack, directory, options, host, port, encrypted=encrypted)
            url = joining = RunUrl.parse(f"{server.url}?run={run}")
            if front is not None:
                joining = _through(front, url, host)
            if given:  # only now: one on which nothing can listen must not be kept
                directory.write("host", given)
            directory.write("url", reachable_url(joining, host))
            directory.write("server-url", str(url))
            own = await _synchronizers(url, options.payloads)
            async with lead(own, spec, directory, options) as led:
                if front is not None:
                    front.tell = partial(led.synchronizer.outages.note, "encryption")
                fitting = asyncio.create_task(_fit_file(server, led.synchronizer), name="fit the server's file")
                stack.push_async_callback(end_tasks, fitting)
                yield Up(**{**vars(led), "url": joining}, server=server, front=front)
    finally:
        directory.unlock()


def _host_of_last_time(directory: RunDirectory) -> str:
    """Loopback if the machine is in another network now."""
    host = directory.stored_host()
    try:
        free_port(host)
    except ServerError as error:
        log.warning("%s: others cannot join until `up` is given the machine's address now (--host)", error)
        return LOOPBACK
    return host


@asynccontextmanager
async def at_rest(path: Path, run: str) -> AsyncIterator[RunUrl]:
    """The run that `up` keeps in a folder, by its server, which runs for this block alone. `UsageError` while an `up`
    is using it."""
    directory = RunDirectory(path)
    directory.lock()
    try:
        place = ServerOptions(directory.path / "data", password=directory.secret("password"))
        async with EmbeddedServer(place) as server:
            yield RunUrl.parse(f"{server.url}?run={run}")
    finally:
        directory.unlock()


async def _servers(
    stack: AsyncExitStack,
    directory: RunDirectory,
    options: LeadOptions,
    host: str,
    port: int | None,
    *,
    encrypted: bool,
) -> tuple[EmbeddedServer, LeadOptions, Front | None]:
    """The run's server, the one for payloads if there is to be one, and what encrypts before both. With that the
    servers themselves are reached from this machine only."""
    ports = [port or directory.stored_port()]
    place = ServerOptions(directory.path / "data", host, ports[0], password=directory.secret("password"))

    async def start(options: ServerOptions) -> EmbeddedServer:
        there = replace(options, host=LOOPBACK, port=None) if encrypted else options
        return await stack.enter_async_context(EmbeddedServer(there))

    servers = [await start(place)]
    if options.payloads == MEMORY:
        ports.append(directory.stored_port("payloads-port"))
        folder = directory.path / "payloads"
        folder.mkdir(exist_ok=True)
        if (users := place.directory / access.USERS_FILE).exists():  # whoever is invited may use both
            shutil.copy(users, folder)
        servers.append(await start(replace(place, directory=folder, port=ports[1], appendfsync="off")))
        options = replace(options, payloads=str(servers[1].port))
    front = None
    if encrypted:
        behind = [server.port for server in servers]
        front = await stack.enter_async_context(
            Front(directory.path, host, list(zip(ports, behind, strict=True))).running()
        )
    reached = front.ports if front is not None else [server.port for server in servers]
    for name, number in zip(("port", "payloads-port"), reached, strict=False):
        directory.write(name, str(number))
    if len(reached) > 1:
        options = replace(options, payloads_told=str(reached[1]))
    return servers[0], options, front


async def _synchronizers(url: RunUrl, payloads: str) -> RunUrl:
    """The same for a user who may lead the run and not, as whoever has its password, do anything to the server."""
    user, password = access.role_user(url.run, "up"), access.new_password()
    rules = access.role_rules(Keys(url.run))["synchronizer"]
    for place in (url, *([url.beside(payloads)] if payloads.isdecimal() else [])):
        redis = connect(place, name="anabranch-start")
        try:
            await access.set_user(redis, user, password, rules)
        finally:
            await redis.aclose()
    return url.with_user(user, password)


def _through(front: Front, url: RunUrl, host: str) -> RunUrl:
    """The same run by way of what encrypts."""
    parts, address = urlsplit(url.server), address_of(host)
    place = f"{parts.netloc.rpartition('@')[0]}@{f'[{address}]' if ':' in address else address}:{front.ports[0]}"
    return replace(url, server=f"rediss://{place}{parts.path}", cert=front.certificate)


async def _fit_file(server: EmbeddedServer, synchronizer: Synchronizer) -> None:
    """Say to the server how large the model is, once that is known."""
    while True:
        if (model := synchronizer.global_model) is not None and model.layout is not None:
            await asyncio.to_thread(server.expect, sum(fragment.size for fragment in model.layout.fragments))
            return
        await asyncio.sleep(_FIT_S)


@asynccontextmanager
async def lead(
    url: RunUrl, spec: RunSpec | None, directory: RunDirectory | None, options: LeadOptions
) -> AsyncIterator[Led]:
    """Synchronizer and page, against a server that is there."""
    sinks = [parse_sink(text) for text in options.sinks]
    if options.alert_url is not None:
        check_receiver(options.alert_url)
    synchronizer = Synchronizer(
        url, spec, directory=directory.path if directory is not None else None, options=options
    )
    task = asyncio.create_task(synchronizer.run(), name="synchronizer")
    try:
        async with AsyncExitStack() as stack:
            address = ""
            if options.page is not None:
                page = options.page
                if directory is not None:  # where it was the last time, unless said otherwise
                    port = page.port or directory.stored_port("page-port") or 0
                    page = replace(page, port=port, token=directory.secret("token"))
                address = await stack.enter_async_context(serve_page(synchronizer, page))
                if directory is not None:
                    directory.write("page-port", str(urlsplit(address).port))
            shown = partial(picture, synchronizer)
            reporting = [asyncio.create_task(report(shown), name="report")]
            if options.alert_url is not None:
                sending = send_alerts(options.alert_url, shown, partial(status, url))
                reporting.append(asyncio.create_task(sending, name="alerts"))
            reporting += [asyncio.create_task(fill(*sink, shown), name=f"sink {sink}") for sink in sinks]
            stack.push_async_callback(end_tasks, *reporting)
            yield Led(url, address, synchronizer, task)
    finally:
        synchronizer.end(options.drain_s)
        with suppress(asyncio.CancelledError):
            await task


def reachable_url(url: RunUrl, host: str) -> str:
    """The URL another machine can use: with the machine's own address where the server listens on all."""
    families = {"0.0.0.0": (socket.AF_INET, "192.0.2.1"), "::": (socket.AF_INET6, "2001:db8::1")}
    host = "0.0.0.0" if host == "*" else host
    if host not in families:
        return str(url)
    for family, elsewhere in (families[host], families["0.0.0.0"]):  # `::` takes both
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((elsewhere, 9))  # a documentation address: only chooses a route, nothing is sent
            address = probe.getsockname()[0]
            shown = f"[{address}]" if family == socket.AF_INET6 else address
            return re.sub(r"@(127\.0\.0\.1|0\.0\.0\.0|\[::1?\]):", f"@{shown}:", str(url))
    return str(url)


async def members_left(synchronizer: Synchronizer, within_s: float = LEAVE_S) -> None:
    """Wait until all members of a stopped run have left. A member that has not heard of the stop by the time the
    server is gone would wait for the server to come back."""
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while (core := synchronizer.core) is not None and any(m.live for m in core.state.members.values()):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_S)
