"""One holder's snapshots, in a temporary file without a name. The system deletes it however the process ends."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import IO, NamedTuple

log = logging.getLogger("anabranch.past")

MAX_BYTES = 20e9
DISK_SHARE = 0.1  # of the room that the disk would have without the snapshots
MIN_SNAPSHOTS = 3  # Fewer would not be worth their room.
MAX_UNWRITTEN = 2  # On a slow disk, so many snapshots may wait in memory,
UNWRITTEN_BYTES = 64e6  # or else so many bytes.
WATCH_S = 0.2  # between two looks at the disk
RELEASE_S = 2.0  # A save waits so long for the machine's stores to give up their room.
_REQUEST = "anabranch-needs-room"  # This folder exists while a save waits.


class _FileRegion(NamedTuple):
    offset: int
    size: int


def free_bytes() -> int:
    with suppress(OSError):
        return shutil.disk_usage(tempfile.gettempdir()).free
    return 0


def make_room(size: int) -> None:
    """Let all stores of this machine give up their snapshots, if a file of this size would not fit beside them."""
    if size <= free_bytes():
        return
    request = os.path.join(tempfile.gettempdir(), _REQUEST)
    with suppress(OSError):
        os.rmdir(request)  # A killed script has left it.
    with suppress(OSError):
        os.mkdir(request)
        give_up_at = time.monotonic() + RELEASE_S
        while size > free_bytes() and time.monotonic() < give_up_at:
            time.sleep(WATCH_S / 4)
        os.rmdir(request)


def _room_request() -> int | None:
    """Identify the current request of `make_room`."""
    with suppress(OSError):
        return os.lstat(os.path.join(tempfile.gettempdir(), _REQUEST)).st_ctime_ns
    return None


class SnapshotStore:
    """A temporary file of a job's earlier weights, by position. When full, it thins them out evenly.

    Any thread may call it. One thread does all file operations in their order, so `add` never waits, and `read` finds
    whatever was added.
    """

    def __init__(self) -> None:
        self._slots: dict[int, _FileRegion] = {}
        self._length = 0
        self._unwritten = 0
        self._is_closed = False
        self._file: IO[bytes] | None = None
        self._lock = threading.RLock()
        self._disk = ThreadPoolExecutor(1, thread_name_prefix="anabranch snapshots")

    def sizes(self) -> dict[int, int]:
        with self._lock:
            return {position: slot.size for position, slot in self._slots.items()}

    def accepts(self, position: int, size: int) -> bool:
        """Whether `add` would keep such a snapshot."""
        free = free_bytes()
        with self._lock:
            is_busy = self._unwritten >= MAX_UNWRITTEN and self._unwritten * size > UNWRITTEN_BYTES
            if self._is_closed or is_busy or position in self._slots:
                return False
            return self._has_room(size, free) or self._to_replace(position, size) is not None

    def add(self, position: int, size: int, parts: Iterable[memoryview]) -> None:
        """The parts are read later and in another thread, so they must not change."""
        with self._lock:
            if not self.accepts(position, size):
                return
            replaced = None if self._has_room(size, free_bytes()) else self._to_replace(position, size)
            if replaced is None:
                offset = self._length
                self._length += size
            else:
                offset = self._slots.pop(replaced).offset
            self._slots[position] = _FileRegion(offset, size)
            self._unwritten += 1
            self._disk.submit(self._write, offset, parts)

    def read(self, position: int, start: int, count: int) -> bytes:
        """Return up to so many bytes of a snapshot, or none if it is gone. This waits for the disk."""
        with self._lock:
            slot = self._slots.get(position)
            if slot is None or start >= slot.size:
                return b""
            reading = self._disk.submit(self._read, slot.offset + start, min(count, slot.size - start))
        return reading.result()

    def close(self) -> None:
        with self._lock:
            if not self._is_closed:
                self._is_closed = True
                self._slots.clear()
                self._length = 0
                with suppress(RuntimeError):  # The interpreter is exiting.
                    self._disk.submit(self._close_file)
                self._disk.shutdown(wait=False)

    def _has_room(self, size: int, free: int) -> bool:
        limit = min(MAX_BYTES, DISK_SHARE * (free + self._length))
        return max(MIN_SNAPSHOTS * size, self._length + size) <= limit

    def _to_replace(self, position: int, size: int) -> int | None:
        """Choose the snapshot that leaves the smallest hole, unless leaving out the new one makes a smaller one."""
        held = sorted(self._slots)
        holes = [
            (after - before, middle)
            for before, middle, after in zip(held, held[1:], held[2:], strict=False)
            if self._slots[middle].size >= size
        ]
        if not holes:
            return None
        hole, middle = min(holes)
        return middle if position - held[-1] >= hole else None

    def _watch_disk(self, stale_request: int | None) -> None:
        """The script's own files matter more than the snapshots."""
        while not self._is_closed:
            if _room_request() not in (None, stale_request):
                self._give_up("a script needs the room for a file")
            elif free_bytes() < self._length:
                self._give_up("the disk is nearly full")
            time.sleep(WATCH_S)

    def _give_up(self, reason: str) -> None:
        log.warning("this machine keeps no more weights for late workers in its temporary folder: %s", reason)
        self.close()

    # --- in the disk's thread -----------------------------------------------------------------------------

    def _write(self, offset: int, parts: Iterable[memoryview]) -> None:
        try:
            if self._file is None:  # A loader's forked process would write a buffer a second time.
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
                watch = partial(self._watch_disk, _room_request())
                threading.Thread(target=watch, name="anabranch disk watch", daemon=True).start()
            self._file.seek(offset)
            for part in parts:
                rest = part.cast("B")
                while rest and not self._is_closed:
                    rest = rest[self._file.write(rest) :]
        except (OSError, MemoryError) as error:
            self._give_up(str(error))
        finally:
            with self._lock:
                self._unwritten -= 1

    def _read(self, offset: int, count: int) -> bytes:
        if self._file is not None and not self._is_closed:
            with suppress(OSError):
                self._file.seek(offset)
                return self._file.read(count)
        return b""

    def _close_file(self) -> None:
        if self._file is not None:
            with suppress(OSError), self._file:
                self._file.truncate(0)  # A loader's processes may keep it open.
