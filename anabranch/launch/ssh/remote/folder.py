"""Makes a worker's tree (`hook/file_layout.py`) equal to the files that its launcher sends.

Before each start of the script, the launcher calls `prepare`, brings the `needed` files into the machine's store, and
calls `receive`. If there is a setup command, it then runs that once, and calls `seal`. After the job, `inventory.py`
lists what has changed. `sent.json` holds the state between these calls:

- `launch`: the launch for which the folder is complete.
- `files`: each sent file's stamp on the launching machine, and its stamp here when it had arrived.
- `data`: the digest of the manifest's data, while all those files have their original size and time. `files` then
  leaves them out, which spares a second launch most of its work.
- `baseline`: the stamps before the script started, where they differ from those.
- `empty_folders`: those that existed after the setup command.
- `sealed_ns`: the time of that baseline.
- `unsent`: the launching machine's digests of the files and folders that it has not sent.
- `origin`: a digest of the files, command and variables of the last launch that was received.

In each request, `place` is the worker's own folder, and `store` is that of the machine's store.
"""

from __future__ import annotations

import gc
import hashlib
import json
import os
import shutil
import socket
import ssl
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from stat import S_ISLNK
from typing import Any

from anabranch._util.files import write_atomically
from anabranch.hook import earlier_files, marks, timeline
from anabranch.hook.file_layout import TREE, FileLayout, is_within
from anabranch.hook.file_stamps import PROJECT, is_unchanged, stamp
from anabranch.launch.ssh.remote import leftovers, manifest, overlay, placing
from anabranch.launch.ssh.remote.keeper import end_previous
from anabranch.launch.ssh.remote.links import withdraw
from anabranch.launch.ssh.remote.placing import remove_links
from anabranch.launch.ssh.remote.store import UNUSED_S, Store, digest_of, key_of

SENT = "sent.json"
PROBE_S = 1.0
#: A download of this size stays on its machine. A smaller one comes back, since it may be a tokenizer or a
#: vocabulary.
LARGE_DOWNLOAD_BYTES = 16e6
MIN_BASIS_BYTES = 1 << 12  # A smaller file is sent without asking whether the machine has its content.
IN_USE_S = 3600.0  # Another launch may be about to use an entry of the store that is younger.


def ancestry(name: str) -> list[str]:
    """Return a path's folders from the top, and then the path itself."""
    parts = name.split("/")
    return ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]


def by_top(names: Collection[str], sent: Iterable[str]) -> dict[str, list[str]]:
    """Group files by their topmost folder that holds no `sent` file. Without such a folder, a file stands alone."""
    parents = {name.rpartition("/")[0] for name in sent} if names else set()
    sent_folders = {folder for parent in parents for folder in ancestry(parent)} | {""}
    groups = defaultdict(list)
    for name in names:
        new_paths = [path for path in ancestry(name) if path not in sent_folders]
        top = new_paths[0] if new_paths else name
        groups[top].append(name)
    return groups


def overlaps(path: str, other: str) -> bool:
    """Whether the paths are equal, or one lies within the other."""
    return f"{path}/".startswith(f"{other}/") or other.startswith(f"{path}/")


def read_state(folder: Path) -> dict[str, Any]:
    """Return the content of a worker's `sent.json`, with defaults for whatever it lacks."""
    empty: dict[str, Any] = {"launch": "", "files": {}, "data": "", "baseline": {}, "sealed_ns": 0, "unsent": None}
    with suppress(OSError, ValueError):
        return empty | dict(json.loads((folder / SENT).read_bytes()))
    return empty


def changed_files(layout: FileLayout, state: dict[str, Any]) -> dict[str, os.stat_result]:
    """Return the files that are new or have changed since the baseline."""
    baseline = manifest.read_data(os.path.dirname(layout.tree)) if state["data"] else {}
    baseline |= {name: arrived for name, (_, arrived) in state["files"].items()} | state["baseline"]
    return {name: status for name, status in layout.files().items() if not is_unchanged(status, baseline.get(name))}


