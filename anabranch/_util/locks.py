"""Advisory file locks, which the kernel releases when their holder dies."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

log = logging.getLogger("anabranch.run")

_warned = False  # about missing lock support


def take(descriptor: int) -> bool | None:
    """Take the lock; False if somebody else has it, None if the file system has no locks (Lustre and NFS may not)."""
    import fcntl  # Windows lacks it, and needs this module to read checkpoints.

    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True


def take_if_there(descriptor: int, folder: Path) -> bool:
    """Take the lock, or return False if it is held. Without lock support, warn once and continue."""
    global _warned
    taken = take(descriptor)
    if taken is None and not _warned:
        _warned = True
        log.warning(
            "%s: this file system has no locks, and a second process using the folder would destroy its data: make "
            "sure that only one runs, or use a local disk",
            folder,
        )
    return taken is not False


@contextmanager
def held(file: Path) -> Iterator[None]:
    """Wait for the lock, and hold it during the block. A file system without locks is no error."""
    import fcntl

    with file.open("a") as opened:
        with suppress(OSError):
            fcntl.flock(opened, fcntl.LOCK_EX)
        yield
