"""Plans a launch of `launch --on` within this process, without machines."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from anabranch.launch.ssh import preparation, release
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import local_environment
from anabranch.launch.ssh.packaging.packages import PackageOptions
from tests.support.local_environments import environment


@dataclass
class Planned:
    folder: LaunchFolder
    record: LaunchRecord
    said: str

    @property
    def files(self) -> set[str]:
        return {name for name in self.folder.project().files if not name.startswith(".git/")}


def planned(
    start: Path,
    command=("python", "train.py"),
    *,
    here=None,
    sent=(),
    packages="",
    sends_logins=False,
    inputs=None,
    **more,
) -> Planned:
    """`here` describes the script's environment, and `more` are fields of the plan."""
    folders = preparation.locate(start, is_only_this_folder=False)
    plan = LaunchRecord(**{"command": list(command), "machines": {"a": "a"}, "subfolder": folders.subfolder} | more)
    said: list[str] = []
    with (
        patch.object(local_environment, "find", return_value=here or environment()),
        patch.object(release, "pack", return_value="release"),
    ):
        folder = preparation.begin(
            folders.root,
            plan,
            said.append,
            sent=sent,
            package_options=PackageOptions(packages),
            sends_logins=sends_logins,
            inputs=inputs,
        )
    folder.unlock()
    return Planned(folder, plan, "\n".join(said))


def write(root: Path, *names: str, text: str = "x") -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def git(folder: Path, *words: str) -> str:
    identity = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
    return subprocess.check_output(["git", *identity, *words], cwd=folder, text=True)


def commit(folder: Path) -> None:
    """Make the folder a repository that tracks all files which it does not ignore."""
    for words in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message=first"]):
        git(folder, *words)
