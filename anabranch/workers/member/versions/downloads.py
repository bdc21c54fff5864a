"""Downloads new versions, one at a time per fragment, skipping to the newest.

A worker that holds an earlier version fetches the differences, unless one is missing or the full version is smaller.
A joiner that has the run's pretrained weights fetches only the chunks of version 0 that differ from its own, and a
replica does the same with the last snapshot of a job in lockstep.
A worker that joins again after a short outage still holds its versions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial

from anabranch._util.loops import in_daemon_thread, off_loop
from anabranch.errors import BlobMissing, PayloadError
from anabranch.merge.codecs import Codec, codec_named, decode, encoded_bytes
from anabranch.merge.fragments import Fragment
from anabranch.queue.protocol.messages import Claim
from anabranch.queue.protocol.records import FragmentRecord
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.learner import NewVersion
from anabranch.workers.member.updates.packed import PackedVersion
from anabranch.workers.member.updates.transfers import Transfers
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.member.versions.differences import HeldVersion
from anabranch.workers.member.versions.initial_model import as_version

log = logging.getLogger("anabranch.worker")

MAX_DIFFERENCES = 8  # a longer chain is at least as large as the full version
MISSING_RETRY_S = 0.25  # retry delay when the current version's blob is missing


@dataclass(eq=False, repr=False)
class Fetcher:
    """Downloads, verifies and decodes new versions of the global weights for a worker, in the I/O thread.

    `want` starts a task for the fragment, unless the worker is deferred. That task gets the bytes in `_fetch`, turns
    them into weights with `decoded`, and passes them to the `Learner` with `hand_over`.

    Each download finishes before a newer one starts, or a link slower than the rounds would never finish any.
    """

    connection: RunConnection
    fragments: Sequence[Fragment]
    newest: Callable[[int], Awaitable[FragmentRecord | None]]  # reads a fragment's record from `state`
    deliver: Callable[[NewVersion], None]
    tasks: asyncio.TaskGroup
    superseded_ttl_s: float
    transfers: Transfers
    differences: bool = False  # whether the run publishes them
    packed: bool = False  # leaves the versions undecoded
    prepare: Callable[[NewVersion], None] = lambda version: None  # runs in another thread, before delivery
    own: Callable[[int], Float32] | None = None  # reads a fragment of the joiner's model, in another thread
    held_versions: dict[int, HeldVersion] = field(default_factory=dict)  # They may come from an earlier incarnation.
    is_awaited: Callable[[], bool] = lambda: False  # whether a job stands still until the downloads end
    deferred: bool = False
    downloading: int | None = None  # the fragment that is fetched now
    announced: dict[int, int] = field(default_factory=dict, init=False)  # the newest version of each fragment
    expected: dict[int, Float32] = field(default_factory=dict, init=False)  # what each one's next version may be
    # The second halves of the worker's initial weights, which those of version 0 probably equal.
    own_remainders: dict[int, memoryview] = field(default_factory=dict, init=False)
    _wanted: dict[int, FragmentRecord] = field(default_factory=dict, init=False)
    # The recent versions that have a difference, oldest first.
    _with_difference: dict[int, list[FragmentRecord]] = field(default_factory=dict, init=False)
    _running: dict[int, asyncio.Task[None]] = field(default_factory=dict, init=False)
    _one_at_a_time: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)
    _two_at_a_time: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(2), init=False)
    _encoding: asyncio.Lock = field(default_factory=asyncio.Lock, init=False)
    _fetched_once: set[int] = field(default_factory=set, init=False)  # fragments of which a version was fetched

    def want(self, fragment: int, record: FragmentRecord) -> None:
        """Fetch this version: now, after the download that is under way, or once the worker is no longer deferred."""
        self._wanted[fragment] = record
        self.announced[fragment] = record.version
        if record.version > 0:
            self.own_remainders.pop(fragment, None)
        if record.difference is not None:
            self._with_difference[fragment] = [*self._with_difference.get(fragment, ())[-MAX_DIFFERENCES:], record]
        if not self.deferred:
            self._begin(fragment)

    def note_held(self, fragment: int, record: FragmentRecord, data: memoryview) -> None:
        """Note a version that the learner holds without a download."""
        self._fetched_once.add(fragment)
        if self.differences:
            self.held_versions[fragment] = HeldVersion(record, data)

    def defer(self, deferred: bool) -> None:
        """Suspend or resume downloads. On resuming, only the newest version of each fragment is fetched."""
        self.deferred = deferred
        if not deferred:
            self.fetch_wanted()

    def fetch_wanted(self) -> None:
        """Fetch the newest versions once, even if the worker is deferred."""
        for fragment in list(self._wanted):
            self._begin(fragment)

    async def done(self, within_s: float) -> None:
        """Wait at most `within_s` for the running downloads."""
        if self._running:
            await asyncio.wait(self._running.values(), timeout=within_s)

    def held(self, fragment: int) -> tuple[HeldVersion | None, Sequence[FragmentRecord]]:
        """Return the version that was fetched last, and the recent ones with a difference. Thread-safe."""
        return self.held_versions.get(fragment), self._with_difference.get(fragment, ())

    def is_fetching(self, fragment: int) -> bool:
        """Thread-safe."""
        running = self._running.get(fragment)
        return running is not None and not running.done()

    def _begin(self, fragment: int) -> None:
        if not self.is_fetching(fragment):
            work = self._fetch_all(fragment)
            self._running[fragment] = self.tasks.create_task(work, name=f"fetch fragment {fragment}")

    def _turn(self, fragment: int) -> AbstractAsyncContextManager[None]:
        """Parallel downloads are faster, but would starve the uploads of a training worker on a slow link."""
        if fragment not in self._fetched_once:
            return nullcontext()
        if self.is_awaited():  # One has the link while the other waits for its first byte, or is verified.
            return self._two_at_a_time
        return self._one_at_a_time

    async def _fetch_all(self, fragment: int) -> None:
        while fragment in self._wanted:
            async with self._turn(fragment):
                record = self._wanted.pop(fragment, None)
                if record is None:
                    continue
                self.downloading = fragment
                fetched = await self._fetch(fragment, record)
                self.downloading = None
            if fetched is not None:  # The next download has the link meanwhile.
                await self._decode_and_hand_over(fragment, *fetched)
            del fetched  # It may be large.
            self._fetched_once.add(fragment)

    async def _fetch(self, fragment: int, record: FragmentRecord) -> tuple[FragmentRecord, PackedVersion] | None:
        size = self.fragments[fragment].size
        exact = self.fragments[fragment].exact
        while True:
            record = self._wanted.pop(fragment, record)
            held = self.held_versions.get(fragment)
            if held is not None and held.record.theta.digest == record.theta.digest:
                self.held_versions[fragment] = HeldVersion(record, held.data)
                return record, PackedVersion(held.data, record.theta.digest)
            del held  # A whole download may need its memory.
            try:
                codec = codec_named(record.theta.codec)
                own = await self._own_version(fragment, record, codec)
                if own is not None:
                    # This is not measured: it would make a slow link look fast.
                    repair = partial(self.connection.blobs.repair, record.theta, own, self.superseded_ttl_s)
                    data = await self.connection.persist(repair, "fetch a fragment", bounded=False)
                    followed = None
                    break
                with self.transfers.measured("down", size):
                    followed = await self._follow(fragment, record)
                    if followed:
                        data = followed.data
                    else:
                        data = await self._get(record.theta, codec, size, exact)
                break
            except BlobMissing:  # superseded meanwhile: `state` names the newer one
                newest = await self.newest(fragment)
                if newest is None or newest.theta == record.theta:
                    await asyncio.sleep(MISSING_RETRY_S)
                record = newest or record
            except PayloadError as error:
                log.error("fragment %d, version %d: %s", fragment, record.version, error)
                return None
        if self.differences:
            self.held_versions[fragment] = HeldVersion(record, data, followed.differences[-1] if followed else None)
        return record, followed or PackedVersion(data, record.theta.digest)

    async def _decode_and_hand_over(self, fragment: int, record: FragmentRecord, version: PackedVersion) -> None:
        theta = await self.decoded(fragment, codec_named(record.theta.codec), version)
        await self.hand_over(NewVersion(fragment, record.version, record.theta.digest, theta, record.timeline))

    async def decoded(self, fragment: int, codec: Codec, version: PackedVersion) -> Float32 | PackedVersion:
        """Decode a version, unless the learner takes it as it is."""
        size = self.fragments[fragment].size
        exact = self.fragments[fragment].exact
        data = version.data
        if (
            self.packed
            and codec in ("bf16", self.fragments[fragment].base)
            and data.nbytes == encoded_bytes(codec, size, exact)
        ):
            return version
        return await off_loop(data.nbytes, decode, codec, data, size, exact)

    async def hand_over(self, version: NewVersion) -> None:
        await off_loop(4 * self.fragments[version.fragment].size, self.prepare, version)
        self.deliver(version)

    async def _own_version(self, fragment: int, record: FragmentRecord, codec: Codec) -> memoryview | None:
        """Encode the `expected` weights, or a joiner's for version 0. Other versions differ in nearly every chunk."""
        own = self.own
        if fragment in self.expected:
            own = self.expected.pop
        elif own is None or record.version > 0 or fragment in self._fetched_once:
            return None
        exact = self.fragments[fragment].exact
        async with self._encoding:  # A sharded model may not fit on one host in float32.
            # It may wait for ranks that are gone.
            data = await in_daemon_thread(lambda: as_version(own(fragment), codec, exact))
        if data.nbytes == record.theta.bytes and not data.readonly:
            return data
        return None

    async def _get(self, claim: Claim, codec: Codec, size: int, exact: int) -> memoryview:
        fetch = partial(self.connection.blobs.get, claim, encoded_bytes(codec, size, exact), self.superseded_ttl_s)
        return await self.connection.persist(fetch, "fetch a fragment", bounded=False)

    async def _follow(self, fragment: int, record: FragmentRecord) -> PackedVersion | None:
        """Reconstruct a version from differences. Returns None if that is impossible or saves nothing."""
        held, announced = self.held(fragment)
        shape = self.fragments[fragment]
        followed = None
        if held is not None and (path := held.path_to(record, announced)):
            get = partial(self._get, codec="int4", size=shape.size, exact=shape.exact)
            followed = await held.advance(shape, record, path, get)
        if followed is None:  # Not earlier: if the run stops meanwhile, the final model can start from it.
            self.held_versions.pop(fragment, None)
        return followed
