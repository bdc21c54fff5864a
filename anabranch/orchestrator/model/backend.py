"""The per-fragment merge interface and its in-process implementation, which runs the numerics in threads."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Protocol

from anabranch._util.faults import fail_at
from anabranch._util.loops import off_loop
from anabranch.errors import BlobMissing, PayloadError, UnusablePayload
from anabranch.merge.agreement import RecentDirection
from anabranch.merge.codecs import encoded_bytes
from anabranch.merge.copied_buffers import BufferSource, Sender
from anabranch.merge.fragments import Fragment
from anabranch.merge.merger import inspect, norm, total_norm
from anabranch.merge.next_version import VersionData, next_version
from anabranch.merge.packed import Update, open_update
from anabranch.merge.pushed_buffers import BufferHistory
from anabranch.merge.version_parts import Part
from anabranch.model import Float32, merger_for
from anabranch.orchestrator.core.events import Fetched, Offer, Unread
from anabranch.orchestrator.core.instructions import Merge
from anabranch.orchestrator.model.duplicates import Duplicates
from anabranch.orchestrator.model.version import ModelVersions, Version
from anabranch.orchestrator.model.version_store import VersionStore
from anabranch.orchestrator.replay.archive import Archive
from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.payloads.routing import Payloads
from anabranch.queue.protocol.messages import Claim
from anabranch.spec import RunSpec

ABSURD_NORM = 1e30  # Training never produces this norm, and a few such updates would overflow float32.
THREADED_FROM = 1 << 17  # A merge uses several threads if most elements are in larger tensors.


class PartsUnread(Exception):
    """A merge failed because the payloads of some contributions are no longer readable."""

    def __init__(self, reason: str, parts: Iterable[Unread]) -> None:
        super().__init__(reason)
        self.parts = tuple(parts)


class MergeBackend(Protocol):
    """Holds and merges the tensors of fragments, in this process or in mergers (`remote/backend.py`).

    The leader calls it in its event loop, as the core instructs. It calls `fetch` for each contribution, `merge` when
    the round closes, and `committed` once the new version is stored. `drop` discards a contribution before that.
    """

    async def fetch(self, fragment: Fragment, offer: Offer) -> Fetched:
        """Download, verify and buffer a contribution. Raise `PayloadError` if it is unusable."""

    def drop(self, sender: str, entry: bytes) -> None:
        """Discard a buffered contribution."""

    async def merge(self, model: ModelVersions, order: Merge) -> Version | str:
        """Compute and upload the next version, or return the reason for failure. May raise `PartsUnread`."""

    def committed(self, fragment: int, round_number: int, base: int) -> None:
        """Discard the contributions that this round's commit made stale."""

    async def load(self, fragment: Fragment, claims: dict[Part, Claim]) -> Version:
        """Open a stored version. Raise `BlobMissing` or `BlobCorrupt` if the server lost or changed it."""

    async def upload_again(self, version: Version, only: Collection[Part] | None) -> None:
        """Restore a version's blobs from memory. Raise `ServerChanged` if no process has its tensors."""


class Verified(NamedTuple):
    """A contribution that was downloaded and checked, and waits for its merge."""

    offer: Offer
    delta: Update  # [size]
    norms: tuple[float, ...] = ()  # per tensor
    data: bytes | memoryview = b""  # the encoded payload, kept only for the archive
    sample: Float32 | None = None  # from `RecentDirection.sample`


def gains_from_threads(fragment: Fragment) -> bool:
    """With small tensors, such as adapters, threads would only wait for the interpreter's lock."""
    in_large_tensors = sum(tensor.size for tensor in fragment.tensors if tensor.size > THREADED_FROM)
    return 2 * in_large_tensors > fragment.size


