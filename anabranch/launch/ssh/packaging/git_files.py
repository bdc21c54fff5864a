"""Writes a small repository from which a script can read its commit.

The project's own `.git` never travels. Its configuration may hold a token, and its history may hold deleted keys.
"""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launch.ssh.packaging.repository import FOLDER, GIT


def _git(root: Path, *words: str, data: bytes = b"", **variables: str) -> bytes | None:
    """Return None if git fails or is not installed."""
    try:
        done = subprocess.run([*GIT, *words], cwd=root, input=data, capture_output=True, env=os.environ | variables)
    except OSError:
        return None
    return None if done.returncode else done.stdout


def write_repository(root: Path, to: Path, *, has_history: bool) -> list[str]:
    """Write `.git` into the folder `to`, and return its files.

    Without history it has the current commit and the names of its files, but no file's content. If the project is a
    part of a repository, it has only the commit.
    """
    commit = _git(root, "rev-parse", "--verify", "HEAD")
    is_top = _git(root, "rev-parse", "--show-prefix") == b"\n"
    if has_history and (commit is None or not is_top):
        raise UsageError(f"--send .git: {root} is not the top of a git repository with a commit")
    if commit is None:
        return []
    folder = to / FOLDER
    (folder / "objects" / "pack").mkdir(parents=True)
    branch = _git(root, "symbolic-ref", "--quiet", "HEAD")
    files = {"config": _config(commit), "HEAD": commit, "refs/heads/.keep": b"", "shallow": commit}
    if branch:
        files |= {"HEAD": b"ref: " + branch, "packed-refs": commit.strip() + b" " + branch}
    pack = str(folder / "objects" / "pack" / "pack")
    if has_history:
        files |= _history(root, pack, commit)
    else:
        trees = _git(root, "rev-list", "--objects", "--no-object-names", "--filter=blob:none", "-1", "HEAD")
        _git(root, "pack-objects", "--quiet", pack, data=trees if is_top and trees else commit)
    if is_top:
        _git(root, "-c", "core.splitIndex=false", "read-tree", "HEAD", GIT_INDEX_FILE=str(folder / "index"))
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return sorted(str(path.relative_to(to)) for path in folder.rglob("*") if path.is_file())


def _config(commit: bytes) -> bytes:
    if len(commit.strip()) > 40:
        return b"[core]\n\trepositoryformatversion = 1\n[extensions]\n\tobjectformat = sha256\n"
    return b"[core]\n\trepositoryformatversion = 0\n"


def _history(root: Path, pack: str, commit: bytes) -> dict[str, bytes]:
    """Pack the commit's ancestors with their tags, and return the files that refer to them."""
    if _git(root, "pack-objects", "--quiet", "--revs", "--include-tag", pack, data=commit) is None:
        raise UsageError(f"--send .git: git cannot pack the history of {root}; `git fsck` may say why")
    shallow = root / os.fsdecode(_git(root, "rev-parse", "--git-path", "shallow") or b"").strip()
    files = {"shallow": shallow.read_bytes() if shallow.is_file() else b""}
    tags = _git(root, "for-each-ref", "--merged", "HEAD", "--format=%(objectname) %(refname)", "refs/tags") or b""
    for line in tags.splitlines():
        target, name = line.split()
        files[os.fsdecode(name)] = target + b"\n"
    return files
