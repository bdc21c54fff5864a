"""Resolves the argument of `export` and `sample` to a checkpoint that this machine can read."""

from __future__ import annotations

import json
import logging
import os
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from anabranch._util.values import size_text
from anabranch._version import VERSION
from anabranch.admin.operate import obeyed, operator, status
from anabranch.admin.remote_checkpoints import download_checkpoint, list_remote
from anabranch.checkpoints.listing import Listed, best_of, list_checkpoints
from anabranch.checkpoints.reading import FORMAT
from anabranch.errors import AnabranchError, CheckpointError, UsageError
from anabranch.host.run_setup.run_directory import has_begun
from anabranch.host.up import at_rest
from anabranch.orchestrator.core.timelines import number_of
from anabranch.orchestrator.model.version import Version
from anabranch.orchestrator.reporting.event_log import FILE_NAME
from anabranch.orchestrator.storage.checkpoints import Checkpoints, RunCopy
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.keys import Keys
from anabranch.queue.protocol.records import no_such_run, read_run, read_view
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.log_lines import Waiting, part_of
from anabranch.workers.member.versions.final_model import fetch_fragment

log = logging.getLogger("anabranch.export")

Progress = tuple[int, int]  # the number of the timeline, and tokens

_NOTHING: Progress = (-1, 0)
_TAIL_BYTES = 1 << 20


def announce_best(found: Listed) -> str:
    """Log the result of the best checkpoint, and return its location."""
    if found.loss is None:
        result = ("score", found.score)
    else:
        result = ("held-out loss", found.loss)
    log.info("the best checkpoint has a %s of %.4f, at %s tokens", *result, f"{found.tokens:,}")
    return found.location


async def download(url: RunUrl, scratch: Path, *, use_best: bool) -> Path:
    """Download a run's current or best model into the folder `scratch`.

    A checkpoint is preferred for the current one, because merges can replace a version on the server faster than a
    slow link downloads it.
    """
    if use_best:
        best = best_of(await list_remote(url), f"run {url.run}")
        return await download_checkpoint(url, announce_best(best), scratch)
    if url.invitation is None and (await status(url))["leader"]:
        try:
            return await download_checkpoint(url, await _checkpoint(url), scratch)
        except AnabranchError as error:
            log.warning("reading the model from the server instead of a checkpoint: %s", error)
    return await _from_server(url, scratch)


async def current(url: RunUrl, directory: str, scratch: Path) -> str | Path:
    """Return the current model of a run directory whose server is at `url`, from a new checkpoint if possible."""
    shown = await status(url)
    if not shown.get("tokens") and (not shown["leader"] or shown["phase"] == "starting"):
        return directory
    try:
        if shown["leader"]:
            written = await _checkpoint(url)
            if any(checkpoint.location == written for checkpoint in list_checkpoints(directory)):
                return directory
        elif _saved(directory) >= (number_of(shown["timeline"]), shown["tokens"]):
            return directory
    except AnabranchError as error:
        log.warning("%s", error)
    log.warning("%s has no checkpoint of the current model: reading it from the server", directory)
    return await _from_server(url, scratch)


async def current_at_rest(folder: Path, run: str, scratch: Path) -> str | Path:
    """Like `current` while `up` is not running.

    Its server is started briefly, unless the event log shows that the newest checkpoint has the last merge.
    """
    merged = _last_merge(folder)
    if merged is not None and _saved(str(folder)) >= merged:
        return folder
    remedy = "to export an older model, name one of `anabranch checkpoints`"
    if merged is None:
        if not has_begun(folder):  # The checkpoints are all that this folder has.
            return folder
        log.info("the event log does not show the last merge: opening the server's data")
    else:
        problem = f"the run merged {merged[1]:,} tokens, more than any checkpoint has"
        if not has_begun(folder):  # Its server is not an embedded one.
            raise CheckpointError(f"{problem}, and its server cannot be read. Start that server; {remedy}")
        log.warning("%s: opening the server's data", problem)
    try:
        async with at_rest(folder, run) as url:
            # After a power failure, the server's data can be older than the checkpoints.
            if await _progress_on_server(url) <= _saved(str(folder)):
                return folder
            return await _from_server(url, scratch)
    except (AnabranchError, OSError) as error:
        raise CheckpointError(f"{error}; {remedy}") from None


async def _progress_on_server(url: RunUrl) -> Progress:
    async with operator(url) as redis:
        view = await read_view(redis, Keys(url.run), 0, 0)
    if view is None or not view.head.tokens:
        return _NOTHING
    return number_of(view.head.timeline), view.head.tokens


def _saved(directory: str) -> Progress:
    """Return how far the newest checkpoint is. A checkpoint's name ends with its timeline."""
    try:
        return max(
            (number_of(checkpoint.name.partition("-")[2]), checkpoint.tokens)
            for checkpoint in list_checkpoints(directory)
        )
    except CheckpointError, ValueError:
        return _NOTHING


def _last_merge(folder: Path) -> Progress | None:
    """Return how far the last merge, or lockstep's last snapshot, near the end of the event log got."""
    with suppress(FileNotFoundError), (folder / FILE_NAME).open("rb") as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
        for line in reversed(file.readlines()):
            with suppress(ValueError, LookupError, TypeError, AttributeError):  # The line may be cut off.
                event = json.loads(line)
                if event["kind"] in ("merged", "job"):
                    return number_of(event["timeline"]), int(event["tokens"])
    return None


async def _checkpoint(url: RunUrl) -> str:
    """Have a checkpoint written, and return its location on the synchronizer's machine."""
    return str((await obeyed(url, "checkpoint", log.info))["where"])


async def _from_server(url: RunUrl, scratch: Path) -> Path:
    """Read the latest version of each fragment, as any member may. Every payload is checked against its digest."""
    keys = Keys(url.run)
    waiting = Waiting()
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(operator(url))
        record = await read_run(redis, keys)
        if record is None:
            raise UsageError(await no_such_run(redis, url.run))
        layout = record.layout
        if layout is None or (view := await read_view(redis, keys, len(layout.fragments), 0)) is None:
            raise CheckpointError(f"run {url.run} has no model yet: start a worker")
        connection = RunConnection.to(url, "export")
        connection.close_with(stack)
        sizes = [4 * fragment.size for fragment in layout.fragments]
        versions = list[Version]()
        log.info("downloading the model from the server: %s", size_text(sum(sizes)))
        for fragment in layout.fragments:
            waiting.on("the model", part_of(sizes, [i < fragment.index for i in range(len(sizes))], waiting.waited_s))
            versions.append(Version(await fetch_fragment(fragment, connection), None, {}, fragment.exact))
    manifest = {
        "format": FORMAT,
        "release": VERSION,
        "run": url.run,
        "timeline": view.head.timeline,
        "tokens": view.head.tokens,
        "versions": [fragment.version for fragment in view.fragments],
        "heldout": None,
        "layout": layout.to_wire(),
        "description": dict(record.description),
        "spec": record.spec.model_dump(mode="json"),
    }
    return Path(await Checkpoints(scratch, 1).write(RunCopy(manifest, layout, tuple(versions), b"")))
