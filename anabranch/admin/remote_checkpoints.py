"""Lists and downloads a run's checkpoints through its server (`queue/protocol/checkpoint_transfer.py`)."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import secrets
from contextlib import aclosing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from redis.exceptions import NoPermissionError

from anabranch._util.values import size_text
from anabranch.admin.operate import operator
from anabranch.checkpoints.listing import Listed
from anabranch.checkpoints.location import MANIFEST
from anabranch.checkpoints.reading import MOMENTUM, STATE, THETA, is_readable, too_new
from anabranch.errors import CheckpointError, UsageError
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.checkpoint_transfer import DATA, END, CheckpointRequest
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import no_such_run, read_run
from anabranch.workers.member.log_lines import Waiting, part_of

if TYPE_CHECKING:
    from redis.asyncio import Redis
    from redis.asyncio.client import PubSub

log = logging.getLogger("anabranch.export")

MESSAGE_S = 60.0  # A request is repeated if a part of its reply takes longer.
ATTEMPTS = 5
RETRY_S = 1.0
_OWNER_ONLY = "only the owner's URL can read the run's checkpoints; `export` and `sample` work without --best"


async def list_remote(url: RunUrl) -> list[Listed]:
    """List the checkpoints that the run's synchronizer keeps. Raises `CheckpointError` if it has none."""
    if url.invitation is not None:
        raise UsageError(_OWNER_ONLY)
    async with operator(url) as redis, aclosing(_Client(redis, Keys(url.run))) as client:
        if await read_run(redis, Keys(url.run)) is None:
            raise UsageError(await no_such_run(redis, url.run))
        rows = json.loads(await client.ask())
    if not rows:
        raise CheckpointError(f"run {url.run} has no checkpoints yet: `anabranch checkpoint` writes one")
    return [Listed(**{field: row[field] for field in Listed._fields if field in row}) for row in rows]


async def download_checkpoint(url: RunUrl, location: str, folder: Path) -> Path:
    """Download and verify a checkpoint's model into `folder`, and return it as a checkpoint.

    Its other files are left empty, because only resuming a run needs them.
    """
    target = folder / "checkpoint"
    target.mkdir()
    async with operator(url) as redis, aclosing(_Client(redis, Keys(url.run))) as client:
        text = b""
        while part := await client.ask(location=location, file=MANIFEST, offset=len(text)):
            text += part
        manifest = json.loads(text)
        if not is_readable(manifest):
            raise too_new(location, manifest)
        entry = manifest["files"][THETA]
        log.info("downloading %s: %s", location, size_text(entry["bytes"]))
        if await _download(client, location, entry["bytes"], target / THETA) != entry["sha256"]:
            raise CheckpointError(f"{location}: {THETA} is damaged: its SHA-256 does not match {MANIFEST}")
    log.info("verified its SHA-256, %s", entry["sha256"])
    empty = {"sha256": hashlib.sha256().hexdigest(), "bytes": 0}
    manifest["files"] = {THETA: entry, MOMENTUM: empty, STATE: empty}
    for name, data in ((MOMENTUM, b""), (STATE, b""), (MANIFEST, json.dumps(manifest).encode())):
        (target / name).write_bytes(data)
    return target


async def _download(client: _Client, location: str, size: int, path: Path) -> str:
    """Download the model file, and return its SHA-256."""
    digest = hashlib.sha256()
    waiting = Waiting()
    with path.open("wb") as file:  # Nothing else runs on this loop.
        while (done := file.tell()) < size:
            waiting.on("the model", part_of([done, size - done], [True, False], waiting.waited_s))
            part = await client.ask(location=location, file=THETA, offset=done)
            if not part:
                break
            digest.update(part)
            file.write(part)
    return digest.hexdigest()


class _Client:
    """Requests checkpoints from the synchronizer over pub/sub, one at a time, and stays subscribed in between."""

    def __init__(self, redis: Redis, keys: Keys) -> None:
        self._redis = redis
        self._keys = keys
        self._pubsub: PubSub | None = None
        self._name = ""

    async def ask(self, **details: Any) -> bytes:
        """Return the reply. The request is repeated if a connection breaks or the synchronizer is between terms."""
        for _ in range(ATTEMPTS - 1):
            with suppress(*OUTAGE):
                reply = await self._ask_once(details)
                if reply is not None:
                    return reply
            await self.aclose()  # A new channel keeps a late reply apart from the next one.
            await asyncio.sleep(RETRY_S)
        reply = await self._ask_once(details)
        if reply is None:
            raise CheckpointError(f"no synchronizer leads run {self._keys.run}: start one")
        return reply

    async def aclose(self) -> None:
        pubsub = self._pubsub
        self._pubsub = None
        if pubsub is None:
            return
        with suppress(*OUTAGE):
            connection: Any = pubsub.connection
            if connection is not None:  # `aclose` would leave the TLS shutdown unfinished.
                await connection.disconnect()
        with suppress(*OUTAGE):
            await pubsub.aclose()

    async def _subscribed(self) -> PubSub:
        if self._pubsub is None:
            self._name = secrets.token_hex(8)
            self._pubsub = self._redis.pubsub()
            try:
                await self._pubsub.subscribe(self._keys.checkpoint_replies(self._name))
                await _next_message(self._pubsub, "subscribe")
            except NoPermissionError:
                raise UsageError(_OWNER_ONLY) from None
        return self._pubsub

    async def _ask_once(self, details: dict[str, Any]) -> bytes | None:
        """Return the reply, or None if nobody listens."""
        pubsub = await self._subscribed()
        parts = list[bytes]()
        request = CheckpointRequest(client=self._name, **details)
        if not await self._redis.publish(self._keys.checkpoint_requests, request.model_dump_json()):
            return None
        while (message := await _next_message(pubsub, "message"))[:1] == DATA:
            parts.append(message[1:])
        if message != END:
            raise CheckpointError(f"the synchronizer reports: {message[1:].decode(errors='replace')}")
        return b"".join(parts)


async def _next_message(pubsub: PubSub, kind: str) -> Any:
    message = await pubsub.get_message(timeout=MESSAGE_S)
    if message is None:
        raise TimeoutError
    if message["type"] != kind:  # The client library has reconnected, so messages may be missing.
        raise ConnectionResetError("the connection was lost")
    return message["data"]
