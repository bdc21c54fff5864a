"""Walks the project and the approved paths outside it, and lists what travels and what stays."""

from __future__ import annotations

import os
import stat
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.hook.file_layout import is_within
from anabranch.hook.file_stamps import is_environment, stamp
from anabranch.launch.ssh.packaging.ignore_rules import IgnoreRules
from anabranch.launch.ssh.packaging.project import Project
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from anabranch.launch.ssh.packaging.returned import OURS
from anabranch.launch.ssh.packaging.secret_files import SecretSearch, WithheldSecrets, has_keys_name, is_key
from anabranch.launch.ssh.remote.folder import overlaps

_NEVER = {OURS, ".git", ".hg", "__pycache__", "node_modules", ".ipynb_checkpoints", ".DS_Store"}


@dataclass
class WantedPaths:
    """The files and folders that a launch sends although some of its rules would exclude them."""

    named: set[Path] = field(default_factory=set)  # by the command, so they may be ignored
    approved: set[Path] = field(default_factory=set)  # These may also lie outside the project.
    sent: set[Path] = field(default_factory=set)  # by --send, which also follows links, and may name a key
    used: set[Path] = field(default_factory=set)  # by a subfolder's script; they may be untracked, but not ignored


def _own_output() -> Iterator[tuple[int, int]]:
    """Identify the files to which the launcher's output is redirected. They keep changing, and are not sent."""
    for descriptor in (1, 2):
        with suppress(OSError):
            status = os.fstat(descriptor)
            yield status.st_dev, status.st_ino


