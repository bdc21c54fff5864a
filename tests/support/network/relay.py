"""A TCP relay between clients and a run's server. Subclasses delay, record or drop the traffic."""

import asyncio
from contextlib import asynccontextmanager, suppress
from urllib.parse import urlsplit, urlunsplit


class Relay:
    piece = 1 << 16  # bytes per read

    def connect(self):
        """Return the state of a new connection, which `carry` receives."""

    async def carry(self, data, connection, *, request):
        """Return the bytes to forward. Raising `OSError` aborts the connection."""
        return data

    @asynccontextmanager
    async def before(self, url):
        """Yield `url` rerouted through this relay, and the relay."""
        parts, tasks = urlsplit(url), set()

        def accept(reader, writer):
            task = asyncio.create_task(self._serve(reader, writer, parts), name="relay")
            task.add_done_callback(lambda _: writer.transport.abort())
            tasks.add(task)

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        credentials, at, _ = parts.netloc.rpartition("@")
        netloc = f"{credentials}{at}127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield urlunsplit(parts._replace(netloc=netloc)), self
        finally:
            server.close()
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await server.wait_closed()

    async def _serve(self, reader, writer, upstream):
        connection = self.connect()
        server_reader, server_writer = await asyncio.open_connection(upstream.hostname, upstream.port)
        pumps = [
            asyncio.create_task(self._pump(reader, server_writer, connection, True), name="relay: requests"),
            asyncio.create_task(self._pump(server_reader, writer, connection, False), name="relay: replies"),
        ]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            server_writer.transport.abort()
            for pump in pumps:
                pump.cancel()
            await asyncio.wait(pumps)

    async def _pump(self, reader, writer, connection, request):
        with suppress(OSError):
            while data := await reader.read(self.piece):
                writer.write(await self.carry(data, connection, request=request))
                await writer.drain()
