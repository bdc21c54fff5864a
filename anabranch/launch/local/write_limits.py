"""Lets Linux refuse all writes outside a few folders, whichever program makes them. Landlock needs no privileges."""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from collections.abc import Iterable
from contextlib import suppress

_CREATE_RULESET = 444  # These system calls have the same numbers on x86 and ARM.
_ADD_RULE = 445
_RESTRICT_SELF = 446
_ASK_VERSION = 1
_PATH_BENEATH = 1
_PR_SET_NO_NEW_PRIVS = 38

_OLDEST_VERSION = 2  # of Linux 5.19. The first one forbids every move between two folders, which Triton needs.
_CHANGES = 0b11_1111_1111_0010  # writing, removing, making and moving
_TRUNCATION = 1 << 14  # from version 3


def is_available() -> bool:
    return _version() >= _OLDEST_VERSION


def _version() -> int:
    with suppress(OSError):
        return _call(_CREATE_RULESET, None, 0, _ASK_VERSION) if sys.platform == "linux" else 0
    return 0


def allow_only(folders: Iterable[str]) -> None:
    """Restrict this thread and all processes that it starts, for good. Without Landlock, this does nothing."""
    if sys.platform != "linux" or not is_available():
        return
    rights = _CHANGES | (_TRUNCATION if _version() > _OLDEST_VERSION else 0)
    handled = struct.pack("=Q", rights)
    rules = _call(_CREATE_RULESET, handled, len(handled), 0)
    for folder in filter(os.path.isdir, folders):
        descriptor = os.open(folder, os.O_PATH)
        _call(_ADD_RULE, rules, _PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0)
        os.close(descriptor)
    ctypes.CDLL(None).prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    _call(_RESTRICT_SELF, rules, 0)
    os.close(rules)


def _call(*arguments: int | bytes | None) -> int:
    words = [ctypes.c_long(one) if isinstance(one, int) else one for one in arguments]
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*words)
    if result < 0:
        raise OSError(ctypes.get_errno(), f"Landlock: {os.strerror(ctypes.get_errno())}")
    return result
