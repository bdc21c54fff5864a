"""A machine's store of the files that launches have sent, from which each worker's tree gets hard links.

An entry is named by its *key*, which digests the file's path and stamp on the launching machine. It appears under
that name only when it is complete, and is intact while it has the original's size and modification time. So the store
needs no index, even on a shared disk. What has arrived of a large file stays as a *part* for the next attempt, which
continues it in place unless another launch is still writing it.

In a stream, each file is a `Header` on one line of JSON, followed by its bytes from the header's offset on.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, suppress
from typing import IO, NamedTuple

from anabranch.hook.file_stamps import copy_with_time

FOLDER = "store"
UNUSED_S = 14 * 24 * 3600.0  # An entry that no worker's tree has had for so long is deleted.
PIECE_BYTES = 1 << 20
REPORT_INTERVAL_S = 0.25

_KEY = re.compile(r"[0-9a-f]{24}")
_PARTS = "parts"
_WRITTEN = "written"
_PRUNED = "pruned"
_PRUNE_INTERVAL_S = 24 * 3600.0


class Header(NamedTuple):
    """The metadata that precedes one file's bytes in a stream of uploaded files."""

    key: str
    size: int
    mtime_ns: int
    mode: int
    offset: int = 0
    basis: str = ""  # the file of the machine that has the bytes before the offset

    def encode(self) -> bytes:
        return json.dumps(self, separators=(",", ":")).encode() + b"\n"


def key_of(root: str, name: str, stamp: list[int]) -> str:
    """Return the key of a file. `root` is the project's path on the launching machine."""
    path = name if name.startswith("/") else f"{root}/{name}"
    return hashlib.blake2b(os.fsencode(f"{path}\0{stamp}"), digest_size=12).hexdigest()


def is_same_time(copy_ns: int, original_ns: int) -> bool:
    """Whether a copy has its original's time, of which some file systems keep only a part."""
    return any(copy_ns == original_ns - original_ns % unit for unit in (1, 100, 10**3, 10**6, 10**7, 10**9))


def pieces(file: IO[bytes], length: int) -> Iterator[bytes]:
    """Yield the next `length` bytes. Raises `EOFError` if there are fewer."""
    while length > 0:
        piece = file.read(min(length, PIECE_BYTES))
        if not piece:
            raise EOFError("a file has ended early")
        length -= len(piece)
        yield piece


def digest_of(path: str | os.PathLike[str], length: int) -> str:
    """Digest the first `length` bytes of a file, or return "" if they cannot be read."""
    digest = hashlib.sha256()
    try:
        with open(path, "rb") as file:
            for piece in pieces(file, length):
                digest.update(piece)
    except OSError, EOFError:
        return ""
    return digest.hexdigest()[:32]


def _is_intact(path: str, stamp: list[int]) -> bool:
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return False
    return status.st_size == stamp[0] and is_same_time(status.st_mtime_ns, stamp[1])


