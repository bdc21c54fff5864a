"""Decides which of a project's paths are ignored: git does within a repository, and `.gitignore` files elsewhere."""

from __future__ import annotations

import os
import unicodedata
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec

from anabranch._util.text import unicode_encoding
from anabranch.errors import UsageError
from anabranch.launch.ssh.packaging import repository
from anabranch.launch.ssh.packaging.repository import Repository


class _GitignoreFile(NamedTuple):
    """The rules of one ignore file that we apply ourselves, without git."""

    folder: Path  # to which it applies
    rules: GitIgnoreSpec
    ignores_case: bool


_RuleFiles = tuple[_GitignoreFile, ...]


@dataclass(frozen=True)
class _Sources:
    """The git repositories and `.gitignore` files whose rules apply in one folder, outermost first."""

    repositories: tuple[Repository, ...] = ()
    files: _RuleFiles = ()


class IgnoreRules:
    """Tells which of a project's paths git would ignore, or raises `UsageError`. The owner calls `close`."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()
        self._repositories: list[Repository] = []
        self._sources: dict[Path, _Sources] = {}
        self._real_folders: dict[Path, Path] = {}

    def close(self) -> None:
        for opened in self._repositories:
            opened.close()

    def is_ignored(self, path: Path, *, is_folder: bool) -> bool:
        """Whether the path is ignored. What a repository tracks is in every clone, so its own rules spare that.

        Beyond a link, the target's place decides, and anything outside the project counts as ignored.
        """
        path = self._real(path)
        if not path.parent.is_relative_to(self._root):
            return True
        sources = self._sources_in(path.parent)
        if any(one.matches(path, is_folder=is_folder) and not one.tracks(path) for one in sources.repositories):
            return True
        return _matches(sources.files, path, is_folder=is_folder) and not self.is_tracked(path)

    def ignored_among(self, folder: Path, files: Collection[str]) -> set[str]:
        """Return the ignored ones of a folder's files. That is much quicker than asking for each."""
        real = Path(os.path.realpath(folder))
        if not real.is_relative_to(self._root):
            return set(files)
        sources = self._sources_in(real)
        ignored = {name for one in sources.repositories for name in one.matching_among(real, files)}
        for name in set(files) - ignored if sources.files else ():
            if _matches(sources.files, real / name, is_folder=False) and not self.is_tracked(real / name):
                ignored.add(name)
        return ignored

    def is_tracked(self, path: Path) -> bool:
        """Whether the project's own repository tracks this file, or one in this folder."""
        path = self._real(path)
        own = self._sources_in(self._root).repositories
        return any(path.is_relative_to(one.top) and one.tracks(path) for one in own)

    def _real(self, path: Path) -> Path:
        if path.parent not in self._real_folders:
            self._real_folders[path.parent] = Path(os.path.realpath(path.parent))
        return self._real_folders[path.parent] / path.name

    def _sources_in(self, folder: Path) -> _Sources:
        if folder not in self._sources:
            above = self._outer_sources() if folder == self._root else self._sources_in(folder.parent)
            repositories = above.repositories
            if repository.is_top(folder):
                repositories += (self._open(folder),)
            files = _read(folder, folder / ".gitignore", is_read_by_git=bool(repositories))
            self._sources[folder] = _Sources(repositories, above.files + files)
        return self._sources[folder]

    def _open(self, top: Path) -> Repository:
        for other in self._repositories:  # A project may contain more repositories than a process may have files.
            if not top.is_relative_to(other.top):
                other.close()
        self._repositories.append(Repository(top))
        return self._repositories[-1]

    def _outer_sources(self) -> _Sources:
        """A repository that ignores the whole project does not contain it, but its other files of rules hold."""
        top = repository.top_of(self._root)
        if top is None or top == self._root:
            return _Sources()
        outer = self._open(top)
        is_contained = outer.tracks(self._root) or not outer.matches(self._root, is_folder=True)
        files: _RuleFiles = ()
        for file in outer.files_of_rules():
            files += _read(top, file, is_read_by_git=is_contained)
        for folder in reversed(self._root.parents):
            if folder.is_relative_to(top):
                files += _read(folder, folder / ".gitignore", is_read_by_git=is_contained)
        files = tuple(file for file in files if not _matches((file,), self._root, is_folder=True))
        return _Sources((outer,) if is_contained else (), files)


def _read(folder: Path, file: Path, *, is_read_by_git: bool) -> _RuleFiles:
    """Git does not understand PowerShell's UTF-16 or lines that end in CR alone, but their rules were meant."""
    try:
        data = file.read_bytes()
    except OSError:
        return ()
    encoding = unicode_encoding(data)
    has_bare_returns = b"\r" in data.replace(b"\r\n", b"")
    if is_read_by_git and encoding.startswith("utf-8") and not has_bare_returns:
        return ()
    try:  # The patterns must be decoded as the names of files are, whatever the locale.
        text = data.decode(encoding, "surrogateescape")
        lines = os.fsdecode(text.encode(errors="surrogateescape")).splitlines()
        ignores_case = _ignores_case(file)
        if ignores_case:
            lines = list(map(_folded, lines))
        return (_GitignoreFile(folder, GitIgnoreSpec.from_lines(lines), ignores_case),)
    except ValueError as error:
        raise UsageError(f"{file}: {error}. Correct that line, since it decides which files are sent") from None


def _ignores_case(file: Path) -> bool:
    """Whether the file system takes `Private` and `private` for one name, as a Mac's does. Git then does too."""
    try:
        return file.samefile(file.with_name(file.name.swapcase()))
    except OSError:
        return False


def _folded(text: str) -> str:
    """A Mac may also store an accent apart from its letter."""
    return unicodedata.normalize("NFC", text).lower()


def _matches(files: _RuleFiles, path: Path, *, is_folder: bool) -> bool:
    """The innermost file of rules that mentions the path decides."""
    suffix = "/" if is_folder else ""
    for file in reversed(files):
        name = f"{path.relative_to(file.folder)}{suffix}"
        verdict = file.rules.check_file(_folded(name) if file.ignores_case else name).include
        if verdict is not None:
            return verdict
    return False
