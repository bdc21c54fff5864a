"""Lets one machine fill its store from another's, so that a file crosses the user's uplink once.

The launcher starts `serve` on a machine, and gives its port, certificate and password to `pull` on another. The
server sends only its launch's files, over TLS, and ends with its SSH session. No machine gets a login for another.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import secrets
import socket
import ssl
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, cast

from anabranch.launch.ssh.remote import manifest
from anabranch.launch.ssh.remote.store import Header, ProgressReports, Store, digest_of, key_of, pieces, report

SILENT_S = 30.0  # after which the other machine counts as gone
_DIGEST_BYTES_PER_S = 50e6  # even on a slow disk
_MAX_CLIENTS = 64
_MAX_LINE_BYTES = 1 << 20
_BUFFER_BYTES = 1 << 18


@contextmanager
def serving(store: Store, stamps: Mapping[str, list[int]], address: str = "") -> Iterator[dict[str, Any]]:
    """Serve the entries with these keys during the block, and yield what `pull` needs to get them."""
    from anabranch.queue.server import tls_front  # Only a server needs more than the standard library.

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with tempfile.TemporaryDirectory() as folder:
        certificate = tls_front.certificate(Path(folder))
        context.load_cert_chain(Path(folder, tls_front.CERTIFICATE))
    password = secrets.token_hex(16)
    free_places = threading.Semaphore(_MAX_CLIENTS)

    def answer(plain: socket.socket) -> None:
        plain.settimeout(SILENT_S)
        with suppress(OSError, EOFError, ValueError), plain, context.wrap_socket(plain, server_side=True) as secured:  # noqa: SIM117
            with cast(IO[bytes], secured.makefile("rwb", _BUFFER_BYTES)) as stream:
                if hmac.compare_digest(stream.read(len(password)), password.encode()):
                    _send(store, stamps, json.loads(stream.readline(_MAX_LINE_BYTES)), stream)
        free_places.release()

    def accept() -> None:
        with suppress(OSError):
            while free_places.acquire():
                threading.Thread(target=answer, args=(listener.accept()[0],), daemon=True).start()

    with socket.create_server((address, 0)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield {"port": listener.getsockname()[1], "certificate": certificate, "password": password}
        with suppress(OSError):
            listener.shutdown(socket.SHUT_RDWR)


def _send(store: Store, stamps: Mapping[str, list[int]], known: dict[str, list[Any]], stream: IO[bytes]) -> None:
    """`known` has the length and digest of what the other machine has of each entry."""
    for key, (length, digest) in known.items():
        if key in stamps and store.has(key, stamps[key]):
            size, mtime_ns, _ = stamps[key]
            offset = length if digest and digest_of(store.path_of(key), length) == digest else 0
            with open(store.path_of(key), "rb", buffering=0) as file:
                stream.write(Header(key, size, mtime_ns, os.fstat(file.fileno()).st_mode, offset).encode())
                file.seek(offset)
                stream.writelines(pieces(file, size - offset))


def pull(store: Store, keys: list[str], server: dict[str, Any], on_bytes: Callable[[int], None]) -> list[str]:
    """Fetch entries from the `server` at its `host`, and return the keys of those that have not arrived."""
    parts = store.parts()
    known = dict.fromkeys(keys, (0, ""))
    for key in known.keys() & parts.keys():
        with suppress(FileNotFoundError):  # Another launch has completed it.
            length = os.path.getsize(parts[key])
            known[key] = (length, digest_of(parts[key], length))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with (
        suppress(OSError, EOFError, ValueError, TypeError, KeyError),  # The launcher then sends the rest itself.
        socket.create_connection((server["host"], server["port"]), SILENT_S) as plain,
        context.wrap_socket(plain) as secured,
        cast(IO[bytes], secured.makefile("rb", _BUFFER_BYTES)) as stream,
    ):
        if hashlib.sha256(secured.getpeercert(binary_form=True) or b"").hexdigest() != server["certificate"]:
            return keys
        secured.sendall(f"{server['password']}{json.dumps(known)}\n".encode())
        secured.settimeout(SILENT_S + sum(length for length, _ in known.values()) / _DIGEST_BYTES_PER_S)
        while known:
            key, size, mtime_ns, mode, offset, _ = json.loads(stream.readline(_MAX_LINE_BYTES))
            if offset not in (0, known[key][0]):
                break
            store.add(Header(key, size, mtime_ns, mode, offset, parts.get(key, "")), stream, on_bytes)
            del known[key]
    return list(known)


def main() -> None:
    """Serve the files of the worker whose folder is the request's `place`, or pull its `keys`."""
    request = json.loads(sys.stdin.readline())
    store = Store(request["store"])
    if sys.argv[1] == "pull":
        report(lacking=pull(store, request["keys"], request["server"], ProgressReports().add))
        return
    project = manifest.read(request["place"])
    stamps = {key_of(project["root"], name, stamp): stamp for name, stamp in project["files"].items()}
    with serving(store, stamps) as server:
        report(**server)
        sys.stdin.read()


if __name__ == "__main__":
    main()
