"""The run directory (mode 0700) on the synchronizer's machine.

It holds `data/` (the append-only file), `checkpoints/`, `tape.jsonl` (the event log, rotated), `journal/`, `token`
(for the control API), `url` (for joining), `server-url` (local access) and `certificate.pem` (with its key).
`password`, `port`, `page-port` and `payloads-port` keep the addresses stable across restarts. `tunnel-url` is the
join URL of a run with `--public-url`, and `salt` chooses the random draws of launched scripts. `remembered.py` owns
the files that hold options, `local_socket.py` one more, and `jobs/records.py` the folder `jobs/`.
"""

from __future__ import annotations

import errno
import logging
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from anabranch._util.system import locks
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.server")

LOOPBACK = "127.0.0.1"
_BLOCK_BYTES = 4096


def has_begun(directory: Path) -> bool:
    """Whether `up` ever served a run there. A server that could not be started leaves its folder, and no URL."""
    return (directory / "data").exists() and (directory / "url").exists()


class RunDirectory:
    """The directory with a run's data on the host. It creates and locks it, and keeps secrets in mode 0600."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.path.chmod(0o700)
        except OSError as error:
            raise self._unusable(error) from None
        self._lock: int | None = None

    def lock(self) -> None:
        """Take the directory for this process. Raises `UsageError` if another one has it."""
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
        """Read a secret, generating it on first use."""
        return self.remember(name, lambda: secrets.token_urlsafe(24))

    def remember(self, name: str, make: Callable[[], str]) -> str:
        """Read the file `name`, initializing it with `make()` if it is missing or empty."""
        path = self.path / name
        if path.exists():
            text = path.read_text(encoding="utf-8").strip()
        else:
            text = ""
        if not text:  # An empty password would let everybody in.
            text = make()
            self.write(name, text)
        return text

    def _unusable(self, error: OSError) -> UsageError:
        return UsageError(f"--dir {self.path}: {error.strerror or error}; choose a writable folder")

    def _open(self, name: str, flags: int) -> int:
        try:
            return os.open(self.path / name, flags, 0o600)
        except OSError as error:
            raise self._unusable(error) from None

    def write(self, name: str, text: str) -> None:
        """Replace a file by one line of text, atomically, unless it has that content already."""
        with suppress(OSError, ValueError):
            if (self.path / name).read_text(encoding="utf-8") == text + "\n":
                return
        self.write_bytes(name, f"{text}\n".encode())

    def write_bytes(self, name: str, data: bytes) -> None:
        """Replace a file atomically, so that a full disk cannot truncate it."""
        new = f"{name}.new"
        descriptor = self._open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
                file.flush()
                os.fsync(descriptor)
            (self.path / new).replace(self.path / name)
        except OSError as error:
            raise self._unusable(error) from None

    def overwrite(self, name: str, text: str) -> None:
        """Like `write`, but on a full disk reuse the block of the existing file."""
        try:
            self.write(name, text)
        except UsageError:
            data = text.encode() + b"\n"
            try:
                with (self.path / name).open("r+b", buffering=0) as file:
                    if len(data) > _BLOCK_BYTES or file.write(data) != len(data):
                        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                    file.truncate()
                    os.fsync(file.fileno())
            except OSError as error:
                raise self._unusable(error) from None

    def stored_port(self, name: str = "port") -> int | None:
        """Return a previously used port, or None with a warning if it is now taken."""
        path = self.path / name
        if not path.exists():
            return None
        text = path.read_text(encoding="utf-8").strip()
        if not text.isdecimal():
            return None
        with socket.socket() as probe, suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((LOOPBACK, int(text)))
            return int(text)
        log.warning("the previous %s %s is in use by another process: clients need the new one", name, text)
        return None