def _lock(file: IO[bytes]) -> bool:
    """Return False if another transfer has the file, or the file system has no locks."""
    import fcntl  # Windows lacks it, and imports this module for the command line.

    with suppress(OSError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


class Store:
    """A machine's cache of the files that launches have sent, from which its workers get hard links."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        for path in (folder, f"{folder}/{_PARTS}"):
            os.makedirs(path, mode=0o700, exist_ok=True)
        self._token = os.urandom(4).hex()

    def path_of(self, key: str) -> str:
        return f"{self._folder}/{key[:2]}/{key[2:]}"

    def has(self, key: str, stamp: list[int]) -> bool:
        """Whether the entry is intact. Compiled code may have written to it through a worker's link."""
        return _is_intact(self.path_of(key), stamp)

    def parts(self) -> dict[str, str]:
        """Return the files that interrupted transfers have left, by their keys."""
        folder = f"{self._folder}/{_PARTS}"
        return {name.partition(".")[0]: f"{folder}/{name}" for name in os.listdir(folder)}

    def add(self, header: Header, stream: IO[bytes], on_bytes: Callable[[int], None]) -> None:
        """Read one file from a stream into the store, where it appears only once it is complete."""
        if not _KEY.fullmatch(header.key):
            raise ValueError("the stream is damaged")
        with ExitStack() as stack:
            part = self._begin_part(header, stack)
            with open(part, "r+b") as file:
                if header.basis:
                    file.seek(header.offset)
                    on_bytes(header.offset)
                for piece in pieces(stream, header.size - header.offset):
                    file.write(piece)
                    on_bytes(len(piece))
                if header.basis:
                    file.truncate()
            with suppress(OSError):  # Some network volumes have no modes.
                os.chmod(part, header.mode & 0o777 | 0o600)
            os.utime(part, ns=(time.time_ns(), header.mtime_ns))
            try:
                os.replace(part, self.path_of(header.key))
            except FileNotFoundError:
                os.makedirs(os.path.dirname(self.path_of(header.key)), exist_ok=True)
                if os.path.exists(part) or not self.has(header.key, [header.size, header.mtime_ns]):
                    os.replace(part, self.path_of(header.key))  # A lock may not hold between two machines.

    def _begin_part(self, header: Header, stack: ExitStack) -> str:
        """Return a file with the bytes before the offset, which no other transfer continues until `stack` closes."""
        if header.basis.startswith(f"{self._folder}/{_PARTS}/"):
            with suppress(FileNotFoundError):
                earlier = stack.enter_context(open(header.basis, "r+b"))  # noqa: SIM115
                if _lock(earlier) and os.path.exists(header.basis):
                    return header.basis
        part = f"{self._folder}/{_PARTS}/{header.key}.{self._token}"
        file = stack.enter_context(open(part, "wb"))  # noqa: SIM115
        _lock(file)
        if header.basis:
            try:
                basis = stack.enter_context(open(header.basis, "rb"))  # noqa: SIM115
            except FileNotFoundError:  # Another launch has completed that part.
                basis = stack.enter_context(open(self.path_of(header.key), "rb"))  # noqa: SIM115
            file.writelines(pieces(basis, header.offset))
            file.flush()
        return part

    def provide(self, key: str, stamp: list[int], target: str, *, is_shared: bool) -> bool:
        """Put an entry into a worker's tree, as a hard link if it `is_shared`. Return whether it was intact."""
        with suppress(FileNotFoundError):
            os.unlink(target)
        if is_shared:
            with suppress(OSError):  # The file system has no hard links.
                os.link(self.path_of(key), target)
                return _is_intact(target, stamp)
        with suppress(FileNotFoundError):
            copy_with_time(self.path_of(key), target)
        return _is_intact(target, stamp)

    def note_written(self, paths: Collection[str]) -> None:
        """Remember that a script writes to these files of the user in a way that no wrapper sees."""
        with suppress(OSError), open(f"{self._folder}/{_WRITTEN}", "ab") as file:
            file.write(b"".join(os.fsencode(f"{path}\0") for path in paths))

    def written(self) -> list[str]:
        with suppress(FileNotFoundError), open(f"{self._folder}/{_WRITTEN}", "rb") as file:
            return os.fsdecode(file.read()).split("\0")[:-1]
        return []

    def discard(self, key: str) -> None:
        """Delete an entry. The workers that have it keep their links."""
        with suppress(FileNotFoundError):
            os.unlink(self.path_of(key))

    def is_due_for_pruning(self) -> bool:
        with suppress(FileNotFoundError):
            return time.time() - os.path.getmtime(f"{self._folder}/{_PRUNED}") > _PRUNE_INTERVAL_S
        return True

    def prune(self, unused_s: float, wanted: Collection[str]) -> None:
        """Delete the other entries that no tree has had for so long. Removing a link sets the inode's time."""
        for folder, _, names in os.walk(self._folder):
            for name in names:
                key = os.path.basename(folder).removeprefix(_PARTS) + name.partition(".")[0]
                with suppress(FileNotFoundError):
                    status = os.lstat(f"{folder}/{name}")
                    if key not in wanted and status.st_nlink == 1 and time.time() - status.st_ctime >= unused_s:
                        os.unlink(f"{folder}/{name}")
        with suppress(OSError), open(f"{self._folder}/{_PRUNED}", "w"):
            pass


def report(**fields: object) -> None:
    """Send the launcher one line of JSON."""
    sys.stdout.write(f"\n{json.dumps(fields)}\n")
    sys.stdout.flush()


class ProgressReports:
    """Tells the launcher how many bytes have arrived."""

    def __init__(self) -> None:
        self._bytes = 0
        self._reported_at = 0.0

    def add(self, count: int) -> None:
        """Count received bytes, and report their total to the launcher at intervals."""
        self._bytes += count
        if time.monotonic() - self._reported_at >= REPORT_INTERVAL_S:
            self._reported_at = time.monotonic()
            report(bytes=self._bytes)


def receive(folder: str, stream: IO[bytes], on_bytes: Callable[[int], None]) -> None:
    """Store the files of the launcher's stream."""
    store = Store(folder)
    for line in stream:
        store.add(Header(*json.loads(line)), stream, on_bytes)


if __name__ == "__main__":
    receive(sys.argv[1], sys.stdin.buffer, ProgressReports().add)
    report(lacking=[])
