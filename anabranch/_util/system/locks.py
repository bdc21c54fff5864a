"""Advisory file locks, which the kernel releases when their holder dies."""

from __future__ import annotations

import hashlib
import logging
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

if sys.platform == "win32":
    from anabranch._util.system import windows
else:
    import fcntl

log = logging.getLogger("anabranch.run")

_warned = False  # about missing lock support


def take(descriptor: int) -> bool | None:
    """Take the lock; False if somebody else has it, None if the file system has no locks (Lustre and NFS may not)."""
    try:
        _lock(descriptor, waits=False)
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
    with file.open("a") as opened:
        with suppress(OSError):
            _lock(opened.fileno(), waits=True)
        yield


def take_folder(folder: str, stack: ExitStack) -> bool | None:
    """Like `take`, until `stack` closes. This writes nothing into the folder."""
    if sys.platform == "win32":  # It cannot lock a folder.
        digest = hashlib.sha256(os.fsencode(os.path.normcase(os.path.realpath(folder)))).hexdigest()
        file = Path(tempfile.gettempdir(), f"anabranch-{digest[:16]}.lock")
        return take(stack.enter_context(file.open("a")).fileno())
    else:
        descriptor = os.open(folder, os.O_RDONLY)
        stack.callback(os.close, descriptor)
        taken = take(descriptor)
        if taken:  # A loader's processes inherit the descriptor, so closing it is not enough.
            stack.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        return taken


def _lock(descriptor: int, *, waits: bool) -> None:
    if sys.platform == "win32":
        windows.lock(descriptor, waits=waits)
    else:
        fcntl.flock(descriptor, fcntl.LOCK_EX if waits else fcntl.LOCK_EX | fcntl.LOCK_NB)
