"""Asks git what a repository tracks and ignores.

Git has more sources of rules than `.gitignore`. Without its answer a private file could be sent, so a repository that
git cannot read is an error.
"""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Collection
from contextlib import suppress
from functools import cached_property
from itertools import compress
from pathlib import Path
from typing import IO

from anabranch.errors import UsageError
from anabranch.launch.ssh.remote.folder import ancestry

FOLDER = ".git"
#: A repository's own configuration must not start a program.
GIT = ("git", "-c", "core.fsmonitor=false")

#: A hook of another repository sets the first of these, and `check-ignore` refuses the others.
_MISLEADING = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR", "_PATHSPECS")
_PIPE_BYTES = 4096  # Any pipe holds so many, so writing the questions never waits for the answers.
_FIELDS_OF_AN_ANSWER = 4  # the file of the rule, its line, its pattern, and the path


def is_top(folder: Path) -> bool:
    """Whether a repository begins here. In a linked worktree or a submodule, `.git` is a file."""
    return os.path.isfile(folder / FOLDER) or os.path.exists(folder / FOLDER / "HEAD")


def top_of(folder: Path) -> Path | None:
    """Return the top of the innermost repository that contains the folder."""
    return next(filter(is_top, (folder, *folder.parents)), None)


class Repository:
    """Asks git what it tracks and ignores, for paths below `top` that pass no link. The owner calls `close`."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self._process: subprocess.Popen[bytes] | None = None
        self._variables = {name: value for name, value in os.environ.items() if not name.endswith(_MISLEADING)}
        self._variables["GIT_FLUSH"] = "1"
        self._variables["GIT_CEILING_DIRECTORIES"] = str(top.parent)  # A damaged one must not pass for the outer one.

    def tracks(self, path: Path) -> bool:
        """Whether this is a tracked file, or a folder with one. The files of submodules count."""
        return str(path.relative_to(self.top)) in self._tracked

    def matches(self, path: Path, *, is_folder: bool) -> bool:
        """Whether the rules exclude a path, even if it is tracked or does not exist."""
        name = f"./{path.relative_to(self.top)}"  # A leading colon would have a meaning.
        if is_folder and not os.path.lexists(path):
            name += "/"
        return self._ask([os.fsencode(name)])[0]

    def matching_among(self, folder: Path, files: Collection[str]) -> set[str]:
        """Return those of a folder's untracked files that the rules exclude."""
        prefix = f"{folder}/".removeprefix(f"{self.top}/")
        untracked = [name for name in files if prefix + name not in self._tracked]
        questions = [os.fsencode(f"./{prefix}{name}") for name in untracked]
        count = max(1, _PIPE_BYTES // (1 + max(map(len, questions), default=0)))
        answers = [
            answer for at in range(0, len(questions), count) for answer in self._ask(questions[at : at + count])
        ]
        return set(compress(untracked, answers))

    def files_of_rules(self) -> list[Path]:
        """Return the user's and the repository's own file of rules, which need not exist."""
        usual = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config", "git", "ignore")
        users = self._output("config", "--path", "--default", str(usual), "core.excludesFile")
        own = self._output("rev-parse", "--git-path", "info/exclude")
        return [self.top / os.fsdecode(name.removesuffix(b"\n")) for name in (users, own)]

    def close(self) -> None:
        """End the process that answers. A later question starts another."""
        if self._process is not None:
            with suppress(BrokenPipeError):
                self._process.communicate()
            self._process = None

    @cached_property
    def _tracked(self) -> set[str]:
        listed = self._output("ls-files", "-z", "--recurse-submodules").split(b"\0")
        return {path for name in listed if name for path in ancestry(os.fsdecode(name))}

    def _ask(self, names: list[bytes]) -> list[bool]:
        """Return whether the rules exclude each name. One process answers all questions, since there are many."""
        questions, answers = self._pipes()
        answer = b""
        with suppress(BrokenPipeError):
            os.write(questions.fileno(), b"\0".join(names) + b"\0")
        while answer.count(b"\0") < _FIELDS_OF_AN_ANSWER * len(names):
            more = os.read(answers.fileno(), 1 << 16)
            if not more:
                raise self._refusal(f"`git check-ignore` fails for {os.fsdecode(names[0])}")
            answer += more
        patterns = answer.split(b"\0")[2::_FIELDS_OF_AN_ANSWER]
        return [bool(pattern) and not pattern.startswith(b"!") for pattern in patterns]

    def _pipes(self) -> tuple[IO[bytes], IO[bytes]]:
        """Return the input and output of `git check-ignore`, which the first call starts."""
        if self._process is None:
            self._output("rev-parse", "--git-dir")  # It reports why git cannot work here.
            self._process = subprocess.Popen(
                [*GIT, "check-ignore", "--stdin", "-z", "--verbose", "--non-matching", "--no-index"],
                cwd=self.top,
                env=self._variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        return self._process.stdin, self._process.stdout

    def _output(self, *words: str) -> bytes:
        try:
            done = subprocess.run(
                [*GIT, *words], cwd=self.top, env=self._variables, stdin=subprocess.DEVNULL, capture_output=True
            )
        except OSError as error:
            raise UsageError(
                f"{self.top} is a git repository, but git cannot be started ({error.strerror}). Install git, "
                "since only it knows which files are ignored and must stay here"
            ) from None
        if done.returncode:
            raise self._refusal(done.stderr.decode(errors="replace").strip().partition("\n")[0])
        return done.stdout

    def _refusal(self, reason: str) -> UsageError:
        return UsageError(
            f"git cannot say which files of {self.top} are ignored and must stay here ({reason}). Make `git status` "
            "work there. If another user owns the folder and you trust it, run "
            f"`git config --global --add safe.directory {shlex.quote(str(self.top))}`"
        )
