"""Makes a worker's folder equal to the launcher's project.

The launcher calls `prepare`, sends the files that are `needed`, and calls `receive`. It then runs the setup command,
if there is one, and calls `seal`. Before a later start within the launch, it calls `prepare` and `amend`. After the
job, `inventory.py` lists what has changed. `sent.json` holds the state between these calls:

- `launch`: the launch for which the folder is complete.
- `files`: each sent file's stamp on the launching machine, and its stamp here when it had arrived.
- `baseline`: the stamps of all files before the script started.
- `sealed_ns`: the time of that baseline.
- `unsent`: the launching machine's digests of the files and folders that it has not sent.

In each request, `place` is the worker's own folder.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
import ssl
import sys
import time
from collections import defaultdict
from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.launch.hook import marks
from anabranch.launch.hook.file_stamps import PROJECT, files_in, stamp
from anabranch.launch.ssh.remote import overlay
from anabranch.launch.ssh.remote.keeper import end_previous

SENT = "sent.json"
PROBE_S = 1.0
#: A download of this size stays on its machine. A smaller one comes back, since it may be a tokenizer or a
#: vocabulary.
LARGE_DOWNLOAD_BYTES = 16e6


def ancestry(name: str) -> list[str]:
    """Return a path's folders from the top, and then the path itself."""
    parts = name.split("/")
    return ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]


def by_top(names: Iterable[str], sent: Iterable[str]) -> dict[str, list[str]]:
    """Group files by their topmost folder that holds no `sent` file. Without such a folder, a file stands alone."""
    sent_folders = {folder for name in sent for folder in ancestry(name)[:-1]}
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
    empty: dict[str, Any] = {"launch": "", "files": {}, "baseline": {}, "sealed_ns": 0, "unsent": None}
    with suppress(OSError, ValueError):
        stored = json.loads((folder / SENT).read_bytes())
        empty["baseline"] = {name: arrived for name, (_, arrived) in stored["files"].items()}  # for release 0.12
        return empty | dict(stored)
    return empty


# --- before the job ---------------------------------------------------------------------------------------


def prepare(place: str, launch: str, project: dict[str, Any], *, keeps_downloads: bool = True) -> dict[str, Any]:
    """Delete what the project lacks, and return the files to send. `project` is a `project.Project`."""
    folder = Path(place)
    root = folder / PROJECT
    root.mkdir(parents=True, exist_ok=True)
    state = read_state(folder)
    is_new = state["launch"] != launch
    real_files = project["files"].keys() - set(project["placeholders"])
    kept: dict[str, int] = {}
    if is_new:
        kept = _remove_earlier_launch(place, state, project, keeps_downloads)
        needed = {name for name in real_files if not _is_intact(root, state, name, project["files"][name])}
        # After an interruption, half of a sent file must not count as a download.
        files = state["files"] | dict.fromkeys(needed, (None, None))
        _store_state(folder, state | {"launch": "", "files": files, "unsent": project["unsent"]})
    else:  # A restarted worker keeps what it has written.
        withheld = (name for name, (sent, _) in state["files"].items() if sent is None)
        needed = {name for name in withheld if name in real_files and marks.is_placeholder(root / name)}
    copied = _copy_from_neighbors(folder, needed, project["files"])
    needed -= copied
    return {
        "is_new": is_new,
        "needed": sorted(needed),
        "copied": sorted(copied),
        "kept": kept,
        "present": sum((root / name).stat().st_size for name in needed if (root / name).exists()),
        "missing": [path for path in project["required"] + project["linked"] if not _exists(root, path)],
        "unwritable": [path for path in project["outside_outputs"] if not _is_writable(root, path)],
        "free": shutil.disk_usage(root).free,
    }


def _remove_earlier_launch(
    place: str, state: dict[str, Any], project: dict[str, Any], keeps_downloads: bool
) -> dict[str, int]:
    """End its script and delete its files. Return the sizes of the downloads that stay."""
    folder = Path(place)
    end_previous(place)
    marks.clear(place)
    shutil.rmtree(folder / overlay.ENVIRONMENT, ignore_errors=True)
    present = dict(files_in(folder / PROJECT))
    downloads = _downloads(folder, state, present, project) if keeps_downloads else {}
    kept_files = set()
    kept_bytes = {}
    for top, names in downloads.items():
        kept_files.update(names)
        kept_bytes[top] = sum(present[name].st_size for name in names)
    _clean(folder / PROJECT, present, project, kept_files)
    (folder / marks.FIRST_JOIN).unlink(missing_ok=True)
    (folder / marks.SAVE_FOLDERS).unlink(missing_ok=True)
    return kept_bytes


