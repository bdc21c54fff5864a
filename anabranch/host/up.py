"""`anabranch up`: an embedded server, the synchronizer and its page, as one, in a run directory."""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from anabranch._util.loops import end_tasks
from anabranch.admin.operate import status
from anabranch.host.run_setup.remembered import Remembered
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory
from anabranch.host.services.encryption import Front
from anabranch.host.services.publishing import is_mapped_port, mapped_url, publish
from anabranch.host.services.write_budget import supervise
from anabranch.orchestrator.options import GB, MEMORY, LeadOptions, PageOptions
from anabranch.orchestrator.reporting.alerts import check_receiver, send_alerts
from anabranch.orchestrator.reporting.trackers import fill, parse_sink
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.answers import current_status
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client import access
from anabranch.queue.client.connection import connect
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions, address_of, wait_until_saved
from anabranch.spec import RunSpec
from anabranch.terminal.wording import report

LEAVE_S = 15.0  # for members to hear that the run has stopped, and to leave
FIRST_WRITE_S = 10.0  # After this time, the user needs the page's address to see what holds up the start.

_POLL_INTERVAL_S = 0.05
_SAVE_USERS_S = 2.0

ServePage = Callable[[Synchronizer, PageOptions], AbstractAsyncContextManager[str]]


@dataclass(frozen=True)
class Led:
    """A running synchronizer, with its local join `url` and its status `page` address ("" if disabled)."""

    url: RunUrl
    page: str
    synchronizer: Synchronizer
    task: asyncio.Task[None]


@dataclass(frozen=True)
class Up(Led):
    """A running `anabranch up`: the synchronizer with its embedded server and optional TLS proxy."""

    server: EmbeddedServer
    supervisor: asyncio.Task[None]  # ends when the server has exited and is not restarted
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
    prepare: Callable[[RunUrl, LeadOptions], Awaitable[LeadOptions]] | None = None,
) -> AsyncIterator[Up]:
    """Run the server and synchronizer during the block. On exit, pending decisions are stored first.

    `host` and `tls` default to the directory's previous values. A new directory uses loopback, and enables TLS for
    any other host. `prepare` gets the server's local URL before the synchronizer starts, and may change its options.
    """
    directory = RunDirectory(path)
    directory.lock()
    try:
        remembered = Remembered(directory.path)
        requested_host = host
        host = remembered.address("host", host, "remote workers cannot join")
        is_mapped = options.page is not None and is_mapped_port(options.page.public_url)
        encrypted = remembered.encrypts("0.0.0.0" if is_mapped else host, tls)  # Others reach a mapped port too.
        budget_gb = remembered.write_budget_gb(options.write_budget_gb)
        options = replace(options, write_budget_gb=budget_gb, pinned=_pinned_settings(spec, remembered))
        remembered.store("write-budget-gb", budget_gb)
        remembered.store("pinned", " ".join(sorted(options.pinned)))
        await wait_until_saved(directory.path / "data")
        async with AsyncExitStack() as stack:
            server, options, front = await _start_servers(stack, directory, options, host, port, encrypted=encrypted)
            url = RunUrl.parse(f"{server.url}?run={run}")
            join_url = url if front is None else _url_through_proxy(front, url, host)
            if requested_host:  # It is stored only after listening on it has succeeded.
                remembered.store("host", requested_host)
            directory.write("url", reachable_url(join_url, host))
            directory.write("server-url", str(url))
            if prepare is not None:
                options = await prepare(url, options)
            synchronizer_url = await _create_synchronizer_user(url, options.payloads)
            async with lead(
                synchronizer_url, spec, directory, options, _page_server(directory, url, join_url, options)
            ) as led:
                if front is not None:
                    front.on_error = partial(led.synchronizer.outages.note, "encryption")
                supervising = supervise(server, led.synchronizer, budget_gb * GB)
                supervisor = asyncio.create_task(supervising, name="supervise the server")
                saving = asyncio.create_task(_keep_users_saved(server), name="save the server's users")
                stack.push_async_callback(asyncio.to_thread, server.save_users)
                stack.push_async_callback(end_tasks, supervisor, saving)
                yield Up(**{**vars(led), "url": join_url}, server=server, supervisor=supervisor, front=front)
    finally:
        directory.unlock()


def _pinned_settings(spec: RunSpec | None, remembered: Remembered) -> frozenset[str]:
    """Return the settings that the user has fixed, in this start's definition or in an earlier one."""
    return remembered.pinned() | (spec or RunSpec()).pinned()


async def _keep_users_saved(server: EmbeddedServer) -> None:
    while True:
        await asyncio.sleep(_SAVE_USERS_S)
        await asyncio.to_thread(server.save_users)


def _page_server(directory: RunDirectory, url: RunUrl, join_url: RunUrl, options: LeadOptions) -> ServePage:
    public_url = options.page.public_url if options.page is not None else ""
    if is_mapped_port(public_url):
        directory.write("tunnel-url", str(mapped_url(join_url, public_url)))
    elif public_url:
        return partial(publish, directory, url, options.payloads)
    else:
        (directory.path / "tunnel-url").unlink(missing_ok=True)
    return serve_page


@asynccontextmanager
async def at_rest(path: Path, run: str) -> AsyncIterator[RunUrl]:
    """Start a run directory's server for this block only. Raises `UsageError` while `up` is using it."""
    directory = RunDirectory(path)
    directory.lock()
    try:
        server_options = ServerOptions(directory.path / "data", password=directory.secret("password"))
        await wait_until_saved(server_options.directory)
        async with EmbeddedServer(server_options) as server:
            yield RunUrl.parse(f"{server.url}?run={run}")
    finally:
        directory.unlock()


