"""Serves the list of checkpoints and their models to the run's owner (`queue/protocol/checkpoint_transfer.py`)."""

from __future__ import annotations

import asyncio
import json
import logging
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, BinaryIO

from pydantic import ValidationError

from anabranch._util.loops import in_daemon_thread
from anabranch.checkpoints.location import MANIFEST
from anabranch.checkpoints.reading import THETA
from anabranch.errors import AnabranchError, CheckpointError
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.storage.checkpoints import NO_LOCATION
from anabranch.queue.client.connection import OUTAGE
from anabranch.queue.client.retries import LONGEST_S, REPLY_S, STALL
from anabranch.queue.protocol.checkpoint_transfer import (
    DATA,
    END,
    ERROR,
    MESSAGE_BYTES,
    REPLY_BYTES,
    CheckpointRequest,
)

if TYPE_CHECKING:
    from redis.asyncio import Redis
    from redis.asyncio.client import PubSub

log = logging.getLogger("anabranch.checkpoint")

IDLE_S = 60.0  # after which an open file is closed and the connection is checked


class CheckpointService:
    """Serves the list of checkpoints and their files to the run's owner, one request at a time.

    The last file stays open, so that pruning does not cut a download short.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._files = ExitStack()
        self._open: tuple[tuple[str, str], BinaryIO] | None = None

    async def serve(self) -> None:
        """Run until cancelled. No failure here may end the term."""
        redis = self._context.open("checkpoints")
        while True:
            pubsub = redis.pubsub()
            try:
                await pubsub.subscribe(self._context.keys.checkpoint_requests)
                await self._listen(redis, pubsub)
            except (AnabranchError, *STALL) as error:
                log.debug("checkpoints cannot be served: %s", error)
                await asyncio.sleep(LONGEST_S)
            finally:
                self._close()
                with suppress(*OUTAGE):
                    await pubsub.aclose()

    async def _listen(self, redis: Redis, pubsub: PubSub) -> None:
        """Answer requests until the connection is dead."""
        while True:
            message = await pubsub.get_message(timeout=IDLE_S)
            if message is None:
                self._close()
                await pubsub.ping()
                message = await pubsub.get_message(timeout=REPLY_S)
                if message is None:
                    return
            if message["type"] == "message":
                with suppress(ValidationError):
                    await self._answer(redis, CheckpointRequest.model_validate_json(message["data"]))

    async def _answer(self, redis: Redis, request: CheckpointRequest) -> None:
        try:
            data = await in_daemon_thread(lambda: self._read(request))
            reply = [*(DATA + data[at : at + MESSAGE_BYTES] for at in range(0, len(data), MESSAGE_BYTES)), END]
        except Exception as error:  # The clients of object stores have exceptions of their own.
            self._close()
            reply = [ERROR + str(error).encode(errors="replace")]
        for message in reply:
            async with asyncio.timeout(REPLY_S):
                await redis.publish(self._context.keys.checkpoint_replies(request.client), message)

    def _read(self, request: CheckpointRequest) -> bytes:
        checkpoints = self._context.checkpoints
        if checkpoints is None:
            raise CheckpointError(NO_LOCATION)
        if not request.location:
            return json.dumps([checkpoint._asdict() for checkpoint in checkpoints.everywhere()]).encode()
        wanted = request.location, request.file
        if self._open is None or self._open[0] != wanted:
            self._close()
            if request.file not in (MANIFEST, THETA) or (found := checkpoints.find(request.location)) is None:
                raise CheckpointError(f"{request.location} has no {request.file}; a newer one may have replaced it")
            self._open = wanted, self._files.enter_context(found[0].open(found[1], request.file))
        file = self._open[1]
        file.seek(request.offset)
        return file.read(REPLY_BYTES)

    def _close(self) -> None:
        self._open = None
        with suppress(OSError):
            self._files.close()
