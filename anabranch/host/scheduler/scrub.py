"""`anabranch scrub`: removes from a run directory what the workers of releases up to 0.8 have sent without need.

Every step can be repeated, so an interrupted command is completed by the next. The jobs' models stay as they are.
This is the only module of the host that matches sentences, since the records of those releases have nothing else.
"""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import zlib
from collections.abc import Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from anabranch.checkpoints import listing, reading
from anabranch.checkpoints.location import Place, open_place
from anabranch.checkpoints.lookup import left_behind, location_of
from anabranch.errors import CheckpointError, MalformedMessage, ServerError
from anabranch.host.run_setup.run_directory import RunDirectory
from anabranch.host.scheduler import records
from anabranch.host.up import at_rest
from anabranch.identity.disclosure.keys import key_of
from anabranch.identity.disclosure.outlines import sealed
from anabranch.identity.disclosure.references import References, is_reference
from anabranch.identity.disclosure.schema import texts_in
from anabranch.identity.machine import SCRIPT
from anabranch.orchestrator.replay import journal
from anabranch.orchestrator.reporting import tape
from anabranch.queue.client.connection import connect
from anabranch.queue.protocol.host import Outline
from anabranch.queue.protocol.keys import CORE_FIELD, STATUS_FIELD, Keys
from anabranch.queue.protocol.messages import ANY_DATASET, pack, unpack
from anabranch.queue.protocol.record_changes import NEW_PREFIX, latest
from anabranch.queue.server import aof

if TYPE_CHECKING:
    from redis.asyncio import Redis

_ERROR_TEXT = re.compile(r"( left: \w+): .*", re.DOTALL)
_UNKEYED = re.compile(r"data( on \d+ ranks)?|outline( .*)?")
_RECORD = re.compile(r"passed .*|resumed state")
_POLL_INTERVAL_S = 0.05


async def scrub(directory: Path, run: str) -> int:
    """Scrub the server's data and all files.

    Return the number of checkpoints that were rewritten. Raises `UsageError` while `up` uses the directory.
    """
    async with at_rest(directory, run) as url, aclosing(connect(url, name="anabranch-scrub")) as redis:
        jobs = await asyncio.to_thread(records.read_all, directory)
        current = Scrubber(jobs[-1].outlines if jobs else [])
        await _scrub_server(redis, Keys(run), current)
        return await asyncio.to_thread(_scrub_files, directory, jobs, current)


async def _scrub_server(redis: Redis, keys: Keys, scrubber: Scrubber) -> None:
    fields: Any = await redis.hgetall(keys.state)
    core = latest(fields, CORE_FIELD)
    if core is not None:
        await redis.hset(keys.state, CORE_FIELD, scrubber.core(core))
    await redis.hdel(keys.state, NEW_PREFIX + CORE_FIELD, STATUS_FIELD, NEW_PREFIX + STATUS_FIELD)
    for pattern in (keys.visit("*"), keys.answer("*"), keys.progress("*"), f"{keys.prefix}*:damaged"):
        async for key in redis.scan_iter(pattern):
            await redis.unlink(key)
    # An inbox may still have unmerged updates, whose examples the job trains again.
    for stream in [keys.broadcast, keys.tape, *[key async for key in redis.scan_iter(keys.contributions("*"))]]:
        await redis.xtrim(stream, 0, approximate=False)
    await redis.bgrewriteaof()  # The append-only file has every earlier value.
    info = await redis.info("persistence")
    while info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]:
        await asyncio.sleep(_POLL_INTERVAL_S)
        info = await redis.info("persistence")
    if info["aof_last_bgrewrite_status"] != "ok":
        raise ServerError("the server could not rewrite its file, as on a full disk: make room, and scrub again")


def _scrub_files(directory: Path, jobs: list[records.JobRecord], current: Scrubber) -> int:
    """The outlines come last, because their digests give the keys for the rest."""
    folders = {records.folder_of(directory, job.number): Scrubber(job.outlines) for job in jobs if job.closed}
    try:
        _remove_unused_server_files(directory / "data")
        count = _scrub_folder(directory, current)
        for folder, scrubber in folders.items():
            count += _scrub_folder(folder, scrubber)
    except OSError as error:
        raise CheckpointError(f"{directory} is not scrubbed completely: {error}. Fix that, and scrub again") from None
    for job in jobs:
        if not all(outline.key for outline in job.outlines):
            outlines = [sealed(outline) for outline in job.outlines]
            records.write(directory, job.model_copy(update={"outlines": outlines, "change": ""}))
    return count


