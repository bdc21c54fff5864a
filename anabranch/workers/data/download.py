"""Downloads the data that a run's owner shares into `$XDG_CACHE_HOME/anabranch/data`, once per machine."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import zipfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

from anabranch._util.system import locks
from anabranch._util.values import size_text
from anabranch.errors import BlobCorrupt, BlobMissing
from anabranch.queue.client.url import RunUrl, bytes_per_s
from anabranch.queue.payloads.wire import Throttle
from anabranch.queue.protocol.shared_data import CHUNK_BYTES, MAX_BYTES, SharedArchive, digest_of, read_manifest
from anabranch.workers.data.tokens import cache_folder
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.log_lines import Waiting, part_of

log = logging.getLogger("anabranch.worker")

CHUNK_S = 60.0  # A chunk that takes longer is requested again.
_LOCK_POLL_S = 0.2
_SHARE_AGAIN = "ask the run's owner to run `anabranch share` again, or pass a copy with --data"


async def fetch_shared(url: RunUrl, options: dict[str, Any], wanted: Sequence[str]) -> dict[str, str]:
    """Return a local path for each `wanted` task option whose data is shared. `options` are the run's."""
    async with AsyncExitStack() as stack:
        connection = RunConnection.to(url, "data")
        connection.close_with(stack)
        reading = partial(read_manifest, connection.redis, connection.keys, options)
        manifest = await connection.persist(reading, "look for shared data")
        return {key: str(await _cached(connection, manifest[key])) for key in wanted if key in manifest}


async def _cached(connection: RunConnection, archive: SharedArchive) -> Path:
    """Return the place of the shared data in the cache.

    One worker of a machine downloads it while the others wait.
    """
    place = cache_folder().with_name("data") / archive.digest
    waiting = Waiting()
    place.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with place.with_suffix(".lock").open("ab") as lock:
        while not locks.take_if_there(lock.fileno(), place.parent):
            waiting.on("another worker on this machine is downloading the shared data")
            await asyncio.sleep(_LOCK_POLL_S)
        if not any(place.glob("*")):
            packed = place.with_suffix(".part")
            await _download(connection, archive, packed)
            _unpack(packed, place)
            packed.unlink()
    log.info("using the run's shared data, cached in %s", place)
    if archive.is_folder:
        return place
    return max(place.iterdir(), key=lambda file: not file.name.startswith("."))


async def _download(connection: RunConnection, archive: SharedArchive, packed: Path) -> None:
    """Complete the file, keeping the chunks of an earlier attempt that are intact."""
    rate = bytes_per_s(connection.url.max_download)
    waiting = Waiting()
    throttle = Throttle(rate) if rate else None
    with packed.open("a+b") as file:  # Nothing else runs on this loop.
        file.seek(0)
        kept = 0
        while kept < len(archive.chunks) and digest_of(file.read(CHUNK_BYTES)) == archive.chunks[kept]:
            kept += 1
        start = file.seek(file.truncate(min(kept * CHUNK_BYTES, archive.size_bytes)))
        log.info("downloading the shared data: %s%s", size_text(archive.size_bytes - start), " left" if kept else "")
        for digest in archive.chunks[kept:]:
            sizes = [file.tell() - start, archive.size_bytes - file.tell()]
            waiting.on("the shared data", part_of(sizes, [True, False], waiting.waited_s))
            chunk = await connection.persist(partial(_chunk, connection, digest), "download data", bounded=False)
            file.write(chunk)
            if throttle is not None:
                await asyncio.to_thread(throttle.wait, len(chunk))


async def _chunk(connection: RunConnection, digest: str) -> bytes:
    async with asyncio.timeout(CHUNK_S):
        chunk = await connection.redis.get(connection.keys.data_chunk(digest))
    if not isinstance(chunk, bytes):
        raise BlobMissing(f"a part of the shared data is no longer on the server: {_SHARE_AGAIN}")
    if digest_of(chunk) != digest:
        raise BlobCorrupt(f"a part of the shared data does not match its checksum: {_SHARE_AGAIN}")
    return chunk


def _unpack(packed: Path, place: Path) -> None:
    """Create the folder atomically. `zipfile` writes only plain files, inside the folder and of the declared size."""
    unfinished = place.with_suffix(".new")
    for leftover in (place, unfinished):
        shutil.rmtree(leftover, ignore_errors=True)
    try:
        with zipfile.ZipFile(packed) as archive:
            if sum(entry.file_size for entry in archive.infolist()) > MAX_BYTES:
                raise zipfile.BadZipFile(f"it is larger than {size_text(MAX_BYTES)}")
            archive.extractall(unfinished)
    except zipfile.BadZipFile as error:
        raise BlobCorrupt(f"the shared data cannot be unpacked ({error}): {_SHARE_AGAIN}") from None
    for path in unfinished.rglob("*"):  # A crash must not leave empty files in a folder that counts as complete.
        if path.is_file():
            with path.open("ab") as file:
                os.fsync(file.fileno())
    unfinished.rename(place)