# --- before the job ---------------------------------------------------------------------------------------


def prepare(place: str, store: str, project: dict[str, Any], data: str) -> dict[str, Any] | None:
    """Delete what the project lacks, and say what the store needs. Returns None to ask for `data`.

    `project` and `data` are the two parts of the manifest.
    """
    folder = Path(place)
    state = read_state(folder)
    if state["data"] not in ("", project["data_digest"]):
        _list_data(state, manifest.read_data(place))
        _store_state(folder, state)
    if not manifest.store(place, project, data):
        return None
    project = manifest.read(place)
    entries = Store(store)
    is_new = state["launch"] != project["launch"]
    if is_new:
        _end_earlier_launch(place)
    layout = _lay_out(place, project)
    kept = _remove_earlier_files(folder, layout, state, project, entries) if is_new else {}
    absent = _absent(layout, state, project) - project["links"].keys() - set(project["placeholders"])
    keys = {name: key_of(layout.root, name, project["files"][name]) for name in sorted(absent)}
    needed = [name for name, key in keys.items() if not entries.has(key, project["files"][name])]
    parts = entries.parts()
    size = sum(project["files"][name][0] for name in (*needed, *(absent & unshared_files(project, entries))))
    with suppress(FileNotFoundError):  # Another launch has just completed a part.
        size -= sum(os.path.getsize(parts[keys[name]]) for name in needed if keys[name] in parts)
    if size > shutil.disk_usage(store).free or not project["keeps_downloads"]:
        entries.prune(IN_USE_S, set(keys.values()))
    elif entries.is_due_for_pruning():
        entries.prune(UNUSED_S, set(keys.values()))
    bases = {name: _basis(layout, name, project["files"][name][0], parts.get(keys[name], "")) for name in needed}
    return {
        "is_new": is_new,
        "needed": needed,
        "bases": {name: basis for name, basis in bases.items() if basis},
        "kept": {top: sum(state["baseline"][name][0] for name in names) for top, names in kept.items()},
        "doubtful": kept if state.get("origin") != project["origin"] else {},
        "is_private": any(not path.stat().st_mode & 0o011 for path in (Path(store), *Path(store).parents)),
        "missing": [path for path in project["expected"] if not os.path.exists(_on_this_machine(layout, path))],
        "unwritable": [path for path in project["outside_outputs"] if not _is_writable(layout, path)],
        "size": size,
        "free": shutil.disk_usage(store).free,
    }


def unshared_files(project: dict[str, Any], entries: Store) -> set[str]:
    """Return the files of which the worker gets its own copy."""
    return {*project["unshared"], *(path.removeprefix(f"{project['root']}/") for path in entries.written())}


def _list_data(state: dict[str, Any], data: Mapping[str, list[int]]) -> None:
    state["files"] |= {name: (sent, sent[:2]) for name, sent in data.items()}
    state["data"] = ""


def _sum_up_data(state: dict[str, Any], project: dict[str, Any]) -> None:
    if all(state["files"][name] == [sent, sent[:2]] for name, sent in project["data"].items()):
        state["files"] = {name: stamps for name, stamps in state["files"].items() if name not in project["data"]}
        state["data"] = project["data_digest"]


def _listed(state: dict[str, Any], project: dict[str, Any]) -> set[str]:
    """Return the files that the state must list one by one."""
    return set(project["unshared" if state["data"] else "files"])


def _end_earlier_launch(place: str) -> None:
    end_previous(place)
    places = Path(place).parent  # The earlier launch may have had other workers than this one.
    origins = {other: read_state(other).get("origin", "") for other in places.iterdir() if other.is_dir()}
    leftovers.remember(places, origins)
    marks.clear(place)
    timeline.clear(place)
    earlier_files.clear(place)
    remove_links(place)
    shutil.rmtree(Path(place, overlay.ENVIRONMENT), ignore_errors=True)


