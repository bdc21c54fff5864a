"""Tells the launch folders that this user's launcher has made from those that came with a clone or an archive.

A launch folder names machines and commands, and has code that `anabranch attach` runs on them. Either of two signs
shows that it is the user's own, and a clone can bring neither:

- The list of the user's launches, which lies outside the project, has it.
- Its file `began` still has the inode time that the record has. No program can set that time. This covers a
  launch that is not listed, as after its project was renamed.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.launch.ssh import user_state
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord

_LIST = "launches"


def register(launch_folder: LaunchFolder, record: LaunchRecord) -> None:
    """Add a launch to the user's list. With a read-only home, only the second sign remains."""
    entry = json.dumps({"path": str(launch_folder.path), "id": record.id})
    with suppress(UsageError):
        RunDirectory(user_state.folder(_LIST)).write(_entry_name(launch_folder), entry)


def is_own(launch_folder: LaunchFolder, record: LaunchRecord) -> bool:
    """Whether this user's launcher has made the folder."""
    with suppress(UsageError):
        entry = _read_entry(user_state.folder(_LIST) / _entry_name(launch_folder))
        if entry.get("id") == record.id:
            return True
    with suppress(OSError):
        began = (launch_folder.path / "began").lstat()
        return began.st_ctime_ns == record.began_ns and began.st_uid == os.getuid()
    return False


def other_launches(launch_folder: LaunchFolder) -> list[tuple[LaunchFolder, LaunchRecord]]:
    """Return the user's other launches, in this project and in all others."""
    paths = {other.path for other in LaunchFolder.all_in(launch_folder.root)}
    with suppress(UsageError):
        paths |= _listed_paths()
    launches = []
    for path in sorted(paths - {launch_folder.path}):
        other = LaunchFolder(path)
        with suppress(UsageError):  # A later release has written it.
            record = other.record()
            if is_own(other, record):
                launches.append((other, record))
    return launches


def _listed_paths() -> set[Path]:
    """Return the listed folders. The entries of deleted ones are removed, so that the list does not grow forever."""
    paths = set()
    for file in user_state.folder(_LIST).glob("*.json"):
        path = _read_entry(file).get("path", "")
        if os.path.isdir(path):
            paths.add(Path(path))
        else:
            file.unlink(missing_ok=True)
    return paths


def _entry_name(launch_folder: LaunchFolder) -> str:
    return f"{hashlib.sha256(os.fsencode(launch_folder.path)).hexdigest()[:32]}.json"


def _read_entry(file: Path) -> dict[str, str]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(file.read_bytes()))
    return {}
