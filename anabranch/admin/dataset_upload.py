"""`anabranch share`: stores the run's dataset on its server, from where workers download it."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
import zipfile
from pathlib import Path
from typing import IO, TYPE_CHECKING

from anabranch._util.values import folder, size_text
from anabranch.admin.operate import operator
from anabranch.errors import UsageError
from anabranch.queue.client.durability import NotStored, confirm_stored
from anabranch.queue.client.runs import remove_shared_data
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import no_such_run, read_run
from anabranch.queue.protocol.shared_data import (
    CHUNK_BYTES,
    DATA_OPTIONS,
    MANIFEST,
    MAX_BYTES,
    SharedArchive,
    digest_of,
)
from anabranch.spec import TaskSpec
from anabranch.workers.data.repositories import is_on_hub, is_repository
from anabranch.workers.data.text_files import record_files, text_files
from anabranch.workers.tasks.named import BUILT_IN

if TYPE_CHECKING:
    from redis.asyncio import Redis

_BY_HAND = "copy it to the workers and pass --data there"


async def share(url: RunUrl, data: Path | None = None, task: TaskSpec | None = None) -> list[str]:
    """Upload the data, replacing any earlier copy, and describe the result. `data` is its path on this machine.
    `up` passes its `task`, because the server may not have the run's definition yet."""
    keys = Keys(url.run)
    manifest = dict[str, SharedArchive]()
    lines = []
    async with operator(url) as redis:
        task = task or await _task(redis, url)
        places = _places(task, data)
        selected = {key: await asyncio.to_thread(_select, task, key, place) for key, place in places.items()}
        for key, files in selected.items():
            archive = await _upload(redis, keys, str(task.options.get(key)), places[key], files)
            manifest[key] = archive
            count = "1 file" if len(files) == 1 else f"{len(files):,} files"
            lines.append(
                f"sharing {places[key]} with all members: {count}, {size_text(archive.size_bytes)} compressed"
            )
        await redis.set(keys.data_manifest, MANIFEST.dump_json(manifest))  # last, so that all its chunks exist
        chunks = {keys.data_chunk(chunk) for archive in manifest.values() for chunk in archive.chunks}
        await remove_shared_data(redis, keys, keep={keys.data_manifest, *chunks})
        await _confirm(redis, "the data is shared now, but a restart could bring back what was shared before")
    return lines or ["nothing was uploaded: workers download this dataset from the hub"]


async def stop_sharing(url: RunUrl) -> None:
    async with operator(url) as redis:
        await _task(redis, url)
        await remove_shared_data(redis, Keys(url.run))
        await _confirm(redis, "the data is withdrawn now, but a restart could share it again")


async def _confirm(redis: Redis, otherwise: str) -> None:
    """Only the server holds the shared data, so the synchronizer could not repeat a lost change."""
    try:
        await confirm_stored(redis)
    except NotStored as error:
        raise NotStored(f"{error}: {otherwise}; free disk space on the host and repeat the command") from None


async def _task(redis: Redis, url: RunUrl) -> TaskSpec:
    if url.invitation is not None:
        raise UsageError("an invitation cannot change the shared data: use the run directory or the owner's URL")
    record = await read_run(redis, Keys(url.run))
    if record is None:
        raise UsageError(await no_such_run(redis, url.run))
    return record.spec.task


def _places(task: TaskSpec, data: Path | None) -> dict[str, Path]:
    """Return the local path for each data option."""
    named = {key: str(task.options[key]) for key in DATA_OPTIONS if task.options.get(key)}
    if not named and data is None:
        raise UsageError("task.options.data is not set, so there is nothing to share: name the data with --data")
    places = {key: folder(name) for key, name in named.items() if not (task.name == "hf" and is_on_hub(name))}
    if data is None:
        return places
    return {**places, "data": data}


def _select(task: TaskSpec, key: str, place: Path) -> list[Path]:
    """List the files that the task reads. Other files in a folder stay private."""
    what = f"task.options.{key} = {str(place)!r}"
    options = task.options
    if place.is_file():
        files = [place]
    elif not place.is_dir():
        raise UsageError(f"{what}: no such file or folder here; name it with `anabranch share --data PATH`")
    elif task.name not in BUILT_IN:
        raise UsageError(f"{what}: a custom task can share only a single file; {_BY_HAND}")
    elif task.name == "hf" and (
        is_repository(place) or any(map(options.get, ("data_config", "split", "eval_split")))
    ):
        raise UsageError(f"{what}: a dataset repository with configs or splits cannot be shared; {_BY_HAND}")
    elif options.get("chat"):
        files = record_files(place)
    else:
        files = text_files(place, str(options.get("column") or ""), str(options.get("encoding") or ""))
    size = sum(file.stat().st_size for file in files)
    if size > MAX_BYTES:
        raise UsageError(
            f"{what} has {size_text(size)}, and at most {size_text(MAX_BYTES)} can be shared; {_BY_HAND}"
        )
    return files


async def _upload(redis: Redis, keys: Keys, source: str, place: Path, files: list[Path]) -> SharedArchive:
    is_folder = files != [place]
    chunks = []
    with tempfile.TemporaryFile() as packed:
        await asyncio.to_thread(_pack, place if is_folder else place.parent, files, packed)
        packed.seek(0)
        while chunk := packed.read(CHUNK_BYTES):
            chunks.append(digest_of(chunk))
            await redis.set(keys.data_chunk(chunks[-1]), chunk)
        return SharedArchive(source=source, is_folder=is_folder, size_bytes=packed.tell(), chunks=chunks)


def _pack(root: Path, files: list[Path], packed: IO[bytes]) -> None:
    """Write an archive without timestamps, so that sharing the same data again keeps the workers' caches valid."""
    with zipfile.ZipFile(packed, "w") as archive:
        for file in files:
            entry = zipfile.ZipInfo(file.relative_to(root).as_posix())
            entry.compress_type = zipfile.ZIP_DEFLATED
            if entry.filename.encode(errors="replace").decode() != entry.filename:
                raise UsageError(f"the file name {str(file)!r} is not UTF-8: rename the file to share it")
            with file.open("rb") as source, archive.open(entry, "w") as target:
                shutil.copyfileobj(source, target)
