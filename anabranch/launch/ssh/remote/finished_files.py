"""Serves the mirror (`outputs/mirror.py`): lists what a running script has written, and sends a group of its files.

What is sent is as it was at one step of the script. Large files are read in place, and the transfer breaks off if
one changes. A script may overwrite `last.pt` several times while one version crosses a slow link, so the launcher
can also ask for a copy, which has no name and so never stays behind.
"""

from __future__ import annotations

import errno
import gc
import json
import os
import shutil
import signal
import stat
import sys
import tempfile
import time
from collections import deque
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

from anabranch.hook import marks, timeline
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import is_unchanged
from anabranch.launch.ssh.remote import folder, manifest, written_files
from anabranch.launch.ssh.remote.store import digest_of, pieces, report
from anabranch.launch.ssh.remote.written_files import WriteHistory, WrittenFile

SILENT_S = 600  # after which the launcher counts as gone
STEP_WAIT_S = 10.0  # for the step that ends a save
POLL_INTERVAL_S = 0.05
LARGE_BYTES = 1 << 24  # A smaller file is always copied.
ROOM_FACTOR = 3  # The copy must leave room for the script's next checkpoints.


def _list(place: str, history: WriteHistory) -> dict[str, WrittenFile]:
    changed = folder.changed_files(FileLayout.read(place), folder.read_state(Path(place)))
    regular = {name: status for name, status in changed.items() if stat.S_ISREG(status.st_mode)}
    linked = {name for name, status in regular.items() if status.st_nlink > 1}
    for name in linked & manifest.read_data(place).keys() if linked else ():
        del regular[name]  # Several workers may have changed it, which `shared_data.py` has yet to check.
    return written_files.describe(place, regular, history)


def survey(place: str) -> dict[str, Any]:
    """Describe the files that the script has written, and say for how long it has made no step."""
    history = WriteHistory(place)
    return {
        "files": {name: vars(file) for name, file in _list(place, history).items()},
        "idle_s": time.time() - max(history.boundaries_ns, default=0) / 1e9,
    }


class _Span(NamedTuple):
    """A byte range of an open file that is waiting to be sent."""

    file: IO[bytes]
    offset: int
    length: int
    version: list[int] | None = None  # that the file must still have


