"""Gives a restarted script the files that it had at its first start. `hook/earlier_files.py` returns its own."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.hook import earlier_files, marks
from anabranch.hook.file_layout import FileLayout
from anabranch.hook.file_stamps import is_environment, is_unchanged
from anabranch.launch.ssh.remote import folder, keeper, manifest
from anabranch.launch.ssh.remote.store import Store, key_of


def begin_afresh(place: str, store: str, *, has_peer: bool) -> bool:
    """Set the script's outputs aside, and replace the project's files that it has changed or deleted.

    A file stays if the machine's store no longer has its original, or if the setup command has written it. Returns
    False, and changes nothing, if the script needs its own files.
    """
    keeper.end_previous(place)
    earlier_files.put_back(place)
    if not earlier_files.may_set_aside(place, has_peer=has_peer):
        return False
    layout = FileLayout.read(place)
    state = folder.read_state(Path(place))
    project = manifest.read(place)
    entries = Store(store)
    written = folder.changed_files(layout, state)
    touched = {name for name in project["files"] if name in written or not os.path.lexists(layout.path_of(name))}
    touched -= {*state["baseline"], *project["links"], *layout.outside}
    originals = {}
    for name in touched:
        sent = project["files"][name]
        if name in project["placeholders"] or entries.has(key_of(layout.root, name, sent), sent):
            originals[name] = [sent, state["files"].get(name, [None, sent])[1]]
    new = written.keys() - {*project["files"], *state["baseline"], *layout.outside}
    new = {name for name in new if layout.comes_back(name) and not name.startswith(".git/")}
    new -= _downloads(place, {name: written[name] for name in new}, [*project["files"], *layout.outside])
    earlier_files.set_aside(place, [*new, *(written.keys() & originals)], originals)
    _remove_empty_folders(layout, {*map(layout.path_of, project["folders"]), *state.get("empty_folders", ())})
    _provide(place, originals, project, entries)
    return True


def _downloads(place: str, new: Mapping[str, os.stat_result], sent: Collection[str]) -> set[str]:
    """Return what the script has written before its training, in each folder where that would take long to repeat."""
    stamps = marks.stamps_at_first_join(place)
    early = [name for name in new if stamps is None or is_unchanged(new[name], stamps.get(name))]
    downloads = set()
    for names in folder.by_top(early, [f"{name}/" if name.startswith("/") else name for name in sent]).values():
        if sum(new[name].st_size for name in names) >= folder.LARGE_DOWNLOAD_BYTES:
            downloads.update(names)
    return downloads


def _remove_empty_folders(layout: FileLayout, kept: Collection[str]) -> None:
    found = []
    for top in (layout.tree + path for path in (layout.root, *layout.outside)):
        for path, folders, _ in os.walk(top):
            folders[:] = [name for name in folders if name != ".git" and not is_environment(f"{path}/{name}")]
            found += [f"{path}/{name}" for name in folders]
    for path in sorted(set(found) - {*kept, *map(layout.path_of, layout.outside)}, reverse=True):
        with suppress(OSError):  # It has files.
            os.rmdir(path)


def _provide(place: str, names: Collection[str], project: dict[str, Any], entries: Store) -> None:
    layout = FileLayout.read(place)
    unshared = folder.unshared_files(project, entries)
    incoming = os.path.join(place, "original")  # Half a file in the tree would pass for the script's own.
    for name in sorted(names, key=lambda name: project["files"][name][1]):
        sent = project["files"][name]
        if name in project["placeholders"]:
            folder.make_placeholder(incoming, sent, is_name_only=name in project["name_only"])
        elif not entries.provide(key_of(layout.root, name, sent), sent, incoming, is_shared=name not in unshared):
            continue
        os.renames(incoming, layout.path_of(name))


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(begin_afresh(**json.load(sys.stdin)))}\n")