def _lay_out(place: str, project: dict[str, Any]) -> FileLayout:
    """Make the project's folder in the tree. Files that lie elsewhere, as after a renaming, move there."""
    fields = {name: project[name] for name in ("root", "home", "outside", "needed", "compared", "variables")}
    layout = FileLayout(f"{place}/{TREE}", **fields)
    layout.shown = FileLayout.read(place).shown  # The links of an earlier start must not be forgotten.
    for name, target in project["links"].items():
        if target.startswith("/") and not is_within(target, layout.outside):
            layout.outward_links.append(name)
    link = Path(place, PROJECT)
    root = Path(layout.tree + layout.root)
    root.parent.mkdir(parents=True, exist_ok=True)
    if link.is_dir() and not root.exists():
        link.resolve().rename(root)
    root.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(root.relative_to(place))
    layout.store(place)
    return layout


def _remove_earlier_files(
    folder: Path, layout: FileLayout, state: dict[str, Any], project: dict[str, Any], entries: Store
) -> dict[str, list[str]]:
    """Leave only the intact files in the `state`, and return the downloads that stay, by their topmost folders."""
    present = layout.files()
    data = project["data"]
    if state["data"] and all(name in present and is_unchanged(present[name], sent) for name, sent in data.items()):
        present = {name: status for name, status in present.items() if name not in data}
    elif state["data"]:
        _list_data(state, data)
    downloads = _downloads(folder, state, present, project) if project["keeps_downloads"] else {}
    kept = {name for names in downloads.values() for name in names}
    _clean(layout, present, project, kept)
    # After an interruption, a sent file must not count as a download.
    files = dict.fromkeys(_listed(state, project), (None, None))
    for name, (sent, arrived) in state["files"].items():
        if sent != project["files"].get(name):
            if sent is not None and layout.comes_back(name):  # Another launch may want other data again.
                entries.discard(key_of(layout.root, name, sent))
        elif name in files and name in present and is_unchanged(present[name], arrived):
            files[name] = (sent, arrived)
    files |= dict.fromkeys(project["links"], (None, None))
    baseline = {name: stamp(present[name]) for name in kept}
    state |= {"launch": "", "files": files, "baseline": baseline, "unsent": project["unsent"]}
    _store_state(folder, state)
    for name in (marks.FIRST_JOIN, marks.SAVE_FOLDERS, marks.LOOKUPS):
        (folder / name).unlink(missing_ok=True)
    return downloads


def _absent(layout: FileLayout, state: dict[str, Any], project: dict[str, Any]) -> set[str]:
    """Return the files to put into the tree. What a restarted worker has written is a matter for `restart.py`."""
    absent = {name for name, (sent, _) in state["files"].items() if sent is None and name in project["files"]}
    if state["launch"] != project["launch"]:
        return absent
    wanted = {name for name in absent - set(project["placeholders"]) if marks.is_placeholder(layout.path_of(name))}
    return wanted | _listed(state, project).difference(state["files"])  # Its own copy may have changed.


def _basis(layout: FileLayout, name: str, size: int, part: str) -> tuple[str, int, str] | None:
    """Return a file with which the needed one may begin, the length of that beginning, and its digest.

    That is what an interrupted transfer has left, an earlier version, or the machine's own file at the same path.
    """
    if size < MIN_BASIS_BYTES:
        return None
    for path in (part, layout.path_of(name), name):
        if path.startswith("/") and os.path.isfile(path):
            with suppress(FileNotFoundError):  # Another launch has just completed that part.
                length = min(size, os.path.getsize(path))
                return path, length, digest_of(path, length)
    return None