async def _start_servers(
    stack: AsyncExitStack,
    directory: RunDirectory,
    options: LeadOptions,
    host: str,
    port: int | None,
    *,
    encrypted: bool,
) -> tuple[EmbeddedServer, LeadOptions, Front | None]:
    """Start the main server, the optional payload server and the TLS proxy. With TLS, servers bind to loopback."""
    ports = [port or directory.stored_port()]
    main_options = ServerOptions(directory.path / "data", host, ports[0], password=directory.secret("password"))

    async def start(options: ServerOptions) -> EmbeddedServer:
        if encrypted:
            options = replace(options, host=LOOPBACK, port=None)
        return await stack.enter_async_context(EmbeddedServer(options))

    servers = [await start(main_options)]
    if options.payloads == MEMORY:
        ports.append(directory.stored_port("payloads-port"))
        folder = directory.path / "payloads"
        folder.mkdir(exist_ok=True)
        users = main_options.directory / access.USERS_FILE
        if users.exists():  # Invitations apply to both servers.
            shutil.copy(users, folder)
        servers.append(await start(replace(main_options, directory=folder, port=ports[1], appendfsync="off")))
        options = replace(options, payloads=str(servers[1].port))
    front = None
    if encrypted:
        behind = [server.port for server in servers]
        front = await stack.enter_async_context(
            Front(directory.path, host, list(zip(ports, behind, strict=True))).running()
        )
    if front is not None:
        reached = front.ports
    else:
        reached = [server.port for server in servers]
    for name, number in zip(("port", "payloads-port"), reached, strict=False):
        directory.write(name, str(number))
    if len(reached) > 1:
        options = replace(options, advertised_payloads=str(reached[1]))
    return servers[0], options, front


async def _create_synchronizer_user(url: RunUrl, payloads: str) -> RunUrl:
    """Create a least-privilege user for the synchronizer, and return its URL."""
    user = access.role_user(url.run, "up")
    password = access.new_password()
    rules = access.role_rules(Keys(url.run))["synchronizer"]
    servers = [url]
    if payloads.isdecimal():
        servers.append(url.beside(payloads))
    for server_url in servers:
        redis = connect(server_url, name="anabranch-start")
        try:
            await access.set_user(redis, user, password, rules)
            await access.keep_users(redis)  # The server may be restarted.
        finally:
            await redis.aclose()
    return url.with_user(user, password)


def _url_through_proxy(front: Front, url: RunUrl, host: str) -> RunUrl:
    """Rewrite the URL to go through the TLS proxy."""
    parts = urlsplit(url.server)
    address = address_of(host)
    if ":" in address:
        address = f"[{address}]"
    credentials, _, _ = parts.netloc.rpartition("@")
    netloc = f"{credentials}@{address}:{front.ports[0]}"
    return replace(url, server=f"rediss://{netloc}{parts.path}", cert=front.certificate)


@asynccontextmanager
async def lead(
    url: RunUrl,
    spec: RunSpec | None,
    directory: RunDirectory | None,
    options: LeadOptions,
    serve: ServePage | None = None,
) -> AsyncIterator[Led]:
    """Run the synchronizer and status page against an existing server."""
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
                if directory is not None:  # The previous port is the default.
                    port = page.port or directory.stored_port("page-port") or 0
                    page = replace(page, port=port, token=directory.secret("token"))
                address = await stack.enter_async_context((serve or serve_page)(synchronizer, page))
                if directory is not None:
                    directory.write("page-port", str(urlsplit(address).port))
            read_status = partial(current_status, synchronizer)
            reporting = [asyncio.create_task(report(read_status), name="report")]
            if options.alert_url is not None:
                sending = send_alerts(options.alert_url, read_status, partial(status, url))
                reporting.append(asyncio.create_task(sending, name="alerts"))
            reporting += [asyncio.create_task(fill(*sink, read_status), name=f"sink {sink}") for sink in sinks]
            stack.push_async_callback(end_tasks, *reporting)
            yield Led(url, address, synchronizer, task)
    finally:
        synchronizer.end(options.drain_s)
        with suppress(asyncio.CancelledError):
            await task


def reachable_url(url: RunUrl, host: str) -> str:
    """The URL another machine can use: with the machine's own address where the server listens on all."""
    # These addresses are reserved for documentation, and stand for any other machine.
    families = {"0.0.0.0": (socket.AF_INET, "192.0.2.1"), "::": (socket.AF_INET6, "2001:db8::1")}
    host = "0.0.0.0" if host == "*" else host
    if host not in families:
        return str(url)
    for family, elsewhere in (families[host], families["0.0.0.0"]):  # `::` takes both
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((elsewhere, 9))  # This only chooses a route, and sends nothing.
            address = probe.getsockname()[0]
            shown = f"[{address}]" if family == socket.AF_INET6 else address
            return re.sub(r"@(127\.0\.0\.1|0\.0\.0\.0|\[::1?\]):", f"@{shown}:", str(url))
    return str(url)


async def run_stored(led: Led, ending: asyncio.Event) -> None:
    """Wait for a leader's first write. Until then, `status` finds no run, and `invite` no payload server."""
    synchronizer = led.synchronizer
    with suppress(TimeoutError):
        async with asyncio.timeout(FIRST_WRITE_S):
            while not (synchronizer.has_stored or synchronizer.standby_for or led.task.done() or ending.is_set()):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)


async def members_left(synchronizer: Synchronizer, within_s: float = LEAVE_S) -> None:
    """Wait for the members of a stopped run to leave. One that missed the stop would wait for the server forever."""
    with suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while _has_live_members(synchronizer):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)


def _has_live_members(synchronizer: Synchronizer) -> bool:
    core = synchronizer.core
    return core is not None and any(member.live for member in core.state.members.values())