class LocalBackend(MergeBackend):
    """The `MergeBackend` of one process. Its numerics run in threads, so that the event loop stays free."""

    def __init__(self, spec: RunSpec, blobs: RedisBlobs, archive: Archive | None = None) -> None:
        self.spec = spec
        self.archive = archive
        self.payloads: Payloads | None = None  # set if contributions use a separate server
        self.buffered: dict[tuple[str, bytes], Verified] = {}  # by sender and entry
        self._directions: dict[int, RecentDirection] = {}
        self._duplicates: defaultdict[int, Duplicates] = defaultdict(Duplicates)  # by fragment
        self._histories: defaultdict[int, BufferHistory] = defaultdict(BufferHistory)  # by fragment
        self._source = BufferSource()
        self._seed = secrets.randbits(64)  # Workers must not know which elements are sampled.
        self._merge_threads = ThreadPoolExecutor(2, thread_name_prefix="merge")
        self._verify_threads = ThreadPoolExecutor(os.cpu_count(), thread_name_prefix="verify")
        self._block_threads = ThreadPoolExecutor(os.cpu_count(), thread_name_prefix="part of a merge")
        self.store = VersionStore(spec, blobs, self._block_threads.map)

    def close(self) -> None:
        for pool in (self._merge_threads, self._verify_threads, self._block_threads):
            pool.shutdown(wait=False, cancel_futures=True)
        self.buffered.clear()

    async def fetch(self, fragment: Fragment, offer: Offer) -> Fetched:
        """Download and verify a contribution, and keep it for its merge. Raises `UnusablePayload`."""
        claim = offer.message.claim
        codec = self.spec.workers.codec
        exact = fragment.exact
        if claim.codec != codec:
            raise UnusablePayload(f"codec {claim.codec!r}, the run uses {codec!r} (workers.codec)")
        expected = encoded_bytes(codec, fragment.size, exact)
        if claim.bytes != expected:
            raise UnusablePayload(
                f"wrong shape: {claim.bytes} bytes, fragment {fragment.index} has {expected} "
                f"({fragment.size} parameters of {codec})"
            )
        data = await (self.payloads or self.store.blobs).get(claim, expected)
        fail_at("after fetch")

        def verify() -> Verified:
            flat = open_update(codec, data, fragment.size, exact)
            norms = inspect(fragment, flat, max_norm=self.spec.limits.max_delta_norm or ABSURD_NORM)
            sample = self._recent_direction(fragment).sample(flat)
            return Verified(offer, flat, norms, data if self.archive is not None else b"", sample)

        verified = await asyncio.get_running_loop().run_in_executor(self._verify_threads, verify)
        self.buffered[offer.sender, offer.entry] = verified
        agreement = self._recent_direction(fragment).agreement(offer.sender, verified.sample)
        update_norm = total_norm(fragment, verified.norms)
        twin = self._duplicates[fragment.index].twin(offer.sender)
        return Fetched(offer.message.incarnation, offer.sender, offer.entry, update_norm, agreement, twin)

    def _recent_direction(self, fragment: Fragment) -> RecentDirection:
        direction = self._directions.get(fragment.index)
        if direction is None:  # Racing threads create equal objects.
            direction = self._directions.setdefault(fragment.index, RecentDirection(fragment, self._seed))
        return direction

    def drop(self, sender: str, entry: bytes) -> None:
        self.buffered.pop((sender, entry), None)

    def committed(self, fragment: int, round_number: int, base: int) -> None:
        self.drop_where(lambda offer: offer.message.fragment == fragment and offer.is_stale(base + 1))

    def drop_where(self, unwanted: Callable[[Offer], bool]) -> None:
        self.buffered = {key: held for key, held in self.buffered.items() if not unwanted(held.offer)}

    async def merge(self, model: ModelVersions, order: Merge) -> Version | str:
        """Compute and upload a fragment's next version, or return the reason why there is none."""
        fragment = model.layout.fragments[order.fragment]
        before = list(model.versions)
        old = await self.store.with_tensors(fragment, before[order.fragment])
        before[order.fragment] = old
        parts = await self._gather(fragment, [offer for offer, _ in order.parts])
        if fragment.buffers:
            await off_loop(
                4 * fragment.buffer_size * len(parts), self._restate_buffers, fragment, old.theta, order, parts
            )
        weights = [weight for _, weight in order.parts]
        bounded = [offer.message.push_number > 0 for offer, _ in order.parts]

        merger = merger_for(self.spec, model.description)
        advance = partial(
            next_version,
            merger,
            fragment,
            VersionData(old.theta, old.momentum, old.worker_weights),
            [part.delta for part in parts],
            weights,
            broadcast=self.spec.workers.broadcast,
            norms=[part.norms for part in parts],
            bounded=bounded,
            last=order.last,
            map_blocks=self._block_threads.map if gains_from_threads(fragment) else map,
            averaged=order.averaged,
            plain=order.plain,
            orthogonal=order.orthogonal,
            share=order.share,
        )
        result = await asyncio.get_running_loop().run_in_executor(self._merge_threads, advance)
        if isinstance(result, str):
            return result
        fail_at("after merge")
        new = Version(result.theta, result.momentum, exact=fragment.exact, worker_weights=result.worker_weights)
        await self.store.upload(new, result.difference)
        if self.archive is not None:
            data = [part.data for part in parts]
            write = partial(self.archive.merged, self.spec, model.layout, merger.rules)
            await off_loop(sum(map(len, data)), write, order, data, before, new)
        self._recent_direction(fragment).merged(
            [(part.offer.sender, part.sample, weight) for part, weight in zip(parts, weights, strict=True)]
        )
        self._duplicates[fragment.index].merged((part.offer.sender, part.sample) for part in parts)
        return new

    def _restate_buffers(self, fragment: Fragment, theta: Float32, order: Merge, parts: list[Verified]) -> None:
        """Replace the buffers that cannot count as sent, also for the archive, whose replay then needs no history."""
        bases = [offer.message.base if offer.message.push_number else None for offer, _ in order.parts]
        deltas = [part.delta for part in parts]
        weights = [weight for _, weight in order.parts]
        restated = self._histories[fragment.index].restate(fragment, order.base, theta, deltas, weights, bases)
        deltas = [restated.get(at, delta) for at, delta in enumerate(deltas)]
        senders = [Sender(offer.sender, offer.message.base < order.base) for offer, _ in order.parts]
        restated |= self._source.restate(fragment, theta, deltas, weights, senders)
        for at, delta in restated.items():
            part = parts[at]
            tail = delta[fragment.weights :].astype("<f4").tobytes()
            norms = tuple(norm(delta, start, stop) for _, start, stop in fragment.buffers)
            data = part.data and bytes(part.data[: -len(tail)]) + tail
            parts[at] = part._replace(delta=delta, norms=part.norms[: -len(norms)] + norms, data=data)

    async def _gather(self, fragment: Fragment, offers: Iterable[Offer]) -> list[Verified]:
        parts = list[Verified]()
        unread = list[Unread]()
        reason = ""
        for offer in offers:
            try:
                if (offer.sender, offer.entry) not in self.buffered:  # Another process verified it.
                    await self.fetch(fragment, offer)
                parts.append(self.buffered[offer.sender, offer.entry])
            except PayloadError as error:
                unread.append(Unread(offer.sender, offer.entry, gone=isinstance(error, BlobMissing)))
                reason = reason or str(error)
        if unread:
            raise PartsUnread(reason, unread)
        return parts

    async def load(self, fragment: Fragment, claims: dict[Part, Claim]) -> Version:
        return await self.store.download(fragment, claims)

    async def upload_again(self, version: Version, only: Collection[Part] | None) -> None:
        await self.store.upload_again(version, only)
