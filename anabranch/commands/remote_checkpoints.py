"""Lists and downloads a run's checkpoints through its server (`queue/protocol/checkpoint_transfer.py`)."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import secrets
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from redis.exceptions import NoPermissionError

from anabranch._util.values import size_text
from anabranch.checkpoints.listing import Listed
from anabranch.checkpoints.place import MANIFEST
from anabranch.checkpoints.reading import MOMENTUM, STATE, THETA, is_readable, too_new
from anabranch.commands.operate import operator
from anabranch.errors import CheckpointError, UsageError
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.checkpoint_transfer import DATA, END, Request
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import no_such_run, read_run
from anabranch.workers.member.log_lines import Waiting, part_of

if TYPE_CHECKING:
    from redis.asyncio import Redis

log = logging.getLogger("anabranch.export")

MESSAGE_S = 60.0  # A request is repeated if a part of its reply takes longer.
ATTEMPTS = 5
RETRY_S = 1.0
_OWNER_ONLY = "only the owner's URL can read the run's checkpoints; `export` and `sample` work without --best"


async def list_remote(url: RunUrl) -> list[Listed]:
    """List the checkpoints that the run's synchronizer keeps. Raises `CheckpointError` if it has none."""
    if url.invitation is not None:
        raise UsageError(_OWNER_ONLY)
    async with operator(url) as redis:
        if await read_run(redis, keys := Keys(url.run)) is None:
            raise UsageError(await no_such_run(redis, url.run))
        rows = json.loads(await _ask(redis, keys))
    if not rows:
        raise CheckpointError(f"run {url.run} has no checkpoints yet: `anabranch checkpoint` writes one")
    return [Listed(**{field: row[field] for field in Listed._fields if field in row}) for row in rows]


async def download_checkpoint(url: RunUrl, location: str, folder: Path) -> Path:
    """Download and verify a checkpoint's model into `folder`, and return it as a checkpoint.

    Its other files are left empty, because only resuming a run needs them.
    """
    keys, target = Keys(url.run), folder / "checkpoint"
    target.mkdir()
    async with operator(url) as redis:
        text = b""
        while part := await _ask(redis, keys, location=location, file=MANIFEST, offset=len(text)):
            text += part
        if not is_readable(manifest := json.loads(text)):
            raise too_new(location, manifest)
        entry = manifest["files"][THETA]
        log.info("downloading %s: %s", location, size_text(entry["bytes"]))
        if await _download(redis, keys, location, entry["bytes"], target / THETA) != entry["sha256"]:
            raise CheckpointError(f"{location}: {THETA} is damaged: its SHA-256 does not match {MANIFEST}")
    log.info("verified its SHA-256, %s", entry["sha256"])
    empty = {"sha256": hashlib.sha256().hexdigest(), "bytes": 0}
    manifest["files"] = {THETA: entry, MOMENTUM: empty, STATE: empty}
    for name, data in ((MOMENTUM, b""), (STATE, b""), (MANIFEST, json.dumps(manifest).encode())):
        (target / name).write_bytes(data)
    return target


async def _download(redis: Redis, keys: Keys, location: str, size: int, path: Path) -> str:
    """Download the model file, and return its SHA-256."""
    digest, waiting = hashlib.sha256(), Waiting()
    with path.open("wb") as file:  # Nothing else runs on this loop.
        while (done := file.tell()) < size:
            waiting.on("the model", part_of([done, size - done], [True, False], waiting.waited_s))
            if not (part := await _ask(redis, keys, location=location, file=THETA, offset=done)):
                break
            digest.update(part)
            file.write(part)
    return digest.hexdigest()


async def _ask(redis: Redis, keys: Keys, **request: Any) -> bytes:
    """Send a request, and repeat it if a connection breaks or the synchronizer is between two terms."""
    for _ in range(ATTEMPTS - 1):
        with suppress(*OUTAGE):
            if (reply := await _ask_once(redis, keys, request)) is not None:
                return reply
        await asyncio.sleep(RETRY_S)
    if (reply := await _ask_once(redis, keys, request)) is None:
        raise CheckpointError(f"no synchronizer of release 0.5.0 or newer leads run {keys.run}: start or upgrade it")
    return reply


async def _ask_once(redis: Redis, keys: Keys, details: dict[str, Any]) -> bytes | None:
    """Return the reply, or None if nobody listens. Its own channel keeps it apart from late replies to others."""
    request, parts = Request(client=secrets.token_hex(8), **details), list[bytes]()
    pubsub = redis.pubsub()
    try:
        await pubsub.subscribe(keys.checkpoint_replies(request.client))
        while (message := await pubsub.get_message(timeout=MESSAGE_S)) is not None:
            if message["type"] == "subscribe":
                if not await redis.publish(keys.checkpoint_requests, request.model_dump_json()):
                    return None
                continue
            kind, data = message["data"][:1], message["data"][1:]
            if kind == END:
                return b"".join(parts)
            if kind != DATA:
                raise CheckpointError(f"the synchronizer reports: {data.decode(errors='replace')}")
            parts.append(data)
        raise TimeoutError
    except NoPermissionError:
        raise UsageError(_OWNER_ONLY) from None
    finally:
        with suppress(*OUTAGE):
            await pubsub.aclose()  # type: ignore[no-untyped-call]
