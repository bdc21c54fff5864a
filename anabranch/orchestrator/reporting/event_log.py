"""The event log: every decision with its reason, as a stream and as a file in the run directory."""

from __future__ import annotations

import dataclasses
import itertools
import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Any, BinaryIO

from pydantic import BaseModel

from anabranch.orchestrator.core.instructions import NO_HINTS, Instruction, LogHints, Note, Send
from anabranch.orchestrator.options import MB, LeadOptions
from anabranch.queue.protocol.messages import Claim

log = logging.getLogger("anabranch.synchronizer")

FILE_NAME = "tape.jsonl"
FILES_KEPT = 4  # files kept; the one that is written among them
NAMES = [FILE_NAME, *(f"tape.{number}.jsonl" for number in range(1, FILES_KEPT))]  # newest first
_RECENT = 200  # events the page can show
_LINE_BYTES = 8192  # generous for one event: a merge has a verdict for each worker


#: Per-round events, which are logged only with `--debug` and hidden on the page by default.
ROUTINE = frozenset({"opened", "called", "merged", "settled", "told closed", "leased", "redone"})

Event = dict[str, Any]


class HintedEvent(Event):
    """A new entry of the event log. Its items are stored, and its `hints` serve only its log line."""

    def __init__(self, items: Event, hints: LogHints) -> None:
        super().__init__(items)
        self.hints = hints


def hints_of(event: Event) -> LogHints:
    return event.hints if isinstance(event, HintedEvent) else NO_HINTS


def logged_event(instruction: Instruction) -> Event | None:
    """Convert an instruction to an event log entry, or return None if it is not logged."""
    reason = instruction.reason
    match instruction:
        case Note():
            fields = {"reason": reason, **plain(instruction.details)}
            return HintedEvent({"kind": instruction.what, **fields}, instruction.hints)
        case Send():
            if not instruction.logged_as:
                return None
            fields = {**plain(instruction.message), **plain(instruction.details), "reason": reason}
            return HintedEvent({"kind": instruction.logged_as, **fields}, instruction.hints)
    if not instruction.kind:
        return None
    return {"kind": instruction.kind, **plain(instruction)}


