"""The one HTTP port of a published run: `python -m anabranch.queue.tunnel.gateway FOLDER HOST PORT:PAGE SERVER…`.

It serves a tunnel to each server (`host:port`, the main server first) and forwards other requests to the status page.
It is a separate process, so neither payloads nor strangers occupy the synchronizer's event loop. Like the TLS proxy,
it prints its port and can be restarted at any time.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from anabranch._util.loops import run_async
from anabranch.queue.client.url import TUNNEL_PATHS, Address
from anabranch.queue.server import open_files
from anabranch.queue.server.tls_front import listen, server_context
from anabranch.queue.tunnel.endpoint import serve_tunnel
from anabranch.queue.tunnel.page_proxy import PageProxy
from anabranch.queue.tunnel.pending import Pending

_REQUEST_BYTES = 32 * 1024  # limit of a request body or header line


@asynccontextmanager
async def serve_gateway(
    folder: Path, address: Address, page_port: int, servers: Sequence[Address]
) -> AsyncIterator[int]:
    """Serve during the block, with the run directory's certificate and token. Yields the port."""
    pending = Pending()
    context = server_context(folder)
    app = web.Application(client_max_size=_REQUEST_BYTES)
    for path, server in zip(TUNNEL_PATHS, servers, strict=False):
        app.router.add_get(path, partial(serve_tunnel, server, context, pending))
    async with AsyncExitStack() as stack:
        session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout())  # Event streams never end.
        await stack.enter_async_context(session)
        token = (folder / "token").read_text(encoding="utf-8").strip()
        app.router.add_route("*", "/{path:.*}", PageProxy(session, page_port, token, pending).forward)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0, max_field_size=_REQUEST_BYTES)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        handler = runner.server
        sock = listen(*address)
        assert handler is not None
        port = sock.getsockname()[1]
        listener = await asyncio.get_running_loop().create_server(lambda: pending.add(handler()), sock=sock)
        stack.callback(listener.close)
        yield port


async def _serve(folder: str, host: str, ports: str, *servers: str) -> None:
    port, page_port = map(int, ports.split(":"))
    addresses = [(name, int(number)) for name, number in (server.rsplit(":", 1) for server in servers)]
    async with serve_gateway(Path(folder), (host, port), page_port, addresses) as port:
        sys.stdout.write(f"{port}\n")
        sys.stdout.flush()
        await open_files.report_shortage()


if __name__ == "__main__":
    logging.getLogger("aiohttp").setLevel(logging.CRITICAL)  # Malformed requests must not fill the disk.
    open_files.raise_limit()
    run_async(_serve(*sys.argv[1:]))
