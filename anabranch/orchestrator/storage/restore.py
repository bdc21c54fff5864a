"""`anabranch restore`: replace a run on the server with a checkpoint, under a new timeline."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack, suppress

from anabranch._util.loops import end_tasks
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import UsageError
from anabranch.orchestrator.core.events import Returned
from anabranch.orchestrator.core.port import Core
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.storage.batch_writer import BatchWriter
from anabranch.orchestrator.storage.loading import put_back
from anabranch.orchestrator.storage.stored_run import make_room, read_stored
from anabranch.queue.client.connection import connect, plainly
from anabranch.queue.client.durability import NotStored, confirm_appended
from anabranch.queue.client.preflight import check_server
from anabranch.queue.client.retries import STALL
from anabranch.queue.client.scripts import FencedWriter
from anabranch.queue.client.url import RunUrl
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import read_event_log
from anabranch.spec import parse_stored

LEASE_S = 600.0  # excludes other leaders until the restore ends


async def _keep_lease(writer: FencedWriter) -> None:
    while True:
        await asyncio.sleep(LEASE_S / 3)
        with suppress(*STALL):  # The upload reports the same outage.
            await writer.renew(LEASE_S)


async def restore(url: RunUrl, where: str, *, force: bool = False) -> str:
    """Write the checkpoint at `where` into the server; return a summary.

    `UsageError` while a synchronizer leads the run, or if the server holds a model of it already and not `force`.
    """
    copy = await asyncio.to_thread(read_checkpoint, where)
    keys = Keys(url.run)
    async with AsyncExitStack() as stack:
        redis = connect(url, name="anabranch-restore")
        stack.push_async_callback(redis.aclose)
        info = await check_server(redis, url)
        stack.enter_context(plainly(url))
        writer = FencedWriter(redis, keys, f"restore-{secrets.token_hex(4)}")
        holder = await writer.acquire(LEASE_S)
        if holder is not None:
            raise UsageError(f"run {url.run!r} is led by {holder.owner}: stop its synchronizer first, then restore")
        stack.push_async_callback(writer.renew, 0)
        keeping = asyncio.create_task(_keep_lease(writer), name="keep lease")  # a large model takes longer to upload
        stack.push_async_callback(end_tasks, keeping)
        nonce = secrets.token_hex(4)
        stored = await read_stored(redis, keys, None, nonce, 0.0)
        if stored.state.initialized and not force:
            raise UsageError(
                f"the server holds run {url.run!r} with {stored.state.tokens:,} tokens applied; --force replaces it "
                f"with {copy.location} ({copy.tokens:,} tokens)"
            )
        spec = parse_stored({**copy.manifest["spec"], "name": url.run})
        if stored.damage is not None:
            await make_room(redis, writer, keys, damaged=True)
        global_model = GlobalModel(spec, RedisBlobs(redis, keys), copy.layout)
        stack.callback(global_model.close)
        loaded = await put_back(global_model, global_model.upload, stored, copy, nonce, 0.0, reopen=True)
        event_log = EventLog(None)
        event_log.catch_up(await read_event_log(redis, keys, 0))
        core = Core(loaded.state)
        batch_writer = BatchWriter(keys, core, global_model, event_log, loaded.record, loaded.history)
        reason = f"restored manually from {copy.location}, {copy.tokens:,} tokens applied"
        opening = batch_writer.opening(info.get("run_id"), loaded.restored, loaded.broadcast, loaded.replaced)
        core.step(Returned(reason), 0.0)
        batch = core.take(everything=True)
        assert batch is not None
        transaction, _ = batch_writer.describe(batch, 0.0, opening)
        await writer.write(transaction)
        try:
            await confirm_appended(redis)
        except NotStored as error:
            raise NotStored(f"{error}, so the restore may not last; free disk space and repeat it") from None
    return f"run {url.run}: {reason}; timeline {core.state.timeline}"
