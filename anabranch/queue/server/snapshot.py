"""Switches the embedded server from appending every write to saving one snapshot when it exits.

The snapshot becomes the base of the append-only file, through a symbolic link in its manifest. A server therefore
always starts the same way and never reads outdated entries, even under a release that does not know this module.
The owner may be killed between any two steps.
"""

from __future__ import annotations

import os
import secrets
import time
from pathlib import Path
from typing import Any

import redis

from anabranch.queue.server.aof import FOLDER

MARKER = "saves-on-exit"  # While this file exists, an exiting server is given time to save.
_DUMP = "dump.rdb"
_MANIFEST = "appendonly.aof.manifest"
_POLL_S = 0.05


def suspend_appending(client: redis.Redis, data: Path) -> None:
    """Replace the append-only file with a snapshot. Blocks. After an error, call `resume_appending`."""
    folder = data / FOLDER
    name = f"snapshot-{secrets.token_hex(4)}"
    (data / MARKER).touch()
    save_on_exit(client, required=True)
    client.config_set("auto-aof-rewrite-percentage", 0)  # A rewrite would replace the manifest.
    _when_idle(client)
    outdated = [*folder.glob("*.aof"), *folder.glob("*.rdb")]
    (folder / f"{name}.rdb").symlink_to(Path("..", _DUMP))
    (folder / f"{name}.aof").touch()
    client.bgsave(schedule=False)
    if _when_idle(client)["rdb_last_bgsave_status"] != "ok":
        raise OSError(f"the server could not write {data / _DUMP}")
    with (folder / "manifest.new").open("w", encoding="ascii") as file:
        file.write(f"file {name}.rdb seq 1 type b\nfile {name}.aof seq 1 type i\n")
        file.flush()
        os.fsync(file.fileno())
    _replace(Path(file.name), folder / _MANIFEST)
    client.config_set("appendonly", "no")
    for old in outdated:
        old.unlink(missing_ok=True)


def save_on_exit(client: redis.Redis, *, required: bool) -> None:
    """If the snapshot is `required`, a server that cannot write it keeps running, and its watchdog asks again."""
    how = "save" if required else "save force"
    client.config_set("shutdown-on-sigterm", how, "shutdown-on-sigint", how)


def resume_appending(client: redis.Redis) -> None:
    """Start a new append-only file, whose manifest replaces the snapshot's. Blocks."""
    was_on = _when_idle(client)["aof_enabled"]
    client.config_set("appendonly", "yes", "auto-aof-rewrite-percentage", 100)
    if was_on:  # A failed suspension may have replaced the manifest.
        client.bgrewriteaof()
    _when_idle(client)


def adopt(data: Path) -> None:
    """Before a start, move the snapshot to its link, so that a later one cannot change the base of newer entries."""
    if not (data / MARKER).exists():
        return
    for file in list((data / FOLDER).glob("snapshot-*")):
        if file.name.encode() not in (data / FOLDER / _MANIFEST).read_bytes():
            file.unlink()
        elif file.is_symlink() and file.exists():
            _replace(data / _DUMP, file)
    for leftover in (*data.glob("temp-*.rdb"), data / _DUMP, data / MARKER):
        leftover.unlink(missing_ok=True)


def _when_idle(client: redis.Redis) -> dict[str, Any]:
    """Wait until the server writes no file in the background, and return its persistence status."""
    while True:
        info: Any = client.info("persistence")
        if not (info["rdb_bgsave_in_progress"] or info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]):
            return dict(info)
        time.sleep(_POLL_S)


def _replace(source: Path, target: Path) -> None:
    source.replace(target)
    folder = os.open(target.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