class Transfer:
    """A group of a script's output files that is being sent to the launcher. They stay open until `stack` closes."""

    def __init__(self, place: str, stack: ExitStack) -> None:
        self._place = place
        self._layout = FileLayout.read(place)
        self._stack = stack
        self._copy = stack.enter_context(tempfile.TemporaryFile(dir=place))  # noqa: SIM115
        self._spans: deque[_Span] = deque()

    def pack(self, wanted: dict[str, list[Any]], *, copies: bool) -> dict[str, Any]:
        """Return the `files` with their descriptions, modes and offsets, or none if they are not whole now.

        `wanted` has each file's time at the survey, and the length and digest of what the launching machine has of
        it. A file that has since been saved again comes with the rest of its new save.
        """
        give_up_at = time.monotonic() + STEP_WAIT_S
        while True:
            history = WriteHistory(self._place)
            files = _list(self._place, history)
            group = _current_group(files, wanted)
            if all(file.is_finished for file in group.values()):
                break
            if not self._has_stepped(len(history.steps_ns), give_up_at):
                return {"files": []}
        step_count = len(timeline.steps_ns(self._place))
        lacks_room = copies and not self._has_room(ROOM_FACTOR * sum(file.size for file in group.values()))
        saved = {name: file for name, file in group.items() if not file.is_log}
        with suppress(FileNotFoundError, EOFError):
            entries = [self._add(name, group[name], wanted.get(name), copies and not lacks_room) for name in group]
            # A later save may have overwritten only some files of this one so far.
            busy_folders = {os.path.dirname(name) for name, file in files.items() if not file.is_finished}
            tops = [os.path.dirname(top) for top in busy_folders]
            is_near = any(name.startswith(tuple(tops)) and not file.is_early for name, file in saved.items())
            is_whole = not is_near or self._has_stepped(step_count, time.monotonic() + STEP_WAIT_S)
            is_whole = is_whole and all(self._is_intact(name, file) for name, file in saved.items())
            if is_whole and marks.RUNNING in marks.read(self._place):  # A killed script closes its files too.
                return {"files": entries, "lacks_room": lacks_room}
        return {"files": []}

    def _has_stepped(self, step_count: int, give_up_at: float) -> bool:
        while time.monotonic() < give_up_at:
            if len(timeline.steps_ns(self._place)) > step_count:
                return True
            time.sleep(POLL_INTERVAL_S)
        return False

    def _has_room(self, size: int) -> bool:
        """Only a reservation shows a user's quota."""
        if size > shutil.disk_usage(self._place).free:
            return False
        try:
            if sys.platform == "linux":
                os.posix_fallocate(self._copy.fileno(), 0, size)
        except OSError as error:
            return error.errno not in (errno.EDQUOT, errno.ENOSPC, errno.EFBIG)
        finally:
            self._copy.truncate(0)
        return True

    def _add(self, name: str, file: WrittenFile, known: list[Any] | None, copies: bool) -> list[Any]:
        path = self._layout.path_of(name)
        _, length, digest = known or (0, 0, "")
        offset = length if file.is_log and length <= file.size and digest_of(path, length) == digest else 0
        if file.size >= LARGE_BYTES and not (copies or file.is_log):
            source = self._stack.enter_context(open(path, "rb"))  # noqa: SIM115
            self._spans.append(_Span(source, 0, file.size, [file.size, file.mtime_ns]))
        else:
            self._spans.append(_Span(self._copy, self._copy.tell(), file.size - offset))
            with open(path, "rb") as source:
                source.seek(offset)
                self._copy.writelines(pieces(source, file.size - offset))
        return [name, vars(file), os.stat(path).st_mode, offset]

    def _is_intact(self, name: str, file: WrittenFile) -> bool:
        path = self._layout.path_of(name)
        is_cut_short = file.size > 0 and written_files.is_cut_short(path)
        return not is_cut_short and is_unchanged(os.stat(path), [file.size, file.mtime_ns])

    def read(self, count: int) -> bytes:
        """Return the next bytes. Raises `EOFError` if the script has overwritten them."""
        data = bytearray()
        while len(data) < count:
            span = self._spans.popleft()
            length = min(span.length, count - len(data))
            span.file.seek(span.offset)
            data += b"".join(pieces(span.file, length))
            if span.version and not is_unchanged(os.fstat(span.file.fileno()), span.version):
                raise EOFError("a file has changed")
            if length < span.length:
                self._spans.appendleft(span._replace(offset=span.offset + length, length=span.length - length))
        return bytes(data)


def _current_group(files: dict[str, WrittenFile], wanted: dict[str, list[Any]]) -> dict[str, WrittenFile]:
    if not wanted.keys() <= files.keys():  # The script is deleting that checkpoint.
        return {}
    changed = [files[name] for name, known in wanted.items() if files[name].mtime_ns != known[0]]
    saves = {file.save_ns for file in changed if not file.is_log}
    return {
        name: file for name, file in files.items() if name in wanted or (file.save_ns in saves and not file.is_open)
    }


def send(place: str, wanted: dict[str, list[Any]], copies: bool) -> None:
    """Answer each line with so many further bytes of the group. The launcher thereby sets the pace."""
    with ExitStack() as stack, suppress(EOFError):
        transfer = Transfer(place, stack)
        report(**transfer.pack(wanted, copies=copies))
        for line in sys.stdin:
            signal.alarm(SILENT_S)
            sys.stdout.buffer.write(transfer.read(int(line)))
            sys.stdout.buffer.flush()


def main() -> None:
    gc.disable()
    request = json.loads(sys.stdin.readline())
    if sys.argv[1] == "send":
        send(**request)
    else:
        report(**survey(**request))


if __name__ == "__main__":
    main()