def plain(value: Any) -> Any:
    """Convert to JSON-compatible values, omitting blob references."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, BaseModel):
        return plain(dict(value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return plain({f.name: getattr(value, f.name) for f in dataclasses.fields(value)})
    if isinstance(value, tuple | list):
        return [plain(item) for item in value]
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items() if not isinstance(item, Claim)}
    return value


class EventLog:
    """The run's event log. Events stored in Redis are cached for the page and appended to a rotating `tape.jsonl`.

    Lines are written as they come, buffered while the disk is full, and fsynced on `close`. Timestamps are only
    informative. Ids continue across leaders, and a new leader fills gaps in the file from the stream.
    """

    def __init__(self, directory: Path | None, limit_bytes: int = LeadOptions.event_log_mb * MB) -> None:
        """`limit_bytes` approximately bounds all files together; 0 means one unlimited file."""
        self.recent: deque[dict[str, Any]] = deque(maxlen=_RECENT)
        self.number = 0
        self.last_id = 0  # id of the newest stored event
        self._next_id = 1
        self._directory = directory
        self._part_bytes = limit_bytes // FILES_KEPT
        self._written = 0  # bytes in the current file
        self._file: FileIO | None = None
        self._waiting = bytearray()  # to be written
        self.unstored: list[Event] = []  # events of the transaction in flight
        self.failing = False  # the file cannot be written: the stream must keep what is missing
        if directory is not None:
            for event in _last_events(directory, _RECENT):
                self._remember(event)
            self._file = self._open(directory / FILE_NAME)

    def _open(self, path: Path) -> FileIO:
        file = FileIO(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "a")
        if _cut_short(path):
            self._waiting += b"\n"
        self._written = path.stat().st_size
        return file

    def stamp(self, event: dict[str, Any]) -> dict[str, Any]:
        """Add an id and the time to an event; one that has a time keeps it."""
        self._next_id += 1
        stamped = {"id": 0, "time": round(time.time(), 3)} | event
        stamped["id"] = self._next_id - 1
        return HintedEvent(stamped, hints_of(event))

    def catch_up(self, stored: list[dict[str, Any]]) -> None:
        """Append stored events that the file lacks, after a failover or restart."""
        for event in stored:
            if event.get("id", 0) > self.last_id:
                self.append(event)
        self._next_id = self.last_id + 1
        self.flush()

    def append(self, event: dict[str, Any]) -> None:
        self._remember(event)
        if self._file is not None:
            line = json.dumps(event, separators=(",", ":")).encode("ascii") + b"\n"
            if self._part_bytes and self._written and self._written + len(line) > self._part_bytes:
                self._guarded(self._begin_another)
            self._waiting += line
            self._written += len(line)

    def _begin_another(self) -> None:
        """Rotate the files. If renaming fails, the current file keeps growing."""
        assert self._directory is not None
        assert self._file is not None
        self._write()
        os.fsync(self._file.fileno())
        first_try = (self._directory / FILE_NAME).exists()
        moves = list(itertools.pairwise(NAMES)) if first_try else []
        for newer, older in reversed(moves):
            with suppress(FileNotFoundError):
                (self._directory / newer).replace(self._directory / older)
        full = self._file
        self._file = self._open(self._directory / FILE_NAME)
        full.close()

    def _remember(self, event: dict[str, Any]) -> None:
        self.number += 1
        self.last_id = max(self.last_id, event.get("id", 0))
        self.recent.append({"number": self.number, **event})

    def flush(self) -> None:
        if self._file is not None and self._waiting:
            self._guarded(self._write)

    def _write(self) -> None:
        assert self._file is not None
        while self._waiting:  # Writes may be partial.
            del self._waiting[: self._file.write(self._waiting)]

    def _guarded(self, action: Callable[[], object]) -> None:
        """Write to the file. A full disk must not end the run: the stream in Redis still has every event."""
        try:
            action()
        except OSError as error:
            if not self.failing:
                log.error("%s cannot be written: %s", FILE_NAME, error)
            self.failing = True
        else:
            self.failing = False

    def close(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._write()
                os.fsync(self._file.fileno())
            with suppress(OSError):
                self._file.close()
            self._file = None


def parts(directory: Path) -> list[Path]:
    """The event log's files in a run directory, oldest first."""
    return [path for name in reversed(NAMES) if (path := directory / name).exists()]


def events_in(directory: Path) -> Iterator[Event]:
    """Yield all events on disk, oldest first, skipping truncated lines."""
    with _opened(directory) as files:
        for file in reversed(files):
            yield from filter(None, map(_read_line, file))


@contextmanager
def _opened(directory: Path) -> Iterator[list[BinaryIO]]:
    """Open the files newest first. In this order a concurrent rotation can repeat a file but not hide one."""
    with ExitStack() as stack:
        files: list[BinaryIO] = []
        for name in NAMES:
            with suppress(FileNotFoundError):
                file = stack.enter_context((directory / name).open("rb"))
                if not any(os.path.sameopenfile(file.fileno(), known.fileno()) for known in files):
                    files.append(file)
        yield files


def _read_line(line: bytes) -> Event | None:
    with suppress(ValueError):
        event = json.loads(line)
        if isinstance(event, dict) and {"kind", "reason"} <= event.keys():
            return event
    return None


def _cut_short(path: Path) -> bool:
    """Whether a crash left the last line without its end."""
    with path.open("rb") as file:
        if file.seek(0, os.SEEK_END) == 0:
            return False
        file.seek(-1, os.SEEK_END)
        return file.read(1) != b"\n"


def _last_events(directory: Path, most: int) -> list[dict[str, Any]]:
    """Return the last events on disk, oldest first."""
    events: list[dict[str, Any]] = []
    with _opened(directory) as files:
        for file in files:
            if len(events) < most:
                events = [*_events_at_the_end(file, most - len(events)), *events]
    return events


def _events_at_the_end(file: BinaryIO, most: int) -> list[dict[str, Any]]:
    """A line that a crash cut short is left out."""
    file.seek(max(0, os.fstat(file.fileno()).st_size - most * _LINE_BYTES))
    lines = file.read().splitlines()
    return [event for line in lines[-most:] if (event := _read_line(line)) is not None]
