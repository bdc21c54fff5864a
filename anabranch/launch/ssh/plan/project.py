"""Chooses the files of the project folder that travel, and keeps them as they were when the launch began."""

from __future__ import annotations

import os
import re
import shutil
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path

from pydantic import BaseModel

from anabranch._util.values import size_text
from anabranch.errors import UsageError
from anabranch.identity.machine import is_local, names_the_machine, plain_name
from anabranch.launch.hook.file_stamps import is_environment, stamp
from anabranch.launch.hook.startup.sitecustomize import SETTINGS
from anabranch.launch.ssh.outputs import returned
from anabranch.launch.ssh.outputs.returned import OURS as OURS
from anabranch.launch.ssh.phrases import counted, list_some
from anabranch.launch.ssh.plan import command as commands
from anabranch.launch.ssh.plan import git_files, repository
from anabranch.launch.ssh.plan.ignore_rules import IgnoreRules
from anabranch.launch.ssh.plan.project_folders import ProjectFolders, contains_home
from anabranch.launch.ssh.plan.secret_files import WithheldSecrets, is_key
from anabranch.launch.ssh.remote.folder import ancestry, overlaps

MAX_COPIED_FILE_BYTES = 1 << 20
MAX_COPIED_BYTES = 64 << 20
MAX_COPIED_FILES = 4000

_CODE = (*SETTINGS, ".sh")
_NEVER = {OURS, ".git", ".hg", "__pycache__", "node_modules", ".ipynb_checkpoints", ".DS_Store"}
_UPWARD_PATH = re.compile(r"(?<![\w./])(?:\.\./)+\w[\w./-]*")
_READS = re.compile(r"""(?:environ(?:\.get\(|\[)|getenv\(|\$\{?(?:oc\.env:)?)\s*["']?([A-Za-z_]\w*)""")
_OF_THE_MACHINE = re.compile(
    r"HOME|PWD|SHELL|TERM|LANG|LOGNAME|TMPDIR|TEMP|TMP|DISPLAY|VIRTUAL_ENV|HF_HOME|_|\w*PATH|\w+_CACHE|\w+_PROXY"
    r"|(ANABRANCH|CONDA|CUDA|LC|NCCL|PYTHON|SLURM|SSH|XDG)\w*"
)


