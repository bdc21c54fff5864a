"""Trainers that share a folder take turns, even where its file system has no locks."""

import errno
import fcntl
import os
import time

import pytest

from anabranch.frontends.huggingface import checkpoints


@pytest.fixture(params=["with locks", "without locks"])
def folder(request, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOLCK, "No locks available")

    if request.param == "without locks":
        monkeypatch.setattr(fcntl, "flock", refuse)
    return tmp_path / "output"


def test_one_worker_writes_at_a_time(folder):
    with checkpoints._locked(folder, waits=False) as first, checkpoints._locked(folder, waits=False) as second:
        assert (first, second) == (True, False)
    with checkpoints._locked(folder, waits=False) as next_one:
        assert next_one


def test_a_worker_that_was_killed_while_it_wrote_does_not_block_the_folder_forever(folder):
    folder.mkdir()
    (marker := folder / f"{checkpoints.LOCK}.held").touch()
    os.utime(marker, (0, time.time() - checkpoints.WAIT_S - 1))
    with checkpoints._locked(folder, waits=False) as is_held:
        assert is_held
