"""A folder belongs to one process, and where the file system cannot see to that it is said once."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from anabranch._util.system import locks
from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.queue.server.embedded import EmbeddedServer, ServerOptions


def test_a_lock_has_one_holder(tmp_path: Path) -> None:
    first, second = (os.open(tmp_path, os.O_RDONLY) for _ in range(2))
    assert locks.take(first)
    assert locks.take(second) is False
    os.close(first)
    assert locks.take(second)
    os.close(second)


def test_a_run_directory_is_used_by_one(tmp_path: Path) -> None:
    first, second = RunDirectory(tmp_path), RunDirectory(tmp_path)
    first.lock()
    with pytest.raises(UsageError, match="another `anabranch up` is using it"):
        second.lock()
    first.unlock()
    second.lock()
    second.unlock()


@pytest.mark.processes
@pytest.mark.parametrize("answer", [errno.ENOSYS, errno.ENOLCK], ids=["Lustre", "NFS"])
def test_without_locks_everything_works_and_it_is_said_once(
    answer: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refused(descriptor: int, operation: int) -> None:
        raise OSError(answer, os.strerror(answer))

    monkeypatch.setattr("fcntl.flock", refused)
    monkeypatch.setattr(locks, "_warned", False)
    directory, server = RunDirectory(tmp_path), EmbeddedServer(ServerOptions(tmp_path / "data"))
    directory.lock()
    server.start()
    assert server.running
    server.stop()
    directory.unlock()
    assert caplog.text.count("this file system has no locks") == 1
    assert f"{tmp_path}: " in caplog.text
