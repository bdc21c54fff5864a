"""Notes the folders to which a script of `launch --on` saves, which may lie outside the project.

A path in a settings file or in the code is invisible to the launcher, which would otherwise switch off a machine that
has the only copy. This module runs at the start of Python, so it needs only the standard library.
"""

from __future__ import annotations

import functools
import os
import stat
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from types import ModuleType
from typing import Any

from anabranch.hook import marks
from anabranch.hook.file_stamps import copy_with_time

#: By module, the function that saves and the name of its second parameter, which is the file.
SAVERS = {
    "torch.serialization": ("save", "f"),
    "torch.jit._script": ("save", "f"),
    "safetensors.torch": ("save_file", "filename"),
    "lightning_fabric.utilities.cloud_io": ("_atomic_save", "filepath"),
    "lightning.fabric.utilities.cloud_io": ("_atomic_save", "filepath"),
}
TORCHSCRIPT_CLASSES = ("ScriptModule", "RecursiveScriptModule")  # Each has its own copy of the method.

#: Surrounds a save to a path, an open file or a buffer.
_Saving = Callable[[Any], AbstractContextManager[None]]


def watch(own_folder: str, saving: _Saving, module: ModuleType) -> None:
    """Wrap the saving function of a module of `SAVERS`, before any other module imports it from there."""
    owners: list[Any] = [module]
    if module.__name__ == "torch.jit._script":
        owners = [getattr(module, kind, None) for kind in TORCHSCRIPT_CLASSES]
    for owner in owners:
        _wrap(own_folder, saving, owner, *SAVERS[module.__name__])


def _wrap(own_folder: str, saving: _Saving, owner: Any, name: str, parameter: str) -> None:
    save = getattr(owner, name, None)
    if save is None:
        return
    noted: set[str] = set()

    @functools.wraps(save)
    def noting_save(*args: Any, **named: Any) -> Any:
        file = args[1] if len(args) > 1 else named.get(parameter)
        folder = _folder_of(file)
        # What a script saves before its training is a cache.
        if folder and folder not in noted and marks.JOINED in marks.read(own_folder):
            noted.add(folder)
            marks.add_save_folder(own_folder, folder)
        with saving(file):
            return save(*args, **named)

    setattr(owner, name, noting_save)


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
