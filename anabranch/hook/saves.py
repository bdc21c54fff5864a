"""Notes the folders to which a script of `launch --on` saves, which may lie outside the project.

A path in a settings file or in the code is invisible to the launcher, which would otherwise switch off a machine that
has the only copy. This module runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from typing import Any

from anabranch.hook import marks
from anabranch.hook.file_stamps import copy_with_time


class SaveFolders:
    """Writes each folder of a save into the worker's marks, once."""

    def __init__(self, own_folder: str) -> None:
        self._own_folder = own_folder
        self._noted: set[str] = set()

    def note(self, file: Any) -> None:
        """Note a save to a path, an open file or a buffer. What a script saves before its training is a cache."""
        folder = _folder_of(file)
        if folder and folder not in self._noted and marks.JOINED in marks.read(self._own_folder):
            self._noted.add(folder)
            marks.add_save_folder(self._own_folder, folder)


def unshare(path: str) -> None:
    """Replace a file by a copy if it has further hard links, so that writing it changes no other worker's."""
    try:
        status = os.lstat(path)
    except (OSError, ValueError):  # The script gets its own error, if any.
        return
    if stat.S_ISREG(status.st_mode) and status.st_nlink > 1:
        copy = os.path.join(os.path.dirname(path), f".anabranch-copy-{os.urandom(4).hex()}")
        copy_with_time(path, copy)
        os.replace(copy, path)


def _folder_of(file: Any) -> str:
    """Return the folder of a path or an open file, or "" for a buffer or a URL."""
    if not isinstance(file, str | bytes | os.PathLike):
        file = getattr(file, "name", None)
    with suppress(TypeError, ValueError, OSError):
        path = os.fsdecode(file)
        if "://" not in path:
            return os.path.dirname(os.path.realpath(path))
    return ""
