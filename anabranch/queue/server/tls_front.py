"""A TLS proxy: `python -m anabranch.queue.server.tls_front FOLDER HOST PORT:SERVER-PORT…`.

It is a separate process, so encryption never blocks the synchronizer. It holds no password and no state but its
certificate, so it can be restarted. Its first output line lists the listening ports (0 picks a free one), and
later lines come from `open_files.report_shortage`.
"""

from __future__ import annotations

import asyncio
import datetime
import hashlib
import socket
import ssl
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from anabranch._util.files import write_atomically
from anabranch._util.loops import run_async
from anabranch.queue.server import open_files

CERTIFICATE = "certificate.pem"  # with its key
HANDSHAKE_S = 10.0
WAITING_BYTES = 1 << 20  # write buffer; must exceed one read, or every read would trigger backpressure
SILENT_S = 60  # a peer that acknowledges nothing for this long is dropped
_KEY_END = "-----END PRIVATE KEY-----\n"


class _End(asyncio.Protocol):
    """One side of a proxied connection, which forwards data with backpressure."""

    other: _End | None = None
    gone = False

    def connection_made(self, transport: Any) -> None:  # uvloop's are no subclasses of asyncio's
        self.transport = transport
        transport.set_write_buffer_limits(high=WAITING_BYTES)

    def data_received(self, data: bytes) -> None:
        assert self.other is not None
        self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self.gone = True
        if self.other is not None:
            self.other.transport.close()


class _Outer(_End):
    """The client's side of a connection through the TLS proxy. It reads nothing until the server is connected."""

    def __init__(self, server: int) -> None:
        self._server = server

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self.transport.pause_reading()
        self._joining = asyncio.get_running_loop().create_task(self._join())

    async def _join(self) -> None:
        """Connect to the server, and pair that connection with this client's."""
        try:
            _, inner = await asyncio.get_running_loop().create_connection(_End, "127.0.0.1", self._server)
        except OSError:  # the server is down; the client will retry
            self.transport.abort()
            return
        if self.gone:
            inner.transport.abort()
            return
        self.other = inner
        inner.other = self
        self.transport.resume_reading()


def certificate(folder: Path) -> str:
    """SHA-256 of the certificate in the folder, which is made with its key at the first call."""
    file = folder / CERTIFICATE
    if not file.exists():
        write_atomically(file, _made(), is_private=True)
    public = file.read_text(encoding="ascii").partition(_KEY_END)[2]
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(public)).hexdigest()


def _made() -> bytes:
    """Generate a key and a self-signed certificate. Clients pin its digest, and ignore its name and dates."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    since = datetime.datetime(2020, 1, 1)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "anabranch")])
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), x509.random_serial_number(), since, since + datetime.timedelta(days=36500)
    )
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return secret + builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def server_context(folder: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_cert_chain(folder / CERTIFICATE)
    return context


def listen(host: str, port: int) -> socket.socket:
    """Listen with keepalive, which connections inherit on Linux, so that a sleeping laptop leaks no sockets."""
    both = host == "::" and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    address = "" if host == "*" else host, port
    try:
        sock = socket.create_server(address, family=family, backlog=1024, dualstack_ipv6=both)
    except OSError as error:
        sys.exit(f"cannot listen on {host}:{port}: {error.strerror or error}")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, SILENT_S // 2)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, SILENT_S // 6)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, SILENT_S * 1000)
    return sock


async def _serve(folder: Path, host: str, places: list[tuple[int, int]]) -> None:
    """Accept TLS on the first port of each pair, and pass it on to the server's port, which is the second."""
    context = server_context(folder)
    loop = asyncio.get_running_loop()
    ports = []
    loop.set_exception_handler(lambda *_: None)  # ignore clients that do not speak TLS
    async with AsyncExitStack() as stack:
        for port, server in places:
            sock = listen(host, port)
            ports.append(sock.getsockname()[1])

            def passing(server: int = server) -> _Outer:
                return _Outer(server)

            serving = await loop.create_server(passing, sock=sock, ssl=context, ssl_handshake_timeout=HANDSHAKE_S)
            stack.callback(serving.close)
        sys.stdout.write(f"{' '.join(map(str, ports))}\n")
        sys.stdout.flush()
        await open_files.report_shortage()


def main(folder: str, host: str, *places: str) -> None:
    open_files.raise_limit()
    pairs = [place.partition(":") for place in places]
    run_async(_serve(Path(folder), host, [(int(port), int(server)) for port, _, server in pairs]))


if __name__ == "__main__":
    main(*sys.argv[1:])
