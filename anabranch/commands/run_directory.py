"""The folder of a run on the machine that leads it.

It (mode 0700) holds `data/` (the server's append-only file), `checkpoints/`, `tape.jsonl` and its older parts,
`journal/`, `token` (for the page's control API), `password`, `host`, `port`, `page-port` and `payloads-port` (so that
another `up` goes on under the same addresses), `url` (what others join with), `server-url` (the server itself, from
this machine), `tls` (whether members' connections are encrypted) and `certificate.pem` (with its key).
"""

from __future__ import annotations

import logging
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from anabranch._util import locks
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.server")

LOOPBACK = "127.0.0.1"


def has_begun(directory: Path) -> bool:
    """Whether `up` ever served a run there. A server that could not be started leaves its folder, and no URL."""
    return (directory / "data").exists() and (directory / "url").exists()


class RunDirectory:
    """Creates and locks the directory; small secrets are files of mode 0600 in it."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path.chmod(0o700)
        except OSError as error:
            raise self._unusable(error) from None
        self._lock: int | None = None

    def lock(self) -> None:
        descriptor = self._open("lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
        if not locks.take_if_there(descriptor, self.path):
            os.close(descriptor)
            raise UsageError(f"--dir {self.path}: another `anabranch up` is using it; stop that one first")
        self._lock = descriptor

    def unlock(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def secret(self, name: str) -> str:
        """The secret in the file, made up at the first call."""
        return self.remember(name, lambda: secrets.token_urlsafe(24))

    def remember(self, name: str, make: Callable[[], str]) -> str:
        """The text in file `name`; if there is none yet, what `make()` gives is written there."""
        path = self.path / name
        text = path.read_text(encoding="utf-8").strip() if path.exists() else ""
        if not text:  # an empty password would let everybody in
            self.write(name, text := make())
        return text

    def encrypts(self, host: str, wanted: bool | None) -> bool:
        """Whether members' connections are encrypted. A directory that was used before keeps what it had: its workers
        know a URL. Call it before anything else is made there."""
        outside = not (host in ("localhost", "::1") or host.startswith("127."))
        if wanted is None and outside and not has_begun(self.path):  # whatever a try said that failed
            wanted = True
        if wanted is not None:
            self.write("tls", "yes" if wanted else "no")
        encrypted = self.remember("tls", lambda: "no") == "yes"
        if outside and not encrypted:
            log.warning("what members send is not encrypted: --tls does that, and prints a new line to join with")
        return encrypted

    def _unusable(self, error: OSError) -> UsageError:
        return UsageError(
            f"--dir {self.path}: {error.strerror or error}; choose a folder that can be made, and written to"
        )

    def _open(self, name: str, flags: int) -> int:
        try:
            return os.open(self.path / name, flags, 0o600)
        except OSError as error:
            raise self._unusable(error) from None

    def write(self, name: str, text: str) -> None:
        """Put the text into a file, which has its old one until the new one is whole: the disk may be full."""
        new = f"{name}.new"
        descriptor = self._open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(text + "\n")
                file.flush()
                os.fsync(descriptor)
            (self.path / new).replace(self.path / name)
        except OSError as error:
            raise self._unusable(error) from None

    def stored_host(self) -> str:
        """Where the server of the last `up` listened, so that who joined from elsewhere finds it again."""
        path = self.path / "host"
        return (path.read_text(encoding="utf-8").strip() if path.exists() else "") or LOOPBACK

    def stored_port(self, name: str = "port") -> int | None:
        """A port of the last `up` (`port`: the server's, `page-port`), if nobody else listens there now: the log says
        so if somebody does."""
        path = self.path / name
        text = path.read_text(encoding="utf-8").strip() if path.exists() else ""
        if not text.isdecimal():
            return None
        with socket.socket() as probe, suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((LOOPBACK, int(text)))
            return int(text)
        log.warning("%s %s of the last time is in use by another process: others need the new one", name, text)
        return None