def _downloads(
    folder: Path, state: dict[str, Any], present: dict[str, os.stat_result], project: dict[str, Any]
) -> dict[str, list[str]]:
    """Return what an earlier script has written before its training, unless the user has changed its counterpart.

    A cache that the user has deleted at home must not live on here. Something small stays only if the launching
    machine has it too, because the user cannot see what a failed script has left here.
    """
    if state["unsent"] is None:
        return {}
    early = marks.stamps_at_first_join(str(folder))
    if early is not None:
        early = state["baseline"] | early
    unsent = {name for name in present if name not in state["files"] and name not in project["files"]}
    unsent = {name for name in unsent if not S_ISLNK(present[name].st_mode) or not name.startswith("/")}
    downloads = {}
    for top, names in by_top(unsent, project["files"]).items():
        if early is not None and any(not is_unchanged(present[name], early.get(name)) for name in names):
            continue
        if top == ".git" or any(overlaps(top, output) for output in project["outputs"]):
            continue
        if _digests(state["unsent"], top) != _digests(project["unsent"], top):
            continue
        if any(overlaps(top, path) for path in project["outside"]):
            continue  # The user's own version of it would have been sent.
        is_large = sum(present[name].st_size for name in names) >= LARGE_DOWNLOAD_BYTES
        if is_large or any(path in project["unsent"] for path in ancestry(top)):
            downloads[top] = names
    return downloads


def _digests(unsent: dict[str, str], top: str) -> dict[str, str]:
    return {path: digest for path, digest in unsent.items() if digest and overlaps(path, top)}


def _clean(
    layout: FileLayout, present: Mapping[str, os.stat_result], project: dict[str, Any], kept: set[str]
) -> None:
    """Delete what is neither in the project nor `kept`. An older version of a file stays as its basis."""
    for name, status in present.items():
        if name not in kept and (name not in project["files"] or S_ISLNK(status.st_mode)):
            os.unlink(layout.path_of(name))
    folders = {layout.tree + layout.root, *map(layout.path_of, project["folders"])}
    folders |= {os.path.dirname(layout.path_of(name)) for name in (*kept, *layout.outside)}
    _remove_other_folders(layout.tree, {above for folder in folders for above in ancestry(folder)})
    for folder in sorted(folders):
        if os.path.islink(folder):
            os.unlink(folder)
        os.makedirs(folder, exist_ok=True)


def _remove_other_folders(top: str, wanted: Collection[str]) -> None:
    for folder in [entry.path for entry in os.scandir(top) if entry.is_dir(follow_symlinks=False)]:
        if folder in wanted:
            _remove_other_folders(folder, wanted)
        else:
            shutil.rmtree(folder)


def _on_this_machine(layout: FileLayout, path: str) -> str:
    return os.path.normpath(os.path.join(layout.tree + layout.root, os.path.expanduser(path)))


def _is_writable(layout: FileLayout, path: str) -> bool:
    target = Path(_on_this_machine(layout, path))
    existing = [candidate for candidate in (target, *target.parents) if os.path.exists(candidate)]
    return os.access(existing[0], os.W_OK)


def _discard(layout: FileLayout, state: dict[str, Any], project: dict[str, Any], stale: Collection[str]) -> None:
    for top in stale:
        path = layout.path_of(top)
        if os.path.isdir(path) and not os.path.islink(path):
            shutil.rmtree(path)
        else:
            Path(path).unlink(missing_ok=True)
    for name in project["folders"] if stale else ():
        os.makedirs(layout.path_of(name), exist_ok=True)
    state["baseline"] = {name: its for name, its in state["baseline"].items() if not is_within(name, stale)}
    state["origin"] = project["origin"]


