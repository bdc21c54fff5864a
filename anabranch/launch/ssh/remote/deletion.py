"""Deletes a project's folders on a machine, and the entries of the store that no other folder needs."""

from __future__ import annotations

import json
import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.hook.file_layout import DATASETS_FOLDER, is_within
from anabranch.launch.ssh.remote import keeper, manifest, placing, store


def delete(folder: str, project: str, spared: list[str]) -> dict[str, Any]:
    """Return the project's `folders` that stay, and the number of its `shared_files` that stay in the store.

    `folder` is that of Anabranch. `project` and the `spared` folders are relative to its `projects`.
    """
    projects = Path(folder, "projects")
    kept: list[str] = []
    released: set[str] = set()
    for place in sorted((projects / project).glob("*/*"), key=lambda place: (place.name == DATASETS_FOLDER, place)):
        if place.is_symlink() or not place.is_dir():
            continue
        if place.name == DATASETS_FOLDER and any(Path(other).parent == place.parent for other in kept):
            continue  # The workers beside it may be reading it.
        if is_within(str(place.relative_to(projects)), spared) or keeper.is_running(str(place)):
            kept.append(str(place))
        else:
            released |= _keys_of(place)
            _delete_place(place)
    # A launch stores its manifest before it sends a file, so this also covers an upload that is under way.
    wanted = {key for place in projects.glob("*/*/*") for key in _keys_of(place)}
    store.Store(f"{folder}/{store.FOLDER}").prune(0.0, wanted)
    return {"folders": kept, "shared_files": len(released & wanted)}


def _keys_of(place: Path) -> set[str]:
    with suppress(FileNotFoundError, NotADirectoryError):  # A host has no manifest.
        described = manifest.read(str(place))
        return {store.key_of(described["root"], name, stamp) for name, stamp in described["files"].items()}
    return set()


def _delete_place(place: Path) -> None:
    with suppress(FileNotFoundError):
        placing.remove_links(str(place))
    for parent, folders, _ in os.walk(place):  # A script may have unpacked read-only folders.
        for path in (Path(parent, name) for name in folders):
            if not path.is_symlink():
                with suppress(PermissionError):
                    path.chmod(stat.S_IRWXU)
    shutil.rmtree(place)


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(delete(**json.load(sys.stdin)))}\n")
