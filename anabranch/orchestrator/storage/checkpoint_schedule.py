"""Scheduling of one term's checkpoints, which are written in the background."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from anabranch._util.loops import in_daemon_thread
from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError, PayloadError, ServerError
from anabranch.merge.codecs import encode
from anabranch.orchestrator.context import Context
from anabranch.orchestrator.core.events import BestPublished, Event, Saved
from anabranch.orchestrator.core.job import scores
from anabranch.orchestrator.core.state import State
from anabranch.orchestrator.model.global_model import GlobalModel
from anabranch.orchestrator.storage.checkpoints import NO_LOCATION, NO_MODEL, Checkpoints, RunCopy
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import Claim, pack
from anabranch.spec import RunSpec

log = logging.getLogger("anabranch.checkpoint")

DAY_S = 86_400
BUDGET_SHARE = 0.8  # of the write budget, at most
BEST_TTL_S = 3600.0  # longer than a finished job waits for its workers


def checkpoint_bytes(spec: RunSpec, size: int) -> int:
    """Return the bytes that a checkpoint writes to a local disk, where unused momentum is a sparse file."""
    return size * (8 if spec.merge.outer_momentum else 4)


def interval_s(spec: RunSpec, size: int, budget: float, pinned: frozenset[str]) -> float | None:
    """Return `checkpoint.every_s`, whose default is lengthened to fit a `budget` in bytes per day (0: unlimited)."""
    every_s = spec.checkpoint.every_s
    if every_s is None or not budget or "checkpoint.every_s" in pinned:
        return every_s
    return max(every_s, DAY_S * checkpoint_bytes(spec, size) / (BUDGET_SHARE * budget))


@dataclass(eq=False, repr=False)
class CheckpointSchedule:
    context: Context
    events: asyncio.Queue[Event]
    run_copy: Callable[[], RunCopy | None]  # captures the current state, or returns None without a model
    global_model: GlobalModel
    _running: set[asyncio.Task[None]] = field(default_factory=set, init=False)
    _last_location: str | None = field(default=None, init=False)  # the last result; None: none yet
    _stand_ins: dict[int, int] = field(default_factory=dict, init=False)  # tokens, by those of a lost checkpoint

    def begin(self, command: str = "", *, last: bool = False) -> None:
        """Begin a checkpoint of this moment, if there is a model and a place for it. The core is told (`Saved`)."""
        run_copy = self.run_copy()
        needed: AbstractAsyncContextManager[None] = nullcontext()
        if run_copy is not None and self.context.checkpoints is not None:
            needed = self.global_model.store.reading(run_copy.versions)
        self._track(self.context.spawn(self._save(run_copy, needed, command, last), "checkpoint"))

    def score(self, tokens: int, loss: float | None, score: float | None) -> None:
        checkpoints = self.context.checkpoints
        if checkpoints is not None:
            write = partial(checkpoints.score, self._stand_ins.get(tokens, tokens), loss, score)
            self._afterwards(write, "store a checkpoint's loss")

    def hold(self, state: State) -> None:
        """Keep the checkpoints that the scripts are evaluating from being pruned."""
        checkpoints = self.context.checkpoints
        if checkpoints is not None:
            checkpoints.awaited = frozenset(self._stand_ins.get(tokens, tokens) for tokens in scores.awaited(state))

    async def resume(self, state: State) -> None:
        """Finish the previous leader's part in the scripts' evaluations. Call it before any event is handled.

        If it died before the last checkpoint was complete, the current model is the closest one that is left.
        """
        checkpoints = self.context.checkpoints
        if checkpoints is None or not (evaluations := state.job_end.evaluations):
            return
        await checkpoints.refresh()
        written = [checkpoint.tokens for checkpoint in checkpoints.listed]
        newest = evaluations[-1].tokens
        moved = not written and len(evaluations) > 1  # The checkpoints are in a former location.
        if newest is not None and newest > max(written, default=-1) and not moved:
            self._stand_ins[newest] = state.tokens
        self.hold(state)
        for _ in range(max(bool(self._stand_ins), sum(evaluation.tokens is None for evaluation in evaluations))):
            self.begin()
        for evaluation in evaluations:
            if evaluation.ranked and evaluation.tokens is not None and evaluation.result is not None:
                _, loss, score = evaluation.result
                self.score(evaluation.tokens, loss, None if score == loss else score)

    def publish_best(self) -> None:
        publish = partial(publish_best, self.context, self.global_model.store.blobs, self.events.put_nowait)
        self._afterwards(publish, "publish the best checkpoint")

    def _afterwards(self, work: Callable[[], Awaitable[None]], name: str) -> None:
        """Begin work once the checkpoints and scores that are under way have been written."""
        earlier = set(self._running)

        async def wait_and_work() -> None:
            if earlier:
                await asyncio.wait(earlier)
            await work()

        self._track(self.context.spawn(wait_and_work(), name))

    def _track(self, task: asyncio.Task[None]) -> None:
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    def keep(self, every_s: Callable[[], float | None]) -> None:
        """Start a checkpoint every `every_s()` seconds, unless that is None."""
        self.context.spawn(self._keep(every_s), "keep checkpoints")

    async def finish(self) -> None:
        while self._running:
            await asyncio.wait(self._running)

    async def _keep(self, every_s: Callable[[], float | None]) -> None:
        if self.context.checkpoints is not None:
            await self.context.checkpoints.refresh()
        while (wait_s := every_s()) is not None:
            await asyncio.sleep(wait_s)
            next_s = every_s()
            if next_s != wait_s:
                log.info("checkpoints are written every %.0f s, to stay within --write-budget-gb", next_s)
            await self.finish()  # Each pending checkpoint holds a whole model in memory.
            self.begin()

    async def _save(
        self, run_copy: RunCopy | None, needed: AbstractAsyncContextManager[None], command: str, last: bool
    ) -> None:
        checkpoints = self.context.checkpoints
        where = ""
        reason = NO_MODEL if run_copy is None else NO_LOCATION
        nothing_to_write = checkpoints is None or run_copy is None
        if checkpoints is None or run_copy is None:
            if not command and not last:
                return  # Only requested checkpoints report this.
        else:
            where = await checkpoints.attempt(
                _write(checkpoints, run_copy, needed)
            )  # A failure never stops training.
            reason = checkpoints.failure or reason
        if command or last or where != self._last_location:  # Report an unchanged checkpoint only once.
            self.events.put_nowait(Saved(where, reason, command, last, nothing_to_write))
        self._last_location = where


async def _write(checkpoints: Checkpoints, run_copy: RunCopy, needed: AbstractAsyncContextManager[None]) -> str:
    async with needed:
        return str(await checkpoints.write(run_copy))


async def publish_best(context: Context, blobs: RedisBlobs, answer: Callable[[BestPublished], None]) -> None:
    """Upload the best checkpoint for the scripts that load it. Call this once the checkpoints' scores are stored."""
    if context.checkpoints is not None:
        listed = context.checkpoints.listed
    else:
        listed = []
    best = next((checkpoint for checkpoint in listed if checkpoint.best), None)
    if best is None:
        answer(BestPublished(None, "the run has no evaluated checkpoint"))
        return

    async def upload(data: memoryview, codec: str) -> Claim:
        put = partial(blobs.put, SYNCHRONIZER, data, codec, BEST_TTL_S)
        return await context.persist(put, "upload the best checkpoint", bounded=False)

    try:
        restored = await in_daemon_thread(partial(read_checkpoint, best.location, keeps="weights"))
        claims = [await upload(encode("fp32", theta), "fp32") for theta in restored.thetas]
        answer(BestPublished(await upload(memoryview(pack([claim.model_dump() for claim in claims])), "msgpack")))
    except (OSError, CheckpointError, PayloadError, ServerError) as error:
        # The error may name the host's folders, which an invited worker need not know.
        log.warning("the best checkpoint could not be sent to the workers: %s", error)
        answer(BestPublished(None, f"{type(error).__name__}; see the synchronizer's log"))
