"""Locks on open files and folders, which the kernel gives back however their holder dies."""

from __future__ import annotations

import fcntl
import logging
from pathlib import Path

log = logging.getLogger("anabranch.run")

_said = False  # that there are no locks


def take(descriptor: int) -> bool | None:
    """Take the lock; False if somebody else has it, None if the file system has no locks (Lustre and NFS may not)."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True


def take_if_there(descriptor: int, folder: Path) -> bool:
    """Take the lock; False if another process holds it. Without locks we go on, and say so once."""
    global _said
    taken = take(descriptor)
    if taken is None and not _said:
        _said = True
        log.warning(
            "%s: this file system has no locks, so nothing keeps a second process from using the folder, which would "
            "destroy its data: take care that there is only one, or use a local disk",
            folder,
        )
    return taken is not False
