"""Lists the files that travel, and keeps them as they were when the launch began. `file_choice.py` chooses them."""

from __future__ import annotations

import os
import shutil
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from pydantic import BaseModel

from anabranch._util.values import count_text, list_some, size_text
from anabranch.hook.file_layout import is_within
from anabranch.hook.startup.sitecustomize import SETTINGS
from anabranch.launch.ssh.packaging import git_files, repository, variables
from anabranch.launch.ssh.packaging.named_paths import Inputs
from anabranch.launch.ssh.packaging.returned import OURS as OURS
from anabranch.launch.ssh.remote.folder import ancestry

MAX_COPIED_FILE_BYTES = 1 << 20
MAX_COPIED_BYTES = 64 << 20
MAX_COPIED_FILES = 4000

OUTSIDE = "outside-the-project"
CODE = (*SETTINGS, ".sh")


class Project(BaseModel):
    """The list of the user's files that a launch sends, as they were when it began.

    A name is relative to the project's top, or else it is the absolute path of an approved file outside the project.
    """

    subfolder: str = ""  # in which the command starts
    files: dict[str, list[int]] = {}  # with their stamps
    folders: list[str] = []
    links: dict[str, str] = {}  # the files that travel as symbolic links, with their targets
    copied: set[str] = set()  # the files of which the launch has a copy
    required: list[str] = []  # unapproved paths outside the project that the command names, and that exist here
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
    placeholders: list[str] = []  # outputs of earlier runs, which are sent only once the script reads one
    unsent: dict[str, str] = {}  # see `returned.unsent_digests`
    inputs: Inputs = Inputs()
    outside: list[str] = []  # the topmost paths outside the project that the user has approved or sent
    earlier_outputs: list[str] = []  # those of the `outputs` that are ignored or outside, and were proposed
    name_only: list[str] = []  # those of the `placeholders` whose content the user has not allowed to travel
    unreadable: list[str] = []
    names_its_root: bool = False  # Its code or settings have its absolute path.

    @staticmethod
    def nested(name: str) -> str:
        """Return a file's relative path within a folder such as the copy of the code."""
        return f"{OUTSIDE}{name}" if name.startswith("/") else name

    def is_output(self, name: str) -> bool:
        return is_within(name, self.outputs)

    def whole_among(self, folders: Collection[str]) -> list[str]:
        """Return those of the folders of which every entry travels, so that a listing needs no check."""
        partial = {os.path.dirname(name) for name in (*self.ignored, *self.keys)}
        ignored = tuple(name for name in self.ignored if name.endswith("/"))
        return [name for name in folders if name not in partial and not name.startswith(ignored)]

    def defining_files(self) -> dict[str, list[int]]:
        """Return the stamps of the files whose change makes the project another one.

        Neither a commit nor a log of the launcher's own output does.
        """
        names = (name for name in self.files if not name.endswith((".log", ".out")) and not _belongs_to_git(name))
        return {name: self.files[name] for name in names}

    def size(self, names: Collection[str]) -> int:
        """Return the total bytes of the named files."""
        return sum(self.files[name][0] for name in names)

    @property
    def sent_bytes(self) -> int:
        return self.size(self.files.keys() - set(self.placeholders))

    def summary(self) -> list[str]:
        """Return the lines that tell the user what is sent, and what is not."""
        placeholders = set(self.placeholders)
        names = [name for name in self.files if name not in placeholders]
        inside = [name for name in names if name[0] != "/" and not _belongs_to_git(name)]
        lines = [f"the project has {count_text(len(inside), 'file')} ({size_text(self.size(inside))})"]
        if self.subfolder:
            lines[0] += (
                f": {self.subfolder}/, where the script starts, and the tracked files of the rest of its repository. "
                "--this-folder-only leaves those out"
            )
        approved = [named.path for named in self.inputs.paths if named.is_approved and not named.is_output]
        if self.outside:
            further = [name for name in names if name[0] == "/"]
            count = count_text(len(further), "file")
            size = size_text(self.size(further))
            lines.append(f"the script also gets {count} ({size}) in {list_some(self.outside)}")
        elif approved:
            lines.append(f"the script also gets the ignored files of {list_some(approved)}")
        if self.unreadable:
            lines.append(f"left out as unreadable: {self._list(self.unreadable)}")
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
        on_demand = sorted(set(self.placeholders) - set(self.name_only))
        if on_demand:
            lines.append(
                f"earlier outputs ({size_text(self.size(on_demand))}) are uploaded only if the script reads "
                f"them: {self._list(on_demand, 2)}"
            )
        if self.name_only:
            lines.append(f"the machines get only the names of these earlier outputs: {self._list(self.name_only, 2)}")
        return lines

    def as_typed(self, name: str) -> str:
        """Return a name as the user would write it in the subfolder, for example after --send."""
        if name.startswith("/"):
            return name
        if name.startswith("../"):
            return "../" * len(Path(self.subfolder).parts) + name
        ending = "/" if name.endswith("/") else ""
        return os.path.relpath(f"/{name}", f"/{self.subfolder}") + ending

    def outside_outputs_from_top(self) -> list[str]:
        """Return `outside_outputs` as they are seen from the project's top."""
        return [path if path.startswith("~") else os.path.join(self.subfolder, path) for path in self.outside_outputs]

    def _list(self, names: Sequence[str], limit: int = 5) -> str:
        return list_some([self.as_typed(name) for name in names], limit)

    def copy_code(self, root: Path, to: Path) -> None:
        """Copy the small files, code first. Data is only watched, because a copy could fill the disk."""
        total = 0
        settings = set(self.inputs.settings)
        names = self.files.keys() - self.placeholders
        for name in sorted((name for name in names if name[0] != "/" or name in settings), key=self._rank_for_copy):
            size = self.files[name][0]
            has_room = total + size <= MAX_COPIED_BYTES and len(self.copied) < MAX_COPIED_FILES
            if name not in self.links and not (size <= MAX_COPIED_FILE_BYTES and has_room):
                continue
            copy = to / self.nested(name)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if name in self.links:
                copy.symlink_to(self.links[name])
            elif name in self.inputs.contents:
                copy.write_bytes(self.inputs.contents[name].encode())
            else:
                shutil.copy2(root / name, copy)
            self.copied.add(name)
            total += size

    def _rank_for_copy(self, name: str) -> tuple[bool, bool, bool, bool, str]:
        is_first = name in self.links or name.startswith("/")
        return not is_first, not name.endswith(CODE), name.endswith(".txt"), not self._is_in_subfolder(name), name

    def _is_in_subfolder(self, name: str) -> bool:
        return not self.subfolder or name.startswith(f"{self.subfolder}/")

    def add_repository(self, root: Path, code_copy: Path, *, has_history: bool) -> None:
        """Add a small `.git` to the copy of the code.

        The stamps depend on the content, so that a second launch does not send these files again.
        """
        for name in git_files.write_repository(root, code_copy, has_history=has_history):
            file = code_copy / name
            is_named_by_content = "/objects/" in name
            checksum = 0 if is_named_by_content else zlib.crc32(file.read_bytes())
            self.files[name] = [file.stat().st_size, 0, checksum]
            self.copied.add(name)
            self.folders += [folder for folder in ancestry(name)[:-1] if folder not in self.folders]

    def texts(self, code_copy: Path, *suffixes: str) -> Iterator[tuple[str, str]]:
        """Yield the copied files of these kinds, each with its content."""
        for name in sorted(self.copied - self.links.keys()):
            if name.endswith(suffixes):
                yield name, (code_copy / self.nested(name)).read_text(errors="replace")

    def variables_read(self, root: Path, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that are set here and that the project reads, each with a file that does."""
        found: dict[str, str] = {}
        for name, text in self.texts(root, ".py", ".sh", ".yaml", ".yml"):
            for variable in variables.read_in(text) & environment.keys():
                # Python itself reads LANGUAGE, so only the project's code shows that it is a setting.
                if variable == "LANGUAGE" or not variables.describes_machine(variable, environment):
                    found.setdefault(variable, name)
        return found


def _belongs_to_git(name: str) -> bool:
    return name.startswith(f"{repository.FOLDER}/")
