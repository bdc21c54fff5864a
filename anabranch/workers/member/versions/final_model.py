"""Reads the exact global model for a worker that has finished training.

During training a worker holds rounded global weights plus its own unmerged work. The server also stores the rounding
remainder (`merge/version_parts.py`), so the float32 weights can be restored. A worker that has the rounded
weights (`leftovers.py`) downloads only that remainder, and only as far as their last difference does not imply it.
A replica of a job in lockstep has the exact weights, and downloads nothing. Nor does one that begins such a job with
the same initial weights as the run.
The reader only reads, and uses its own connections: a failure here cannot cost a contribution.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack
from functools import partial
from threading import Thread
from typing import Any, Self

from redis.exceptions import RedisError

from anabranch._util.loops import end_tasks, leaf, run_async
from anabranch.errors import BlobMissing, ServerError
from anabranch.merge.codecs import codec_named, decode, encode
from anabranch.merge.fragments import Fragment, Layout
from anabranch.merge.version_parts import LACK, complete, implied_rest, join
from anabranch.queue.protocol.keys import fragment_field, leaders_field
from anabranch.queue.protocol.messages import STATE_LIMIT, Claim, FragmentHead, pack, read_claims
from anabranch.queue.protocol.records import RunRecord, read_record, read_run, read_view, unpack_claim
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.incarnation import Incarnation
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.member.versions.leftovers import Leftovers

log = logging.getLogger("anabranch.worker")

FINAL_S = 120.0  # default limit for the last merge and the download together
MERGE_SHARE = 0.25  # of that limit, for the last merge
ANSWER_S = 5.0  # a server that takes longer to answer a small request counts as gone
POLL_S = 0.05
SMALL_FRAGMENT_ELEMENTS = 1 << 22  # Up to this size, round trips are much of a fragment's time,
SMALL_FRAGMENTS_AT_ONCE = 3  # so that it pays to fetch several.


def report_local_model(reason: str, level: int = logging.WARNING) -> None:
    """Log why the worker does not end on the global model."""
    log.log(level, "the local model is not the run's global model (%s); use `anabranch export` to get that", reason)


def final_fragments(
    member: RunConnection,
    joined: RunRecord,
    layout: Layout,
    within_s: float,
    *,
    left: Incarnation | None = None,
    published: Claim | None = None,
    leftovers: Leftovers | None = None,
) -> Iterator[tuple[int, Float32]]:
    """Yield the index and latest weights of each fragment, or those of a `published` checkpoint. For an incarnation
    that has `left`, wait for its last merge first.

    Large fragments are fetched one at a time, because a sharded model may not fit on one host. Raises an
    `AnabranchError` if the server fails or `within_s` runs out.
    """
    if published is None:
        fetch = partial(fetch_fragment, leftovers=leftovers)
    else:
        fetch = partial(_fetch_published, published)
    at_once = 1
    if max(fragment.size for fragment in layout.fragments) <= SMALL_FRAGMENT_ELEMENTS:
        at_once = SMALL_FRAGMENTS_AT_ONCE
    with _Reader(member, joined, within_s) as reader:
        if left is not None and not reader.begin(partial(_await_merge, left, MERGE_SHARE * within_s)).result():
            log.warning("this worker's last contributions are not merged yet: loading the global model without them")
        coming = deque[Future[Float32]]()
        for position, fragment in enumerate(layout.fragments):
            for later in layout.fragments[position + len(coming) : position + at_once]:
                coming.append(reader.begin(partial(fetch, later)))
            yield fragment.index, coming.popleft().result()


class _Reader:
    """Downloads the final global model over one set of connections, since opening them takes a dozen round trips.

    It has a thread of its own: the caller's may have an event loop already, as in a notebook.
    """

    def __init__(self, member: RunConnection, joined: RunRecord, within_s: float) -> None:
        self._connection = RunConnection.to(member.url, member.name)
        self._joined = joined
        self._within_s = within_s
        self._deadline = time.monotonic() + within_s
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self._closing: Future[None] = Future()
        self._thread = Thread(target=self._run, name="anabranch final model", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set_result(None)
        self._thread.join(ANSWER_S)

    def begin[T](self, work: Callable[[RunConnection], Awaitable[T]]) -> Future[T]:
        loop = self._loop.result()
        return asyncio.run_coroutine_threadsafe(self._do(work), loop)

    def _run(self) -> None:
        try:
            run_async(self._serve())
        except BaseException as error:
            if self._loop.done():  # The results stand.
                log.debug("the connections for the final model did not close cleanly: %s", error)
            else:
                self._loop.set_exception(error)

    async def _serve(self) -> None:
        async with AsyncExitStack() as stack:
            self._connection.close_with(stack)
            self._loop.set_result(asyncio.get_running_loop())
            await asyncio.wrap_future(self._closing)
            await end_tasks(*asyncio.all_tasks() - {asyncio.current_task()})

    async def _do[T](self, work: Callable[[RunConnection], Awaitable[T]]) -> T:
        """Each piece of work checks the run again, because a host may go on to its next job at any time."""
        connection = self._connection
        try:
            async with asyncio.timeout(self._deadline - time.monotonic()) as limit:
                async with asyncio.timeout(ANSWER_S):
                    record = await read_run(connection.redis, connection.keys)
                if record is None or not record.defines_same(self._joined):
                    raise ServerError("the server no longer has this run")
                return await work(connection)
        except (RedisError, OSError) as error:
            late = f"it could not be fetched within final_s = {self._within_s:g} s"
            raise ServerError(late if limit.expired() else "the server does not answer") from error
        except BaseExceptionGroup as group:
            raise leaf(group) from None


async def _await_merge(incarnation: Incarnation, within_s: float, connection: RunConnection) -> bool:
    """Whether all contributions got an outcome in time. The run removes a departed worker's record once they have."""
    redis = connection.redis
    keys = connection.keys
    deadline = time.monotonic() + within_s
    while (view := await read_view(redis, keys, 0, incarnation.number, incarnation.nonce)) and view.own is not None:
        if not await redis.exists(keys.lease):
            if view.head.stopped:
                return False
            raise ServerError("no synchronizer is running")  # the stored model may lack hours of our training
        if view.head.paused or time.monotonic() >= deadline:
            return False
        await asyncio.sleep(POLL_S)
    return True