class Walk:
    """Walks a project to list the files to send. There may be a million, so it handles a folder's together."""

    def __init__(
        self,
        project: Project,
        folders: ProjectFolders,
        rules: IgnoreRules,
        secrets: WithheldSecrets | None,
        wanted: WantedPaths,
        *,
        lists_files: bool = True,
    ) -> None:
        self._project = project
        self._root = folders.root
        self._start = folders.start
        self._rules = rules
        self._search = SecretSearch(folders.root, secrets)
        self._lists_files = lists_files
        self._in_command = wanted.named
        self._named = wanted.named | wanted.approved
        self._approved = wanted.approved
        self._sent = wanted.sent
        self._singled_out = set(map(str, self._named | self._sent))
        self._on_the_way = {above for path in self._named | self._sent for above in path.parents}
        self._used = wanted.used
        self._on_the_way_to_used = {above for path in wanted.used for above in path.parents}
        self._output = set(_own_output())

    def run(self) -> None:
        project = self._project
        self.visit(self._root, is_sent=self._root in self._sent)
        for path in project.outside:
            if path not in project.inputs.contents and os.path.exists(path):
                self._take(Path(path), is_within_ignored=True, is_named=False, is_sent=True)
        for path, content in project.inputs.contents.items():
            if is_within(path, project.outside):
                project.files[path] = [len(content.encode()), 0, zlib.crc32(content.encode())]
        if self._lists_files:
            self._search.remember()

    def visit(self, folder: Path, *, is_ignored: bool = False, is_named: bool = False, is_sent: bool = False) -> None:
        """The flags describe the folder, and pass on to its entries."""
        is_wanted = is_named or is_sent
        if is_wanted and not self._lists_files:
            return
        try:
            entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
        except OSError:
            self._project.unreadable.append(self._name_of(folder))
            return
        entries = [entry for entry in entries if entry.name not in _NEVER and not self._is_declined(entry)]
        usual = {
            entry.name
            for entry in entries
            if entry.is_file(follow_symlinks=False) and entry.path not in self._singled_out
        }
        if not (is_wanted or is_ignored or folder.is_relative_to(self._start)):
            usual = set()
        ignored = usual if is_ignored else self._rules.ignored_among(folder, usual)
        self._take_files(folder, sorted(usual if is_wanted else usual - ignored))
        prefix = f"{folder}/".removeprefix(f"{self._root}/")
        is_in_command = not (is_ignored or self._in_command.isdisjoint([folder, *folder.parents]))
        for entry in entries:
            name = prefix + entry.name
            if entry.name in ignored and not is_wanted:
                (self._project.keys if has_keys_name(entry.name) else self._project.ignored).append(name)
            elif entry.name in ignored and is_in_command and name in self._project.files:
                self._project.named.append(name)
            elif entry.name not in usual:
                path = folder / entry.name
                self._take(
                    path,
                    is_within_ignored=is_ignored,
                    is_named=is_named or path in self._named,
                    is_sent=is_sent or path in self._sent,
                )

    def _is_declined(self, entry: os.DirEntry[str]) -> bool:
        """--ignore also keeps a part of an approved folder here."""
        if entry.path not in self._project.inputs.accepted or self._approved.isdisjoint(Path(entry.path).parents):
            return False
        return self._rules.is_ignored(Path(entry.path), is_folder=entry.is_dir())

    def _name_of(self, path: Path) -> str:
        return str(path).removeprefix(f"{self._root}/")

    def _take(self, path: Path, *, is_within_ignored: bool, is_named: bool, is_sent: bool) -> None:
        """Decide whether one path travels, enter it if it is a folder, and list it in the project accordingly."""
        project = self._project
        name = self._name_of(path)
        is_folder = os.path.isdir(path)
        if is_folder and is_environment(path):
            if not name.startswith("/"):
                project.environments.append(name)
            return
        if path not in self._sent and (is_key(path) or (is_sent and _leads_to_a_key(path))):
            project.keys.append(name)
            return
        leads_to_sent = is_folder and any(path in sent.parents for sent in self._sent)
        if os.path.islink(path) and not self._is_followed(path, is_sent=is_sent or leads_to_sent):
            self._link(path, name, is_named=is_named or path in self._on_the_way)
            return
        is_ignored = is_within_ignored or self._rules.is_ignored(path, is_folder=is_folder)
        is_unwanted = is_ignored or not self._belongs_to_script(path)
        if is_unwanted and not (is_named or is_sent or path in self._on_the_way):
            project.ignored.append(f"{name}/" if is_folder else name)
            if is_folder:  # The script may write there without creating it.
                project.folders.append(name)
            return
        if is_folder:
            project.folders.append(name)
            self.visit(path, is_ignored=is_ignored, is_named=is_named, is_sent=is_sent)
        elif os.path.isfile(path):
            self._take_files(path.parent, [path.name], may_be_secret=path in self._sent)
        is_topmost = path in self._in_command or (
            not is_within_ignored and not self._in_command.isdisjoint(path.parents)
        )
        if is_ignored and is_topmost and (is_folder or name in project.files):
            project.named.append(name)

    def _take_files(self, folder: Path, names: list[str], *, may_be_secret: bool = False) -> None:
        """List these files of one folder for sending, apart from unreadable ones and those that hold a secret."""
        project = self._project
        prefix = f"{folder}/"
        shown = prefix.removeprefix(f"{self._root}/")
        user = os.geteuid()
        statuses = {}
        for name in names if self._lists_files else ():
            try:
                status = os.stat(prefix + name)
            except OSError:
                continue
            if not (status.st_uid == user and status.st_mode & stat.S_IRUSR) and not os.access(
                prefix + name, os.R_OK
            ):
                project.unreadable.append(shown + name)
            elif (status.st_dev, status.st_ino) not in self._output:
                statuses[name] = status
        secret = {} if may_be_secret else self._search.in_folder(folder, statuses)
        project.keys += [shown + name for name in secret]
        project.secrets |= {shown + name: variable for name, variable in secret.items() if variable}
        project.files.update((shown + name, stamp(status)) for name, status in statuses.items() if name not in secret)

    def _belongs_to_script(self, path: Path) -> bool:
        """The rest of a repository may hold other people's work, of which a clone has only the tracked files."""
        if path.is_relative_to(self._start) or self._rules.is_tracked(path) or path in self._on_the_way_to_used:
            return True
        return not self._used.isdisjoint([path, *path.parents])

    def _is_followed(self, link: Path, *, is_sent: bool) -> bool:
        """A link that the command names within the project stands for its target, which may be ignored."""
        if not os.path.exists(link) or any(above.samefile(link) for above in link.parents):
            return False
        is_named = link in self._named or link in self._on_the_way
        return is_sent or (is_named and link.resolve().is_relative_to(self._root) and not is_key(link.resolve()))

    def _link(self, path: Path, name: str, *, is_named: bool) -> None:
        """List a link that travels as a link, and note its target if that is not sent."""
        project = self._project
        target = Path(os.path.realpath(path))
        project.files[name] = stamp(path.lstat())
        if target.is_relative_to(self._root):
            project.links[name] = os.path.relpath(target, path.parent)
            return
        project.links[name] = str(target)
        if not os.path.exists(target) or any(overlaps(str(target), path) for path in project.outside):
            return
        if is_named:
            project.required.append(str(target))
        else:
            project.linked.append(str(target))


def _leads_to_a_key(path: Path) -> bool:
    """Whether the path is a link to a key, or into a folder of keys."""
    if not os.path.islink(path):
        return False
    target = Path(os.path.realpath(path))
    return any(is_key(above) for above in (target, *target.parents) if not path.is_relative_to(above))