def receive(
    place: str, store: str, environment: dict[str, Any], stale: Collection[str], *, is_complete: bool
) -> dict[str, Any] | None:
    """Fill the tree from the store, and add the script's environment. Return how the script reaches its files.

    The `stale` ones of the doubtful downloads are deleted first. Unless the folder `is_complete` with that, `seal`
    must follow. Returns None if the store has lost a file since `prepare`, as to another launch.
    """
    folder = Path(place)
    state = read_state(folder)
    project = manifest.read(place, with_data=not state["data"])
    layout = FileLayout.read(place)
    entries = Store(store)
    _discard(layout, state, project, stale)
    absent = _absent(layout, state, project)
    placeholders = absent.intersection(project["placeholders"])
    name_only = set(project["name_only"])
    unshared = unshared_files(project, entries)
    for parent in {name.rpartition("/")[0] for name in absent}:
        os.makedirs(layout.path_of(parent), exist_ok=True)
    for name in sorted(absent, key=lambda name: project["files"][name][1]):  # A tool may resume from the newest.
        path = layout.path_of(name)
        sent = project["files"][name]
        if name in project["links"]:
            _make_link(path, project["links"][name], layout)
        elif name in placeholders:
            make_placeholder(path, sent, is_name_only=name in name_only)
        elif not entries.provide(key_of(layout.root, name, sent), sent, path, is_shared=name not in unshared):
            return None
        state["files"][name] = [None if name in placeholders else sent, stamp(os.lstat(path))[:2]]
        state["baseline"].pop(name, None)
    arranged = placing.arrange(place, layout, project)
    layout.store(place)
    if state["launch"] != project["launch"]:
        for name in set(project["settings"]) - placeholders:
            if placing.rewrite(layout.path_of(name), arranged["replaced"]):
                state["baseline"][name] = stamp(os.lstat(layout.path_of(name)))
        if is_complete:
            state |= {"launch": project["launch"], "sealed_ns": time.time_ns()}
    _sum_up_data(state, project)
    overlay.create(place, layout.tree + layout.root, environment, layout.project)
    _store_state(folder, state)
    return {"project": layout.project, "has_view": layout.has_view, "shown": layout.shown} | arranged


def _make_link(path: str, target: str, layout: FileLayout) -> None:
    Path(path).unlink(missing_ok=True)
    os.symlink(layout.tree + target if is_within(target, layout.outside) else target, path)


def make_placeholder(path: str, sent: list[int], *, is_name_only: bool) -> None:
    Path(path).unlink(missing_ok=True)
    Path(path).write_bytes(marks.NAME_ONLY if is_name_only else marks.PLACEHOLDER)
    os.utime(path, ns=(marks.UNREAD_NS, sent[1]))


def seal(place: str, launch: str) -> None:
    """Mark the folder as complete. Whatever changes from now on counts as written by the script."""
    state = read_state(Path(place))
    for name, status in changed_files(FileLayout.read(place), state).items():
        state["baseline"][name] = stamp(status)
    tree = FileLayout.read(place).tree
    state["empty_folders"] = [path for path, folders, files in os.walk(tree) if not folders and not files]
    _store_state(Path(place), state | {"launch": launch, "sealed_ns": time.time_ns()})


def _store_state(folder: Path, state: dict[str, Any]) -> None:
    write_atomically(folder / SENT, json.dumps(state))


# --- the route to the host --------------------------------------------------------------------------------


def reach(hosts: list[str], port: int, certificate: str) -> str:
    """Return the first of the addresses at which the run's host answers, or "". No password is sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE

    def answers(host: str) -> bool:
        with suppress(OSError), socket.create_connection((host, port), PROBE_S) as plain:
            if not certificate:
                return True
            plain.settimeout(5 * PROBE_S)
            with context.wrap_socket(plain) as secured:
                return hashlib.sha256(secured.getpeercert(binary_form=True) or b"").hexdigest() == certificate
        return False

    with ThreadPoolExecutor() as pool:
        for host, is_ours in zip(hosts, pool.map(answers, hosts), strict=True):
            if is_ours:
                return host
    return ""


def main() -> None:
    """Run the action that the first argument names, with the request as its keyword arguments."""
    gc.disable()  # It would take longer than the work, since there are several lists for each file.
    actions: dict[str, Any] = {
        action.__name__: action for action in (prepare, receive, seal, reach, remove_links, withdraw)
    }
    answer = actions[sys.argv[1]](**json.load(sys.stdin))
    sys.stdout.write(f"\n{json.dumps(answer)}\n")


if __name__ == "__main__":
    main()