async def fetch_fragment(
    fragment: Fragment, connection: RunConnection, leftovers: Leftovers | None = None
) -> Float32:
    size = fragment.size
    exact = fragment.exact
    keys = connection.keys
    fields = [fragment_field(fragment.index), leaders_field("rest", fragment.index)]
    while True:
        stored: list[Any] = await connection.redis.hmget(keys.state, fields)
        head = read_record(FragmentHead, stored[0], keys.run)
        rest = None if stored[1] is None else unpack_claim(stored[1])
        claims = [head.claim] if rest is None else [head.claim, rest]
        if leftovers is not None and (own := leftovers.exact(fragment, claims)) is not None:
            return own
        try:
            if rest is None:
                return decode(
                    codec_named(head.claim.codec), await connection.blobs.get(head.claim, 4 * size), size, exact
                )
            return await _from_halves(fragment, head, rest, connection, leftovers)
        except BlobMissing:
            if await connection.redis.hmget(keys.state, fields) == stored:  # otherwise a newer version replaced it
                raise


async def _from_halves(
    fragment: Fragment, head: FragmentHead, rest: Claim, connection: RunConnection, leftovers: Leftovers | None
) -> Float32:
    size = fragment.size
    exact = fragment.exact
    blobs = connection.blobs
    if leftovers is not None:
        held = await leftovers.rounded(fragment, head, connection)
    else:
        held = None
    if held is not None:
        rounded = held.data
    else:
        rounded = await blobs.get(head.claim, 4 * size)
    if held is not None and held.difference is not None and rest.codec == LACK and fragment.base == "bf16":
        remainder = await blobs.repair(rest, implied_rest(rounded, held.difference, size, exact))
    elif leftovers is not None and (own := leftovers.own_remainder(fragment, rest)) is not None:
        remainder = await blobs.repair(rest, own)
    else:
        remainder = await blobs.get(rest, 4 * size)
    if rest.codec == LACK:
        return complete(rounded, remainder, size, exact)
    return join(rounded, remainder, size, exact)


async def _fetch_published(listing: Claim, fragment: Fragment, connection: RunConnection) -> Float32:
    claims = read_claims(bytes(await connection.blobs.get(listing, STATE_LIMIT)), "the best model's fragments")
    data = await connection.blobs.get(claims[fragment.index], 4 * fragment.size)
    return decode("fp32", data, fragment.size, fragment.exact)


def publish_fragments(member: RunConnection, fragments: Iterable[Float32], ttl_s: float) -> Claim:
    """Upload weights in the form that `final_fragments` reads as `published`."""

    async def upload(data: memoryview, codec: str) -> Claim:
        async with AsyncExitStack() as stack:
            connection = RunConnection.to(member.url, member.name)
            connection.close_with(stack)
            put = partial(connection.blobs.put, member.name, data, codec, ttl_s)
            return await connection.persist(put, "upload the averaged model", bounded=False)

    claims = [in_thread(partial(upload, encode("fp32", theta), "fp32")).model_dump() for theta in fragments]
    listing: Claim = in_thread(partial(upload, memoryview(pack(claims)), "msgpack"))
    return listing


def in_thread(work: Callable[[], Any]) -> Any:
    """Run a coroutine in its own thread: the caller's may have an event loop already, as in a notebook."""
    result: Future[Any] = Future()

    def run() -> None:
        try:
            result.set_result(run_async(work()))
        except BaseException as error:
            result.set_exception(leaf(error) if isinstance(error, BaseExceptionGroup) else error)

    Thread(target=run, name="anabranch final model", daemon=True).start()
    return result.result()
