"""Uploads the best checkpoint at the end of a job, for scripts that load their best model."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from anabranch._util.loops import in_daemon_thread
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError, PayloadError, ServerError
from anabranch.merge.codecs import encode
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.events import BestPublished
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import Claim, pack

log = logging.getLogger("anabranch.checkpoint")

TTL_S = 3600.0  # longer than a finished job waits for its workers


async def publish_best(context: Context, blobs: RedisBlobs, answer: Callable[[BestPublished], None]) -> None:
    """Call this once the checkpoints' scores are stored."""
    if context.checkpoints is not None:
        listed = context.checkpoints.listed
    else:
        listed = []
    best = next((checkpoint for checkpoint in listed if checkpoint.best), None)
    if best is None:
        answer(BestPublished(None, "the run has no evaluated checkpoint"))
        return

    async def upload(data: memoryview, codec: str) -> Claim:
        put = partial(blobs.put, SYNCHRONIZER, data, codec, TTL_S)
        return await context.persist(put, "upload the best checkpoint", bounded=False)

    try:
        restored = await in_daemon_thread(partial(read_checkpoint, best.location, momenta=False))
        claims = [await upload(encode("fp32", theta), "fp32") for theta in restored.thetas]
        answer(BestPublished(await upload(memoryview(pack([claim.model_dump() for claim in claims])), "msgpack")))
    except (OSError, CheckpointError, PayloadError, ServerError) as error:
        # The error may name the host's folders, which an invited worker need not know.
        log.warning("the best checkpoint could not be sent to the workers: %s", error)
        answer(BestPublished(None, f"{type(error).__name__}; see the synchronizer's log"))
