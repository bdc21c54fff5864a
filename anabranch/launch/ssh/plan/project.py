"""Chooses the files of the project folder that travel, and keeps them as they were when the launch began."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from pathspec import GitIgnoreSpec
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
from anabranch.launch.ssh.plan import git_files
from anabranch.launch.ssh.remote.folder import ancestry

MAX_COPIED_FILE_BYTES = 1 << 20
MAX_COPIED_BYTES = 64 << 20
MAX_COPIED_FILES = 4000

_CODE = (*SETTINGS, ".sh")
_NEVER = {OURS, ".git", ".hg", "__pycache__", "node_modules", ".ipynb_checkpoints", ".DS_Store"}
_KEYS = re.compile(
    r"\.env(rc|\..*)?|.*\.(env|pem|key|p12|pfx|ppk)|id_(rsa|dsa|ecdsa|ed25519).*|credentials(.*\.json)?|kaggle\.json"
    r"|\.(ssh|aws|azure|gnupg|kube|docker|netrc|pypirc|npmrc|git-credentials|anabranch-url)"
    r"|secrets\.(json|toml|ya?ml)"
)
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----(\s|\\n)+[\w+/]{20}")
_READS = re.compile(r"""(?:environ(?:\.get\(|\[)|getenv\(|\$\{?(?:oc\.env:)?)\s*["']?([A-Za-z_]\w*)""")
_OF_THE_MACHINE = re.compile(
    r"HOME|PWD|SHELL|TERM|LANG|LOGNAME|TMPDIR|TEMP|TMP|DISPLAY|VIRTUAL_ENV|HF_HOME|_|\w*PATH|\w+_CACHE|\w+_PROXY"
    r"|(ANABRANCH|CONDA|CUDA|LC|NCCL|PYTHON|SLURM|SSH|XDG)\w*"
)

_Rules = list[tuple[Path, GitIgnoreSpec]]


class Project(BaseModel):
    """The files of the project as they were when the launch began. Names are relative to the project folder."""

    files: dict[str, list[int]] = {}  # with their stamps
    folders: list[str] = []
    links: dict[str, str] = {}  # the files that travel as symbolic links, with their targets
    copied: set[str] = set()  # the files of which the launch has a copy
    required: list[str] = []  # paths outside the project that the command names, and that exist here
    linked: list[str] = []  # paths outside the project to which other links lead
    keys: list[str] = []  # that are left out
    ignored: list[str] = []
    named: list[str] = []  # that are ignored, but sent because of the command
    root_names: list[str] = []  # the absolute paths by which the command may refer to the project
    environments: list[str] = []  # folders such as `.venv`, for which a machine gets its own
    outputs: list[str] = []  # the values of options such as `--output_dir`
    outside_outputs: list[str] = []  # paths outside the project to which the script may write
    placeholders: list[str] = []  # large outputs of earlier runs, which are sent only once the script reads one
    unsent: dict[str, str] = {}  # see `returned.unsent_digests`

    def digest(self) -> str:
        """Identify the files' state.

        Neither a commit nor a log of the launcher's own output makes the project another one.
        """
        names = (name for name in self.files if not name.endswith((".log", ".out")) and not _belongs_to_git(name))
        stamps = sorted((name, self.files[name]) for name in names)
        return hashlib.sha256(ascii(stamps).encode()).hexdigest()

    def size(self, names: Collection[str]) -> int:
        """Return the total bytes of the named files."""
        return sum(self.files[name][0] for name in names)

    def summary(self) -> list[str]:
        """Return the lines that tell the user what is sent, and what is not."""
        names = [name for name in self.files.keys() - self.placeholders if not _belongs_to_git(name)]
        lines = [f"the project has {counted(len(names), 'file')} ({size_text(self.size(names))})"]
        if self.named:
            lines.append(f"sent despite .gitignore, because the command names it: {list_some(self.named)}")
        if self.keys:
            lines.append(f"left out as keys: {list_some(self.keys)}")
        if self.ignored:
            lines.append(f"left out by .gitignore: {list_some(self.ignored)}. --send PATH adds one")
        if self.placeholders:
            lines.append(
                f"earlier outputs ({size_text(self.size(self.placeholders))}) are uploaded only if the script reads "
                f"them: {list_some(self.placeholders, 2)}"
            )
        return lines

    def changed(self, root: Path, names: Collection[str]) -> list[str]:
        """Return those of the named files that have changed since the launch began."""
        return [
            name for name in names if not (root / name).exists() or stamp((root / name).stat()) != self.files[name]
        ]

    def take_snapshot(self, root: Path, to: Path) -> None:
        """Copy the small files, code first. Large data is only watched, because a copy could fill the disk."""
        total = 0
        for name in sorted(self.files, key=lambda name: (name not in self.links, not name.endswith(_CODE), name)):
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
    return name.startswith(f"{git_files.FOLDER}/")


def choose(root: Path, command: Sequence[str], sent: Sequence[str] = ()) -> Project:
    """List the files that travel. `sent` are the paths that the user wants whatever the rules say."""
    if root == Path.home() or root in Path.home().parents:
        raise UsageError(
            f"the current folder, {root}, would be copied to the machines: launch from the project's folder"
        )
    for path in sent:
        if not (root / path).exists() or not _is_within(root, path):
            raise UsageError(f"--send {path}: expected a file or folder within {root}")
    root_names = commands.names_of(root)
    relative_command = [commands.mapped(word, root_names, ".") for word in command]
    outputs, others = commands.split_outputs(relative_command)
    inputs = [path for path in commands.paths_in(others) if os.path.exists(root / path)]
    walk = _Walk(root, _within(root, [*inputs, *outputs]), _within(root, sent))
    project = walk.project
    project.root_names = root_names
    filled = [path for path in outputs if _has_entries(root / path)]  # The script may resume from them.
    project.required = [path for path in (*inputs, *filled) if os.path.isabs(path) or not _is_within(root, path)]
    project.outputs = sorted(str(path.relative_to(root)) for path in _within(root, outputs) - {root})
    project.outside_outputs = _outside_outputs(root, outputs, commands.paths_in(others))
    walk.visit(root, _outer_rules(root), is_named=False, is_sent=root in walk.sent)
    earlier = returned.read(root)
    project.placeholders = _placeholders(root, project, earlier, _within(root, [*inputs, *sent]))
    project.unsent = returned.unsent_digests(root, (name.rstrip("/") for name in project.ignored), earlier)
    return project


def is_ignored(root: Path, name: str, *, is_folder: bool) -> bool:
    """Apply the rules to a path that need not exist here."""
    rules = _outer_rules(root)
    for path in ancestry(name):
        parent = (root / path).parent
        rules = rules + _rules_in(parent, parent / ".gitignore")
        if _is_ignored(rules, root / path, is_folder=is_folder or path != name):
            return True
    return False


def _has_entries(folder: Path) -> bool:
    with suppress(OSError, ValueError):
        return bool(os.listdir(folder))
    return False


def _within(root: Path, paths: Sequence[str]) -> set[Path]:
    inside = (path for path in paths if _is_within(root, path) and not path.startswith("~"))
    return {Path(os.path.normpath(root / path)) for path in inside}


def _outside_outputs(root: Path, outputs: list[str], other_paths: list[str]) -> list[str]:
    """A new path in a folder of this machine is probably an output too. `/data/x` may exist only on the machines."""
    found = [path for path in outputs if path.startswith("~/") or not _is_within(root, path)]
    for path in other_paths:
        if path.startswith(("/", "../")) and not _is_within(root, path) and not os.path.lexists(root / path):
            above = Path(os.path.normpath(root / path)).parents
            if any(os.path.isdir(folder) for folder in above[:-2]):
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


def _is_within(root: Path, path: str | Path) -> bool:
    return Path(os.path.normpath(root / path)).is_relative_to(root)


def _rules_in(folder: Path, file: Path) -> _Rules:
    with suppress(OSError):
        data = file.read_bytes()
        try:  # The patterns must be decoded as the names of files are, whatever the locale.
            text = data.decode(json.detect_encoding(data), "surrogateescape")
            lines = os.fsdecode(text.encode(errors="surrogateescape")).splitlines()
            return [(folder, GitIgnoreSpec.from_lines(lines))]
        except ValueError as error:
            raise UsageError(f"{file}: {error}. Correct that line, since it decides which files are sent") from None
    return []


def _top_of_repository(root: Path) -> Path | None:
    for folder in (root, *root.parents):
        if (folder / ".git").exists():
            return folder
    return None


def _outer_rules(root: Path) -> _Rules:
    """Return the rules of the user and of the enclosing repository, apart from any that ignores the whole project."""
    top = _top_of_repository(root)
    if top is None:
        return []
    users = str(Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git", "ignore"))
    with suppress(OSError, subprocess.CalledProcessError):
        users = subprocess.check_output(["git", "config", "--path", "core.excludesFile"], cwd=root, text=True).strip()
    rules = _rules_in(top, Path(users)) + _rules_in(top, top / ".git/info/exclude")
    for folder in reversed(root.parents):
        if folder.is_relative_to(top):
            rules += _rules_in(folder, folder / ".gitignore")
    return [rule for rule in rules if rule[0] == root or not _is_ignored([rule], root, is_folder=True)]


def _is_ignored(rules: _Rules, path: Path, *, is_folder: bool) -> bool:
    """The innermost file of rules that mentions the path decides."""
    suffix = "/" if is_folder else ""
    for folder, spec in reversed(rules):
        verdict = spec.check_file(f"{path.relative_to(folder)}{suffix}").include
        if verdict is not None:
            return verdict
    return False


def _holds_a_key(path: Path) -> bool:
    if _KEYS.fullmatch(path.name.lower()):
        return True
    if path.is_dir():
        return os.path.exists(path / "server-url")  # A run directory has its host's password.
    if not path.is_file() or path.suffix.lower() not in ("", ".json", ".txt") or path.stat().st_size > 1 << 14:
        return False
    return _PRIVATE_KEY.search(path.read_bytes()) is not None


def _own_output() -> Iterator[tuple[int, int]]:
    """Identify the files to which the launcher's output is redirected. They keep changing, and are not sent."""
    for descriptor in (1, 2):
        with suppress(OSError):
            status = os.fstat(descriptor)
            yield status.st_dev, status.st_ino


class _Walk:
    """Walks the project's tree, and fills in `project`.

    A path is *named* if the command mentions it or a folder above it, and *sent* if --send does.
    """

    def __init__(self, root: Path, named: set[Path], sent: set[Path]) -> None:
        self.project = Project()
        self.sent = sent
        self._root = root
        self._named = named
        self._on_the_way = {above for path in named | sent for above in path.parents}
        self._output = set(_own_output())
        self._tracked = {path for name in git_files.tracked(root) for path in ancestry(name)}

    def visit(self, folder: Path, rules: _Rules | None, *, is_named: bool, is_sent: bool) -> None:
        """`rules` is None within an ignored folder."""
        if rules is not None:
            rules = rules + _rules_in(folder, folder / ".gitignore")
        for path in sorted(folder.iterdir()):
            if path.name not in _NEVER:
                self._take(
                    path, rules, is_named=is_named or path in self._named, is_sent=is_sent or path in self.sent
                )

    def _take(self, path: Path, rules: _Rules | None, *, is_named: bool, is_sent: bool) -> None:
        project = self.project
        name = str(path.relative_to(self._root))
        is_folder = path.is_dir()
        if is_folder and is_environment(path):
            project.environments.append(name)
            return
        leads_to_sent = is_folder and any(path in sent.parents for sent in self.sent)
        is_ignored = rules is None or _is_ignored(rules, path, is_folder=is_folder)
        is_tracked = name in self._tracked  # It is in every clone, whatever the rules say.
        if is_ignored and not is_tracked and path in self._named and not _holds_a_key(path):
            project.named.append(name)
        if path not in self.sent and _holds_a_key(path):
            project.keys.append(name)
        elif path.is_symlink() and not self._is_followed(path, is_sent=is_sent or leads_to_sent):
            self._link(path, name, is_named=is_named or path in self._on_the_way)
        elif is_ignored and not (is_tracked or is_named or is_sent or path in self._on_the_way):
            project.ignored.append(f"{name}/" if is_folder else name)
            if is_folder:  # The script may write there without creating it.
                project.folders.append(name)
        elif is_folder:
            project.folders.append(name)
            self.visit(path, None if is_ignored else rules, is_named=is_named, is_sent=is_sent)
        elif path.is_file():
            status = path.stat()
            if (status.st_dev, status.st_ino) not in self._output:
                project.files[name] = stamp(status)

    def _is_followed(self, link: Path, *, is_sent: bool) -> bool:
        """A link that the command names within the project stands for its target, which may be ignored."""
        if not link.exists() or any(above.samefile(link) for above in link.parents):
            return False
        is_named = link in self._named or link in self._on_the_way
        return is_sent or (
            is_named and link.resolve().is_relative_to(self._root) and not _holds_a_key(link.resolve())
        )

    def _link(self, path: Path, name: str, *, is_named: bool) -> None:
        project = self.project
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