class Project(BaseModel):
    """The files of the project as they were when the launch began. Names are relative to the project's top."""

    subfolder: str = ""  # in which the command starts
    files: dict[str, list[int]] = {}  # with their stamps
    folders: list[str] = []
    links: dict[str, str] = {}  # the files that travel as symbolic links, with their targets
    copied: set[str] = set()  # the files of which the launch has a copy
    required: list[str] = []  # paths outside the project that the command names, and that exist here
    linked: list[str] = []  # paths outside the project to which other links lead
    keys: list[str] = []  # that are left out
    secrets: dict[str, str] = {}  # those of them that contain a withheld secret, each with its variable
    ignored: list[str] = []  # also the untracked paths outside the subfolder
    doubtful: list[str] = []  # words of the command that are not taken as paths, although they name ignored ones
    named: list[str] = []  # that are ignored, but sent because of the command
    root_names: list[str] = []  # the absolute paths by which the command may refer to the project
    environments: list[str] = []  # folders such as `.venv`, for which a machine gets its own
    outputs: list[str] = []  # the values of options such as `--output_dir`
    outside_outputs: list[str] = []  # where the script may write outside the project, as seen from the subfolder
    placeholders: list[str] = []  # large outputs of earlier runs, which are sent only once the script reads one
    unsent: dict[str, str] = {}  # see `returned.unsent_digests`

    def defining_files(self) -> dict[str, list[int]]:
        """Return the stamps of the files whose change makes the project another one.

        Neither a commit nor a log of the launcher's own output does.
        """
        names = (name for name in self.files if not name.endswith((".log", ".out")) and not _belongs_to_git(name))
        return {name: self.files[name] for name in names}

    def size(self, names: Collection[str]) -> int:
        """Return the total bytes of the named files."""
        return sum(self.files[name][0] for name in names)

    def summary(self) -> list[str]:
        """Return the lines that tell the user what is sent, and what is not."""
        names = [name for name in self.files.keys() - self.placeholders if not _belongs_to_git(name)]
        lines = [f"the project has {counted(len(names), 'file')} ({size_text(self.size(names))})"]
        if self.subfolder:
            lines[0] += (
                f": {self.subfolder}/, where the script starts, and the tracked files of the rest of its repository. "
                "--this-folder-only leaves those out"
            )
        if self.named:
            lines.append(f"sent despite .gitignore, because the command names it: {self._list(self.named)}")
        keys = [name for name in self.keys if name not in self.secrets]
        if keys:
            lines.append(f"left out as keys: {self._list(keys)}")
        if self.secrets:
            holders = [f"{self.as_typed(name)} ({variable})" for name, variable in self.secrets.items()]
            lines.append(
                f"left out for holding a secret that stays here: {list_some(holders)}. --send FILE sends one anyway"
            )
        inside = [name for name in self.ignored if self._is_in_subfolder(name)]
        if inside:
            lines.append(f"left out by .gitignore: {self._list(inside)}. --send PATH adds one")
        outside = [name for name in self.ignored if not self._is_in_subfolder(name)]
        if outside:
            lines.append(f"left out as untracked: {self._list(outside)}. --send PATH adds one")
        for word in self.doubtful:
            lines.append(f"`{word}` in the command is not taken as a path. If it is one, write ./{word} to send it")
        if self.placeholders:
            lines.append(
                f"earlier outputs ({size_text(self.size(self.placeholders))}) are uploaded only if the script reads "
                f"them: {self._list(self.placeholders, 2)}"
            )
        return lines

    def as_typed(self, name: str) -> str:
        """Return a name as the user would write it in the subfolder, for example after --send."""
        ending = "/" if name.endswith("/") else ""
        return os.path.relpath(f"/{name}", f"/{self.subfolder}") + ending

    def outside_outputs_from_top(self) -> list[str]:
        """Return `outside_outputs` as they are seen from the project's top."""
        return [path if path.startswith("~") else os.path.join(self.subfolder, path) for path in self.outside_outputs]

    def _list(self, names: Sequence[str], limit: int = 5) -> str:
        return list_some([self.as_typed(name) for name in names], limit)

    def changed(self, root: Path, names: Collection[str]) -> list[str]:
        """Return those of the named files that have changed since the launch began."""
        return [
            name for name in names if not (root / name).exists() or stamp((root / name).stat()) != self.files[name]
        ]

    def take_snapshot(self, root: Path, to: Path) -> None:
        """Copy the small files, code first. Large data is only watched, because a copy could fill the disk."""
        total = 0
        for name in sorted(self.files, key=self._rank_for_snapshot):
            size = self.files[name][0]
            has_room = total + size <= MAX_COPIED_BYTES and len(self.copied) < MAX_COPIED_FILES
            if name not in self.links and not (size <= MAX_COPIED_FILE_BYTES and has_room):
                continue
            (to / name).parent.mkdir(parents=True, exist_ok=True)
            if name in self.links:
                (to / name).symlink_to(self.links[name])
            else:
                shutil.copy2(root / name, to / name)
            self.copied.add(name)
            total += size

    def _rank_for_snapshot(self, name: str) -> tuple[bool, bool, bool, str]:
        return name not in self.links, not name.endswith(_CODE), not self._is_in_subfolder(name), name

    def _is_in_subfolder(self, name: str) -> bool:
        return not self.subfolder or name.startswith(f"{self.subfolder}/")

    def add_repository(self, root: Path, snapshot: Path, *, has_history: bool) -> None:
        """Add a small `.git` to the snapshot.

        The stamps depend on the content, so that a second launch does not send these files again.
        """
        for name in git_files.write_repository(root, snapshot, has_history=has_history):
            file = snapshot / name
            is_named_by_content = "/objects/" in name
            checksum = 0 if is_named_by_content else zlib.crc32(file.read_bytes())
            self.files[name] = [file.stat().st_size, 0, checksum]
            self.copied.add(name)
            self.folders += [folder for folder in ancestry(name)[:-1] if folder not in self.folders]

    def texts(self, snapshot: Path, *suffixes: str) -> Iterator[tuple[str, str]]:
        """Yield the copied files of these kinds, each with its content."""
        for name in sorted(self.copied - self.links.keys()):
            if name.endswith(suffixes):
                yield name, (snapshot / name).read_text(errors="replace")

    def variables_read(self, root: Path, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that are set here and that the project reads, each with a file that does."""
        found: dict[str, str] = {}
        for name, text in self.texts(root, ".py", ".sh", ".yaml", ".yml"):
            for variable in set(_READS.findall(text)) & environment.keys():
                is_machines = _OF_THE_MACHINE.fullmatch(variable.upper()) or names_the_machine(variable)
                if not (is_machines or is_local(plain_name(variable))):
                    found.setdefault(variable, name)
        return found


def _belongs_to_git(name: str) -> bool:
    return name.startswith(f"{repository.FOLDER}/")


def choose(
    root: Path,
    command: Sequence[str],
    sent: Sequence[str] = (),
    *,
    subfolder: str = "",
    secrets: WithheldSecrets | None = None,
) -> Project:
    """List the files that travel. `sent` are the paths that the user wants whatever the rules say."""
    folders = ProjectFolders(root, subfolder)
    start = folders.start
    if contains_home(root):
        raise UsageError(
            f"the current folder, {root}, would be copied to the machines: launch from the project's folder"
        )
    for path in sent:
        if not (start / path).exists() or not folders.contains(path):
            raise UsageError(f"--send {path}: expected a file or folder within {root}")
    project = Project(subfolder=subfolder, root_names=commands.names_of(root))
    relative_command = [commands.mapped(word, project.root_names, os.path.relpath(root, start)) for word in command]
    outputs, others = commands.split_outputs(relative_command, subfolder)
    inputs = [path for path in commands.paths_in(others) if os.path.exists(start / path)]
    certain = [path for path in commands.certain_paths(others, start) if path in inputs]
    filled = [path for path in outputs if _has_entries(start / path)]  # The script may resume from them.
    outside = [path for path in (*inputs, *filled) if os.path.isabs(path) or not folders.contains(path)]
    project.required = [os.path.normpath(os.path.join(subfolder, path)) for path in outside]
    project.outputs = sorted(str(path.relative_to(root)) for path in _named(folders, outputs))
    project.outside_outputs = _outside_outputs(folders, outputs, commands.paths_in(others))
    sent_paths = set(map(folders.absolute, sent))
    named = _named(folders, [*certain, *outputs])
    earlier = returned.read(root)
    with closing(IgnoreRules(root)) as rules:
        used = set()
        if subfolder:  # What the subfolder's code refers to shows only once that code is listed.
            own = Project()
            _Walk(own, folders, rules, None, set(), set(), set()).visit(start)
            used = _referred_to(folders, own.files) | {root / name for name in earlier}
        walk = _Walk(project, folders, rules, secrets, named, sent_paths, used)
        walk.visit(root, is_sent=root in sent_paths)
    programs = [command[0], *(word for previous, word in pairwise(command) if previous == "-m")]
    words = [word for word in inputs if word not in certain and word not in programs]
    project.doubtful = [word for word in words if _has_ignored(project, word)]
    project.placeholders = _placeholders(root, project, earlier, _named(folders, inputs) | sent_paths)
    project.unsent = returned.unsent_digests(root, (name.rstrip("/") for name in project.ignored), earlier)
    return project


def _referred_to(folders: ProjectFolders, files: Mapping[str, list[int]]) -> set[Path]:
    """Return the paths such as `../data` that are written out in these files of code and settings."""
    paths = set()
    for name, its_stamp in files.items():
        if name.endswith(_CODE) and its_stamp[0] <= MAX_COPIED_FILE_BYTES:
            with suppress(OSError):  # It is a broken link.
                paths.update(_UPWARD_PATH.findall((folders.root / name).read_text(errors="replace")))
    return {folders.absolute(path) for path in paths}


def is_ignored(root: Path, name: str, *, is_folder: bool) -> bool:
    """Apply the rules to a path that need not exist here. Where they cannot be read, nothing is ignored."""
    with suppress(UsageError), closing(IgnoreRules(root)) as rules:
        return any(rules.is_ignored(root / path, is_folder=is_folder or path != name) for path in ancestry(name))
    return False


def _has_entries(folder: Path) -> bool:
    with suppress(OSError, ValueError):
        return bool(os.listdir(folder))
    return False


def _has_ignored(project: Project, word: str) -> bool:
    name = os.path.join(project.subfolder, word)
    return any(overlaps(name, ignored.rstrip("/")) for ignored in project.ignored)


def _named(folders: ProjectFolders, paths: Sequence[str]) -> set[Path]:
    """A path such as `.` or `..` says where the project is, and does not ask for all that is ignored in it."""
    return {folders.absolute(path) for path in paths if folders.contains(path)} - set(folders.upward)


def _outside_outputs(folders: ProjectFolders, outputs: list[str], other_paths: list[str]) -> list[str]:
    """A new path in a folder of this machine is probably an output too. `/data/x` may exist only on the machines."""
    found = [path for path in outputs if not folders.contains(path)]
    for path in other_paths:
        place = folders.absolute(path)
        is_new = path.startswith(("/", "../")) and not folders.contains(path) and not os.path.lexists(place)
        if is_new and any(os.path.isdir(folder) for folder in place.parents[:-2]):
            found.append(path)
    return found


def _placeholders(root: Path, project: Project, earlier: Mapping[str, list[int]], needed: set[Path]) -> list[str]:
    """Return the large files that earlier runs have written.

    `needed` are the paths that the user has sent, or that the command names as something else than an output.
    """
    found = []
    for name, its_stamp in project.files.items():
        if its_stamp[0] <= MAX_COPIED_FILE_BYTES:
            continue
        paths = ancestry(name)
        is_output = earlier.get(name) == its_stamp or not set(paths).isdisjoint(project.outputs)
        if is_output and root not in needed and not any(root / path in needed for path in paths):
            found.append(name)
    return found


def _own_output() -> Iterator[tuple[int, int]]:
    """Identify the files to which the launcher's output is redirected. They keep changing, and are not sent."""
    for descriptor in (1, 2):
        with suppress(OSError):
            status = os.fstat(descriptor)
            yield status.st_dev, status.st_ino


class _Walk:
    """Walks the project's tree, and fills in `project`.

    A path is *named* if the command mentions it or a folder above it, and *sent* if --send does. One that the
    script *uses* travels although git does not track it, but not if git ignores it.
    """

    def __init__(
        self,
        project: Project,
        folders: ProjectFolders,
        rules: IgnoreRules,
        secrets: WithheldSecrets | None,
        named: set[Path],
        sent: set[Path],
        used: set[Path],
    ) -> None:
        self._project = project
        self._root = folders.root
        self._start = folders.start
        self._rules = rules
        self._secrets = secrets
        self._named = named
        self._sent = sent
        self._on_the_way = {above for path in named | sent for above in path.parents}
        self._used = used
        self._on_the_way_to_used = {above for path in used for above in path.parents}
        self._output = set(_own_output())

    def visit(self, folder: Path, *, is_ignored: bool = False, is_named: bool = False, is_sent: bool = False) -> None:
        """The flags describe the folder, and pass on to its entries."""
        for path in sorted(folder.iterdir()):
            if path.name not in _NEVER:
                self._take(
                    path,
                    is_within_ignored=is_ignored,
                    is_named=is_named or path in self._named,
                    is_sent=is_sent or path in self._sent,
                )

    def _take(self, path: Path, *, is_within_ignored: bool, is_named: bool, is_sent: bool) -> None:
        project = self._project
        name = str(path.relative_to(self._root))
        is_folder = path.is_dir()
        if is_folder and is_environment(path):
            project.environments.append(name)
            return
        if path not in self._sent and is_key(path):
            project.keys.append(name)
            return
        leads_to_sent = is_folder and any(path in sent.parents for sent in self._sent)
        if path.is_symlink() and not self._is_followed(path, is_sent=is_sent or leads_to_sent):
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
        elif not (path.is_file() and self._take_file(path, name)):
            return
        if is_ignored and (path in self._named or (is_named and not is_within_ignored)):
            project.named.append(name)

    def _belongs_to_script(self, path: Path) -> bool:
        """The rest of a repository may hold other people's work, of which a clone has only the tracked files."""
        if path.is_relative_to(self._start) or self._rules.is_tracked(path) or path in self._on_the_way_to_used:
            return True
        return not self._used.isdisjoint([path, *path.parents])

    def _take_file(self, path: Path, name: str) -> bool:
        """Return whether the file travels."""
        status = path.stat()
        if (status.st_dev, status.st_ino) in self._output:
            return False
        if self._secrets is not None and path not in self._sent:
            variable = self._secrets.in_file(path, status)
            if variable:
                self._project.keys.append(name)
                self._project.secrets[name] = variable
                return False
        self._project.files[name] = stamp(status)
        return True

    def _is_followed(self, link: Path, *, is_sent: bool) -> bool:
        """A link that the command names within the project stands for its target, which may be ignored."""
        if not link.exists() or any(above.samefile(link) for above in link.parents):
            return False
        is_named = link in self._named or link in self._on_the_way
        return is_sent or (is_named and link.resolve().is_relative_to(self._root) and not is_key(link.resolve()))

    def _link(self, path: Path, name: str, *, is_named: bool) -> None:
        project = self._project
        target = Path(os.path.realpath(path))
        project.files[name] = stamp(path.lstat())
        if target.is_relative_to(self._root):
            project.links[name] = os.path.relpath(target, path.parent)
            return
        project.links[name] = str(target)
        if not target.exists():
            return
        if is_named:
            project.required.append(str(target))
        else:
            project.linked.append(str(target))
