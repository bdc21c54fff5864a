"""`up --public-url`: puts the gateway (`queue/tunnel/gateway.py`) on the status page's port."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import LOOPBACK, RunDirectory
from anabranch.host.services.encryption import Front
from anabranch.orchestrator.options import PageOptions
from anabranch.orchestrator.synchronizer import Synchronizer
from anabranch.orchestrator.web.app import serve_page
from anabranch.queue.client.url import Address, RunUrl, without_passwords
from anabranch.queue.tunnel.page_proxy import page_key

log = logging.getLogger("anabranch.run")


class Gateway(Front):
    """The gateway process of `up --public-url`, which serves WebSocket tunnels on the status page's port."""

    title = "the HTTP gateway"
    module = "anabranch.queue.tunnel.gateway"
    log_name = "gateway.log"

    def __init__(self, folder: Path, address: Address, page_port: int, servers: Sequence[Address]) -> None:
        super().__init__(folder, address[0], [(address[1], page_port)])
        self.arguments = [f"{host}:{port}" for host, port in servers]


def parse_public_url(text: str) -> str:
    """Validate `--public-url` and return it without a trailing slash, or "" for `none`."""
    text = text.strip()
    if text in ("", "none"):
        return ""
    with suppress(ValueError):
        parts = urlsplit(text)
        is_web_address = parts.scheme in ("http", "https")
        is_bare_port = is_mapped_port(text) and bool(parts.port) and parts.path in ("", "/")
        has_host = bool(parts.hostname) and parts.port != 0
        if (is_web_address or is_bare_port) and has_host and not re.search(r"[\s@?#]", text):
            return parts.geturl().rstrip("/")
    raise UsageError(
        f"--public-url {without_passwords(text).partition('?')[0]!r}: expected http[s]://host[:port][/path] or "
        "tcp://host:port without credentials or a query, or none to stop publishing the run"
    )


def is_mapped_port(public_url: str) -> bool:
    """Whether the address leads to the server's own port, as a rented container's does, and needs no gateway."""
    return public_url.startswith("tcp://")


def mapped_url(url: RunUrl, public_url: str) -> RunUrl:
    """Return the run's URL with the host and port of a `tcp://` address."""
    parts = urlsplit(public_url)
    return url.at((parts.hostname or "", parts.port or 0))


def public_page(public_url: str, local_page: str) -> str:
    """Return the link that opens the status page from other machines."""
    return f"{public_url}/?{urlsplit(local_page).query}"


@asynccontextmanager
async def publish(
    directory: RunDirectory, url: RunUrl, payloads: str, synchronizer: Synchronizer, page: PageOptions
) -> AsyncIterator[str]:
    """Like `serve_page`, but behind the gateway. `url` and `payloads` locate the servers on this machine."""
    assert page.token is not None
    servers = list(url.hosts)
    if payloads.isdecimal():
        servers += url.beside(payloads).hosts
    async with serve_page(synchronizer, replace(page, host=LOOPBACK, port=0)) as inner:
        gateway = Gateway(directory.path, (page.host, page.port), urlsplit(inner).port or 0, servers)
        gateway.on_error = partial(synchronizer.outages.note, "gateway")
        async with gateway.running():
            directory.write("tunnel-url", str(url.published(page.public_url, gateway.certificate)))
            host = f"[{page.host}]" if ":" in page.host else page.host
            local = f"http://{host}:{gateway.ports[0]}"
            log.info("your proxy or tunnel must forward %s to %s", page.public_url, local)
            yield f"{local}/?key={page_key(page.token)}"
