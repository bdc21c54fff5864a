"""Makes a worker's folder equal to the launcher's project, and lists what the script has written there."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import socket
import ssl
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

from anabranch.commands.fleet.remote.keeper import end_previous

PROJECT, SENT = "project", "sent.json"
PROBE_S = 1.0


def stamp(status: os.stat_result) -> list[int]:
    """The time of the inode's change also shows an edit that has restored the time of modification."""
    return [status.st_size, status.st_mtime_ns, status.st_ctime_ns]


def _files(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    for folder, folders, files in os.walk(root):
        for path in (Path(folder, name) for name in (*folders, *files)):
            if path.is_symlink() or path.is_file():
                yield str(path.relative_to(root)), path.lstat()


def _record(folder: Path) -> dict[str, Any]:
    """`files` has each file's stamp on the launching machine, and its stamp here when it had arrived."""
    with suppress(OSError, ValueError):
        return dict(json.loads((folder / SENT).read_bytes()))
    return {"launch": "", "files": {}}


def prepare(place: str, launch: str, files: dict[str, list[int]], folders: list[str], paths: list[str]) -> Any:
    """Delete what the project lacks, and return the files to send and those of the `paths` that do not exist."""
    root = (folder := Path(place)) / PROJECT
    root.mkdir(parents=True, exist_ok=True)
    record, needed = _record(folder), set[str]()
    if record["launch"] != launch:  # A restarted worker keeps what it has written.
        end_previous(place)
        needed = set(files)
        for name, status in _files(root):
            if record["files"].get(name) == [files.get(name), stamp(status)]:
                needed.remove(name)
            elif name not in files or (root / name).is_symlink():
                (root / name).unlink()
        wanted = {root, *(root / name for name in folders)}
        for path in (Path(found) for found, _, _ in os.walk(root, topdown=False)):
            if path not in wanted:
                path.rmdir()
        for name in folders:
            (root / name).mkdir(parents=True, exist_ok=True)
    return {
        "is_new": record["launch"] != launch,
        "needed": sorted(needed),
        "present": sum((root / name).stat().st_size for name in needed if (root / name).exists()),
        "missing": [path for path in paths if not os.path.exists(os.path.normpath(root / path))],
        "free": shutil.disk_usage(root).free,
    }


def seal(place: str, launch: str, files: dict[str, list[int]]) -> None:
    stamps = {name: [files.get(name), stamp(status)] for name, status in _files(Path(place, PROJECT))}
    Path(place, SENT).write_text(json.dumps({"launch": launch, "files": stamps}))


def written(place: str) -> dict[str, int]:
    """Return the size of each new or changed file."""
    sent = json.loads(Path(place, SENT).read_bytes())["files"]
    files = ((name, status) for name, status in _files(Path(place, PROJECT)) if "__pycache__" not in name.split("/"))
    return {name: status.st_size for name, status in files if sent.get(name, [None])[-1] != stamp(status)}


def reach(hosts: list[str], port: int, certificate: str) -> str:
    """Return the first of the addresses at which the run's host answers, or "". No password is sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    def answers(host: str) -> bool:
        with suppress(OSError), socket.create_connection((host, port), PROBE_S) as plain:
            if not certificate:
                return True
            plain.settimeout(5 * PROBE_S)
            with context.wrap_socket(plain) as secured:
                return hashlib.sha256(secured.getpeercert(binary_form=True) or b"").hexdigest() == certificate
        return False

    with ThreadPoolExecutor() as pool:
        return next((host for host, is_ours in zip(hosts, pool.map(answers, hosts), strict=True) if is_ours), "")


if __name__ == "__main__":
    actions: dict[str, Any] = {"prepare": prepare, "seal": seal, "written": written, "reach": reach}
    sys.stdout.write(f"\n{json.dumps(actions[sys.argv[1]](**json.load(sys.stdin)))}\n")
