"""Numbered files of frames: what is in them, which are kept, and what a crash or a full disk leaves."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import msgpack
import pytest

from anabranch._util import recordings
from anabranch._util.recordings import SEGMENTS, Segments, read_frames, segments

LIMIT = SEGMENTS * 1000


def frame(number: int, size: int = 0) -> bytes:
    data: bytes = msgpack.packb([number, os.urandom(size)])
    return data


def numbers(folder: Path) -> list[list[int]]:
    return [[found[0] for found in read_frames(path)] for path in segments(folder)]


def test_what_was_added_is_read_again_file_by_file(tmp_path: Path) -> None:
    written = Segments(tmp_path / "new", LIMIT, 1)
    written.add(frame(9))
    written.flush()
    assert (written.open, written.full, segments(tmp_path / "new")) == (False, False, []), "nothing before it begins"
    for first in (0, 3):
        written.start(frame(first))
        written.add(frame(first + 1))
        written.add(frame(first + 2, size=1100))
        assert not written.full
        written.flush()
        assert written.full, "a sixteenth of all"
    written.close()
    assert numbers(tmp_path / "new") == [[0, 1, 2], [3, 4, 5]]
    assert {stat.S_IMODE(path.stat().st_mode) for path in segments(tmp_path / "new")} == {0o600}


def test_much_that_waits_is_written_without_being_asked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recordings, "_UNFLUSHED_BYTES", 1000)
    written = Segments(tmp_path, LIMIT, 0)
    written.start(frame(0))
    for number in range(1, 4):
        written.add(frame(number, size=400))
    assert numbers(tmp_path) == [[0, 1, 2, 3]], "a crash would not take it"
    written.add(frame(4, size=400))
    assert numbers(tmp_path) == [[0, 1, 2, 3]]
    written.close()


def test_the_oldest_files_go(tmp_path: Path) -> None:
    written = Segments(tmp_path, LIMIT, 1)
    for number in range(SEGMENTS + 3):
        written.start(frame(number))
    written.close()
    assert numbers(tmp_path) == [[number] for number in range(3, SEGMENTS + 3)]
    again = Segments(tmp_path, LIMIT, 1)
    again.start(frame(99))
    again.close()
    assert numbers(tmp_path)[-1] == [99], "another process goes on with the next number"


def test_a_frame_that_a_crash_cut_short_is_left_out(tmp_path: Path) -> None:
    written = Segments(tmp_path, LIMIT, 0)
    written.start(frame(0))
    written.add(frame(1, size=500))
    written.close()
    [path] = segments(tmp_path)
    path.write_bytes(path.read_bytes()[:-100])
    assert numbers(tmp_path) == [[0]]
    path.unlink()
    assert list(read_frames(path)) == []


def test_what_a_power_failure_left_at_the_end_is_left_out(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    written = Segments(tmp_path, LIMIT, 1)
    written.start(frame(0))
    written.add(frame(1, size=500))
    written.close()
    [path] = segments(tmp_path)
    with path.open("ab") as file:
        file.write(bytes(4096))
    assert numbers(tmp_path) == [[0, 1]]
    assert caplog.messages == [f"{path} is damaged: skipping the rest of the file"]


def test_a_full_disk_ends_the_file_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    written = Segments(tmp_path, LIMIT, 1)
    written.start(frame(0))

    def full(data: bytes) -> None:
        raise OSError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(written, "_write", full)
        written.add(frame(1))
        written.flush()
    assert not written.open
    written.add(frame(2))
    written.flush()
    assert caplog.messages == [
        f"{tmp_path} cannot be written: no space left; recording resumes a minute after space is available"
    ]
    written.start(frame(3))
    written.close()
    assert numbers(tmp_path) == [[0], [3]]


def test_what_could_not_be_written_can_be_removed(tmp_path):
    written = Segments(tmp_path, LIMIT, 0)
    written.remove_last()
    for number in range(2):
        written.start(frame(number))
    written.close()
    written.remove_last()
    written.remove_last()
    assert numbers(tmp_path) == [[0]]
