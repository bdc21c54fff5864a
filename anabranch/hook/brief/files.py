"""Diverts a brief run's changes outside its copy of the project into the temporary folder.

The script gets the view that `private_files.py` gives a further worker. `launch/local/write_limits.py` stops the
writes that bypass these wrappers.
"""

from __future__ import annotations

import errno
import os
from typing import Any

from anabranch.hook.brief.brief_run import BriefRun
from anabranch.hook.file_layout import is_within
from anabranch.hook.path_functions import MOVES, READS
from anabranch.hook.private_files import PrivateFiles
from anabranch.hook.private_wrappers import PrivateWrappers

MAX_LINKS = 40  # in a row, as on Linux
_ABOUT_LINKS = ("lstat", "readlink", "islink", "lexists", "symlink")
_DESCRIPTORS = ("/dev/stdin", "/dev/stdout", "/dev/stderr", "/dev/fd", "/proc")  # These lead to open files.


def diverted(run: BriefRun) -> PrivateFiles:
    """There is no first worker, and all of the user's files lie outside this made-up project."""
    own_folder = os.path.join(run.folder, "project", "launch", "worker")
    os.makedirs(own_folder, exist_ok=True)
    return PrivateFiles(own_folder, run.folder)


class DivertingWrappers(PrivateWrappers):
    """Wraps Python's file functions during an estimate, so that writes go to a temporary folder."""

    def __init__(self, run: BriefRun) -> None:
        super().__init__(diverted(run))
        self._project = f"{run.project}/"
        self._writable = tuple(f"{folder}/" for folder in run.writable)
        self._writable_in_project = tuple(folder for folder in self._writable if folder.startswith(self._project))
        self._real_folders: dict[str, str] = {}

    def _is_writable(self, path: str) -> bool:
        path += "/"
        return path.startswith(self._writable_in_project if path.startswith(self._project) else self._writable)

    def _meant(self, file: Any) -> str:
        """Return the absolute path, without any link among its folders, or "" for whatever is no path."""
        if self._state.is_unwrapped or not isinstance(file, str | bytes | os.PathLike):
            return ""
        path = os.fsdecode(file)
        is_no_path = not path or "\0" in path or "://" in path or path.startswith((":memory:", "file:"))
        if is_no_path or is_within(path, _DESCRIPTORS):
            return ""
        with self._unwrapped():
            return self._in_real_folder(path if os.path.isabs(path) else os.path.join(os.getcwd(), path))

    def _in_real_folder(self, path: str, links: int = 0) -> str:
        folder, name = os.path.split(path)
        if folder == path:
            return os.sep
        real_folder = self._real_folders.get(folder) or self._behind_link(self._in_real_folder(folder, links), links)
        self._real_folders[folder] = real_folder
        return self._files.script_path(os.path.normpath(os.path.join(real_folder, name)))

    def _behind_link(self, path: str, links: int = 0) -> str:
        """The system would miss the links that the script has made, and would follow them to the user's files."""
        place = self._place(path, READS)
        if not os.path.islink(place):
            return path
        if links == MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        target = os.path.join(os.path.dirname(path), os.readlink(place))
        return self._behind_link(self._in_real_folder(target, links + 1), links + 1)

    def _place(self, path: str, use: str) -> str:
        return path if self._is_writable(path) else getattr(self._files, use)(path)

    def _path_of(self, file: Any) -> str:
        path = self._meant(file)
        return "" if self._is_writable(path) else path

    def _redirected(self, file: Any, use: str, *, follows_link: bool = True) -> Any:
        """Return the path that this use of a file must get, which is `file` itself unless it is diverted."""
        path = self._meant(file)
        if not path:
            return file
        with self._unwrapped():
            follows_link = follows_link and use != MOVES
            place = self._place(path, READS)
            if use != READS or os.path.islink(place):
                place = self._place(self._behind_link(path) if follows_link else path, use)
            # A library may choose a format by the name of a link, as in the Hub's cache.
            is_as_given = place == os.path.abspath(file) or (follows_link and place == os.path.realpath(file))
        if use != READS:
            self._real_folders.clear()  # The script may be making a link.
        return file if is_as_given else place

    def _call(self, place: int, keyword: str, use: str, function: Any, /, *args: Any, **named: Any) -> Any:
        means_link = function.__name__ in _ABOUT_LINKS or named.get("follow_symlinks") is False
        if not means_link or len(args) <= place or named.get("dir_fd") is not None:
            return super()._call(place, keyword, use, function, *args, **named)
        path = self._redirected(args[place], use, follows_link=False)
        return function(*args[:place], path, *args[place + 1 :], **named)

    def _remove(self, remove: Any, path: Any, **named: Any) -> None:
        """A checkpoint is not copied just to be deleted, and a link is not taken for its folder."""
        meant = self._path_of(path) if named.get("dir_fd") is None else ""
        if meant and (os.path.isfile(path) or os.path.islink(path)):
            with self._unwrapped():
                private = self._files.private_path(meant)
                if os.path.islink(private) or os.path.isfile(private):
                    remove(private)
                self._files.hide(meant)
        else:
            super()._remove(remove, path, **named)
        self._real_folders.clear()

    def _remove_tree(self, remove: Any, path: Any, *args: Any, **named: Any) -> None:
        """The copy of the project has links in place of large folders."""
        if named.get("dir_fd") is None and os.path.islink(path) and os.path.isdir(path):
            os.unlink(path)
        else:
            super()._remove_tree(remove, path, *args, **named)
        self._real_folders.clear()