def _is_intact(root: Path, state: dict[str, Any], name: str, sent: list[int]) -> bool:
    """Whether the file here is still the one that was sent, and the launcher's has not changed since."""
    with suppress(OSError):
        return bool(state["files"].get(name) == [sent, stamp((root / name).lstat())])
    return False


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
    leftovers = present.keys() - state["files"].keys() - project["files"].keys()
    downloads = {}
    for top, names in by_top(leftovers, project["files"]).items():
        if early is not None and any(early.get(name) != stamp(present[name]) for name in names):
            continue
        if top == ".git" or any(overlaps(top, output) for output in project["outputs"]):
            continue
        if _digests(state["unsent"], top) != _digests(project["unsent"], top):
            continue
        is_large = sum(present[name].st_size for name in names) >= LARGE_DOWNLOAD_BYTES
        if is_large or any(path in project["unsent"] for path in ancestry(top)):
            downloads[top] = names
    return downloads


def _digests(unsent: dict[str, str], top: str) -> dict[str, str]:
    return {path: digest for path, digest in unsent.items() if digest and overlaps(path, top)}


def _clean(root: Path, present: Collection[str], project: dict[str, Any], kept: set[str]) -> None:
    """Delete what is neither in the project nor `kept`.

    An older version of a project's file stays, since rsync can use it.
    """
    for name in present:
        is_projects = name in project["files"] and (name in project["links"] or not (root / name).is_symlink())
        if name not in kept and not is_projects:
            (root / name).unlink()
    wanted = {*project["folders"], *(folder for name in kept for folder in ancestry(name)[:-1])}
    for folder, folders, _ in os.walk(root):
        for name in list(folders):
            path = Path(folder, name)
            if not path.is_symlink() and str(path.relative_to(root)) not in wanted:
                shutil.rmtree(path)
                folders.remove(name)
    for name in project["folders"]:
        if (root / name).is_symlink():
            (root / name).unlink()
        (root / name).mkdir(parents=True, exist_ok=True)


def _copy_from_neighbors(folder: Path, needed: set[str], files: dict[str, list[int]]) -> set[str]:
    """Take files from the machine's other workers, so that they cross the link once."""
    copied: set[str] = set()
    for neighbor in sorted(set(folder.parent.iterdir()) - {folder}):
        state = read_state(neighbor)
        for name in sorted(needed - copied):
            if _is_intact(neighbor / PROJECT, state, name, files[name]):
                with suppress(OSError):  # The launcher then sends it, or finds that the disk is full.
                    (folder / PROJECT / name).unlink(missing_ok=True)
                    shutil.copy2(neighbor / PROJECT / name, folder / PROJECT / name, follow_symlinks=False)
                    if _is_intact(neighbor / PROJECT, state, name, files[name]):  # Its script may be running.
                        copied.add(name)
    return copied


def _exists(root: Path, path: str) -> bool:
    return os.path.exists(os.path.normpath(root / path))


def _is_writable(root: Path, path: str) -> bool:
    target = Path(os.path.normpath(root / os.path.expanduser(path)))
    existing = [candidate for candidate in (target, *target.parents) if os.path.exists(candidate)]
    return os.access(existing[0], os.W_OK)


def receive(place: str, project: dict[str, Any], environment: dict[str, Any]) -> None:
    """Record the files that have arrived, and add the placeholders and the script's environment."""
    folder = Path(place)
    root = folder / PROJECT
    for name in project["placeholders"]:
        (root / name).unlink(missing_ok=True)
        (root / name).write_bytes(marks.PLACEHOLDER)
    sent = project["files"] | dict.fromkeys(project["placeholders"])
    files = {name: [sent[name], stamp(status)] for name, status in files_in(root) if name in sent}
    _store_state(folder, read_state(folder) | {"files": files})
    overlay.create(place, str(root), environment)


def seal(place: str, launch: str) -> None:
    """Mark the folder as complete. Whatever changes from now on counts as written by the script."""
    folder = Path(place)
    baseline = {name: stamp(status) for name, status in files_in(folder / PROJECT)}
    _store_state(folder, read_state(folder) | {"launch": launch, "baseline": baseline, "sealed_ns": time.time_ns()})


def amend(place: str, files: dict[str, list[int]], environment: dict[str, Any]) -> None:
    """Record the files that have replaced their placeholders. A continued launch may have a newer Anabranch."""
    folder = Path(place)
    overlay.create(place, str(folder / PROJECT), environment)
    state = read_state(folder)
    for name, sent in files.items():
        state["baseline"][name] = stamp((folder / PROJECT / name).lstat())
        state["files"][name] = [sent, state["baseline"][name]]
    _store_state(folder, state)


def _store_state(folder: Path, state: dict[str, Any]) -> None:
    partial = folder / f"{SENT}.new"
    partial.write_text(json.dumps(state))
    partial.replace(folder / SENT)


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
    actions: dict[str, Any] = {action.__name__: action for action in (prepare, receive, seal, amend, reach)}
    answer = actions[sys.argv[1]](**json.load(sys.stdin))
    sys.stdout.write(f"\n{json.dumps(answer)}\n")


if __name__ == "__main__":
    main()