def _remove_unused_server_files(data: Path) -> None:
    """The server deletes its old files only in the background, and a repair leaves a copy."""
    entries = "".join(file.read_text() for file in (data / aof.FOLDER).glob("*.manifest")).splitlines()
    old = [data / aof.FOLDER / entry.split()[1] for entry in entries if entry.endswith(" type h")]
    for file in [*old, *data.glob("damaged-*")]:
        file.unlink(missing_ok=True)


def _scrub_folder(folder: Path, scrubber: Scrubber) -> int:
    place = open_place(location_of(folder))
    checkpoints = [*left_behind(folder, place), *((place, name) for name in place.names())]
    count = 0
    for its_place, name in checkpoints:
        if _scrub_checkpoint(its_place, name, scrubber):
            count += 1
    if (folder / journal.FOLDER).exists():
        shutil.rmtree(folder / journal.FOLDER)
    state = folder / records.STATE
    if state.exists():
        RunDirectory(folder).write_bytes(records.STATE, scrubber.state(state.read_bytes()))
    for name in tape.NAMES:
        if (folder / name).exists():
            lines = (folder / name).read_bytes().splitlines()
            RunDirectory(folder).write_bytes(name, b"".join(map(_scrubbed_event, lines)))
    return count


def _scrub_checkpoint(place: Place, name: str, scrubber: Scrubber) -> bool:
    try:
        with place.open(name, reading.STATE) as file:
            state = file.read()
        scrubbed = scrubber.state(state)
        is_changed = scrubbed != state
        if is_changed:
            listing.replace_state(place, name, scrubbed)
    except (CheckpointError, FileNotFoundError, MalformedMessage) as error:
        raise CheckpointError(f"{place.location(name)} is damaged ({error}): delete it, and scrub again") from None
    return is_changed


def _scrubbed_event(line: bytes) -> bytes:
    with suppress(ValueError):  # A crash may have cut the last line.
        return json.dumps(_without_error_texts(json.loads(line))).encode() + b"\n"
    return b""


def _without_error_texts(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_error_texts(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_without_error_texts, value))
    if isinstance(value, str):
        return _ERROR_TEXT.sub(r"\1", value)
    return value


class Scrubber:
    """Removes private data that old releases have sent from the stored state of the job with these outlines."""

    def __init__(self, outlines: Sequence[Outline]) -> None:
        self._is_sealed = bool(outlines) and all(outline.key for outline in outlines)
        self._own_data = any(outline.own_data for outline in outlines)
        self._references = References(key_of(outlines[0].code.get(SCRIPT, "") if outlines else "", ""), set, list)

    def state(self, data: bytes) -> bytes:
        """Scrub a checkpoint's state. A job without a model has stored nothing."""
        if not data:
            return data
        stored = unpack(data)
        return pack(stored | {"core": self.core(stored["core"])})

    def core(self, data: bytes) -> bytes:
        record = _without_error_texts(unpack(data))
        state = record["state"]
        job = state.get("job")
        if job and job["recipe"]["steps"] and not self._is_sealed:
            if job["dataset_items"] > 1:  # The fingerprint of a stream says nothing about its content.
                state["data"]["fingerprint"] = ANY_DATASET
            job["facts"] = [self._page_of_facts(page) for page in job.get("facts", [])]
        return pack(record)

    def _page_of_facts(self, page: dict[str, bytes]) -> dict[str, bytes]:
        return {key: pack(self._fact(key, unpack(data))) for key, data in page.items() if not _UNKEYED.fullmatch(key)}

    def _fact(self, key: str, value: Any) -> Any:
        """A worker that comes late passes through the epochs whose records have lost something."""
        if key.startswith("evaluation"):
            if isinstance(value, dict):
                return _numbers(value)
            return [[event, _numbers(metrics)] for event, metrics in value]
        if not _RECORD.fullmatch(key) or len(value) < 3:
            return value
        effects = unpack(zlib.decompress(value[2]))
        kept = list(filter(self._may_stay, effects.get("values", [])))
        if key != "resumed state" and (kept != effects.get("values") or "built" in effects):
            effects["built"] = "variables whose record was scrubbed"
        files = [
            file if len(file) > 2 else [self._references.of(file[0]), file[1], ""]
            for file in effects.get("files", [])
        ]
        return [*value[:2], zlib.compress(pack(effects | {"values": kept, "files": files}))]

    def _may_stay(self, change: list[Any]) -> bool:
        """Below a variable, a record of 0.8 does not tell an attribute from the key of a dictionary."""
        path, _, *values = change
        is_setting = path[0] in ("optimizer", "scheduler", "ema")
        texts = list(texts_in(values))
        if not is_setting and path[-1] != "training":
            texts += texts_in(path[2:])
        has_text = any(text not in ("list", "tuple", "dict", "tensor") and not is_reference(text) for text in texts)
        return not has_text and (is_setting or not self._own_data)


def _numbers(metrics: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metrics.items() if not list(texts_in(value))}
