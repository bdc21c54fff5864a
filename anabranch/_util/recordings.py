"""Recordings for replay: rotating, self-contained segment files of msgpack frames.

Flushed frames survive a process crash, and readers skip a truncated last frame.

Every release can read a recording, but only the one that wrote it makes the same decisions and the same bits again.
"""

from __future__ import annotations

import logging
import os
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgpack

from anabranch._version import VERSION
from anabranch.errors import UsageError

log = logging.getLogger("anabranch.synchronizer")

SEGMENTS = 16  # segments kept, including the current one
_SUFFIX = ".frames.z"
_UNFLUSHED_BYTES = 256 * 1024
_CHUNK = 1 << 20
AGAIN_S = 60.0  # between two tries to write on a full disk
UNNAMED_RELEASE = "0.21.4"  # stands for the writer of a recording that names none, since it can replay all of those


def segments(folder: Path) -> list[Path]:
    """Oldest first."""
    return sorted(folder.glob(f"*{_SUFFIX}"))


def read_frames(path: Path) -> Generator[list[Any]]:
    """Yield a segment's frames, or none if it was rotated away. A tail damaged by power loss is logged and
    skipped."""
    decompressor = zlib.decompressobj()
    unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=0)
    with suppress(FileNotFoundError), path.open("rb") as file:
        while chunk := file.read(_CHUNK):
            before = decompressor.copy()
            try:
                unpacker.feed(decompressor.decompress(chunk))
            except zlib.error:
                log.warning("%s is damaged: skipping the rest of the file", path)
                unpacker.feed(_readable(chunk, before))
                yield from unpacker
                return
            yield from unpacker


def replayable(paths: Sequence[Path], release_of: Callable[[list[Any]], str]) -> list[Path]:
    """Leave out the segments that other releases have written, with a warning.

    `release_of` gets a segment's first frame. Raises `UsageError` if only other releases have written segments.
    """
    releases = {}
    for path in paths:
        with closing(read_frames(path)) as frames:
            if (first := next(frames, None)) is not None:
                releases[path] = release_of(first)
    last_foreign = {release: path for path, release in releases.items() if release != VERSION}
    for release, path in last_foreign.items():
        if VERSION not in releases.values():
            raise UsageError(needs_release(path.parent, release))
        log.warning("%s", needs_release(f"{path.parent}, up to {path.name},", release))
    return [path for path in paths if releases.get(path, VERSION) == VERSION]


def needs_release(recording: Path | str, release: str) -> str:
    """Return the message for a recording that another release has written."""
    writer = f"{release} or earlier" if release == UNNAMED_RELEASE else release
    return f"{recording} was written by anabranch {writer}, and this is {VERSION}: install {release} to replay it"


def _readable(chunk: bytes, decompressor: Any) -> bytes:
    """Decompress up to the first invalid byte."""
    found = bytearray()
    with suppress(zlib.error):
        for at in range(len(chunk)):
            found += decompressor.decompress(chunk[at : at + 1])
    return bytes(found)


class Segments:
    """Writes a recording for replay as rotating segment files in one folder."""

    _GOES_ON = "a minute after space is available"  # when recording resumes after a write error

    def __init__(self, folder: Path, limit_bytes: int, level: int) -> None:
        """`limit_bytes` covers all files together, and `level` is the zlib level."""
        self._folder = folder
        self._segment_bytes = limit_bytes // SEGMENTS
        self._level = level
        self._file: BinaryIO | None = None  # None: nothing is written (not begun, or the disk is full)
        self._path: Path | None = None  # the latest segment
        self._compressor = zlib.compressobj(level)
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._written = 0

    @property
    def open(self) -> bool:
        return self._file is not None

    @property
    def full(self) -> bool:
        """Whether the segment should be rotated."""
        return self._file is not None and self._written >= self._segment_bytes

    def start(self, frame: bytes) -> None:
        """Start a new segment with this frame."""
        self.close()
        self._path = None
        with self._guarded():
            self._folder.mkdir(exist_ok=True)
            before = segments(self._folder)
            number = int(before[-1].name.split(".")[0]) + 1 if before else 1
            for old in before[: max(0, len(before) - SEGMENTS + 1)]:
                old.unlink(missing_ok=True)
            self._path = self._folder / f"{number:08d}{_SUFFIX}"
            descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
            self._file = os.fdopen(descriptor, "wb", buffering=0)
            self._compressor = zlib.compressobj(self._level)
            self._written = 0
            self.add(frame)
            self.flush()

    def add(self, frame: bytes) -> None:
        """Buffer a frame for the open segment. Without one, the frame is dropped."""
        if self._file is not None:
            self._waiting.append(frame)
            self._waiting_bytes += len(frame)
            if self._waiting_bytes >= _UNFLUSHED_BYTES:
                self.flush()

    def flush(self) -> None:
        """Hand everything so far to the operating system: from then on it outlives this process."""
        if self._file is None or not self._waiting:
            return
        with self._guarded():
            data = self._compressor.compress(b"".join(self._waiting))
            data += self._compressor.flush(zlib.Z_SYNC_FLUSH)
            self._write(data)
        self._waiting = []
        self._waiting_bytes = 0

    def _write(self, data: bytes) -> None:
        assert self._file is not None
        rest = memoryview(data)
        while rest:  # a large write may be done in part
            rest = rest[self._file.write(rest) :]
        self._written += len(data)

    def remove_last(self) -> None:
        """Remove the segment that was begun last, which could not be written."""
        if self._path is not None:
            with suppress(OSError):
                self._path.unlink(missing_ok=True)

    def close(self) -> None:
        self.flush()
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
        self._file = None

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        """Suspend recording on a write error: a full disk must not end the run, and segments are independent."""
        try:
            yield
        except OSError as error:
            log.error("%s cannot be written: %s; recording resumes %s", self._folder, error, self._GOES_ON)
            if self._file is not None:
                with suppress(OSError):
                    self._file.close()
            self._file = None


@dataclass
class ReplayResult:
    """The result of a replay. `difference` describes the first mismatch, if any."""

    difference: str | None = None

    @property
    def done(self) -> str:
        """A summary of the items compared so far."""
        raise NotImplementedError

    @property
    def summary(self) -> str:
        if self.difference is None:
            return f"identical: {self.done}"
        return f"first difference, after {self.done}: {self.difference}"
