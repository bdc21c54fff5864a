"""Uploads a worker's weights as the run's version 0, and lets its script train meanwhile. Runs in the I/O thread.

For a *head start*, the worker adopts its own weights as the run will publish them. If the run's model then has the
same digests, the worker's steps count like any others. Otherwise it joins again, and its examples are redone. Workers
that do not upload may do the same, if the job announces that it has begun with their model.

One of those then shares the upload. The first worker sends its largest fragments first, and the second its smallest.
A fragment's key follows from its bytes, so each finds those that the other has sent, and neither waits for the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from threading import Lock
from typing import Any

import numpy as np
from blake3 import blake3

from anabranch._util.loops import in_daemon_thread
from anabranch.merge.codecs import Codec, decode, encode
from anabranch.merge.fragments import Fragment, Layout
from anabranch.merge.version_parts import join, split
from anabranch.queue.protocol import messages
from anabranch.queue.protocol.records import RunRecord
from anabranch.workers.member.connection import RunConnection
from anabranch.workers.member.versions.adoption import Float32, ParameterStore
from anabranch.workers.member.versions.warm_start import Post

HEAD_START_S = 2.0  # of uploading, after which the script begins to train
LARGE_MODEL_PARAMETERS = (
    1 << 19
)  # parameters from which it begins at once, since even a fast link takes a noticeable time
OFFER_AGAIN_S = 60.0
SAMPLE_ELEMENTS = 4096  # elements that rule out half precision quickly

Adopt = Callable[[int, memoryview, bytes], Awaitable[None]]  # takes a fragment's index, version and digest


@dataclass(eq=False, repr=False)
class OwnWeights:
    """The weights with which a process joined. They outlive its incarnations, and are read from several threads."""

    _kept: dict[int, tuple[memoryview, memoryview]] = field(default_factory=dict, init=False)  # as `split` returns
    _lock: Lock = field(default_factory=Lock, init=False)

    def read(self, store: ParameterStore, fragment: Fragment) -> Float32:
        with self._lock:
            halves = self._kept.get(fragment.index)
            if halves is None:
                return store.initial(fragment.index)
        return join(*halves, fragment.size, fragment.exact)

    def keep(self, store: ParameterStore, fragment: Fragment, codec: Codec) -> memoryview:
        """Copy the weights, because training is about to change them, and encode them as the run's version 0."""
        with self._lock:
            halves = self._kept.get(fragment.index)
            if halves is None:
                halves = split(store.initial(fragment.index), fragment.exact)
                self._kept[fragment.index] = halves
        if codec == "bf16":
            return halves[0]
        return as_version(self.read(store, fragment), codec, fragment.exact)

    def remainders(self) -> dict[int, memoryview]:
        """Return what rounding to bfloat16 has taken from each fragment that was kept."""
        with self._lock:
            return {index: remainder for index, (_, remainder) in self._kept.items()}


def as_version(weights: Float32, codec: Codec, exact: int) -> memoryview:
    """Encode weights as the run encodes version 0. The result is never a view of them."""
    if codec == "bf16":
        return split(weights, exact)[0]
    return encode(codec, np.array(weights), exact)


def smallest(weights: Float32, exact: int) -> tuple[memoryview, Codec]:
    """Encode weights without loss. Most published models have half precision, even if they are trained in float32."""

    def fits(codec: Codec, values: Float32, exact: int) -> memoryview | None:
        data = encode(codec, values, exact)
        same = np.array_equal(decode(codec, data, values.size, exact).view(np.uint32), values.view(np.uint32))
        return data if same else None

    sample = weights[: weights.size - exact : -(-weights.size // SAMPLE_ELEMENTS)].copy()
    halves: tuple[Codec, ...] = "bf16", "fp16"
    for codec in halves:
        if fits(codec, sample, 0) is not None and (data := fits(codec, weights, exact)) is not None:
            return data, codec
    return encode("fp32", weights), "fp32"


@dataclass(eq=False, repr=False)
class InitialUpload:
    """Uploads a worker's weights as the run's initial model (version 0), and lets it train meanwhile."""

    connection: RunConnection
    record: RunRecord
    layout: Layout
    store: ParameterStore
    weights: OwnWeights
    is_contested: bool = False  # Another worker was asked too, and its model may arrive first.
    together: Sequence[str] = ()  # the names of this worker and the one with which it divides the upload
    ahead: dict[int, tuple[memoryview, bytes]] = field(default_factory=dict)  # a head start's versions and digests
    identity: bytes | None = None  # of a head start's model, with its frozen weights
    announced: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)  # the identity in another's head start

    async def offer(self, incarnation: int, description: Mapping[str, Any], post: Post) -> None:
        """Upload the model and offer it until cancelled. Its layout and references may be large too."""
        connection = self.connection
        ttl_s = self.record.spec.limits.blob_ttl_s
        sent = list[messages.Claim]()

        async def upload(data: bytes) -> messages.Claim:
            put = partial(connection.blobs.put, connection.name, memoryview(data), "msgpack", ttl_s)
            sent.append(await connection.persist(put, "upload version 0", bounded=False))
            return sent[-1]

        async with connection.blobs.keeping(sent, ttl_s):  # the transfer may outlast the TTL
            layout = await upload(messages.pack(self.layout.to_wire()))
            claims = await self._store_fragments(sent)
            listed = await upload(messages.pack([claim.model_dump() for claim in claims]))
            about = messages.pack(description) if description else b""
            if 0 < len(about) <= messages.DESCRIPTION_LIMIT:
                described = await upload(about)
            else:
                described = None
            offer = messages.Init(incarnation=incarnation, layout=layout, fragments=listed, description=described)
            while True:  # The run drops an offer that arrives while it verifies another, which may then fail.
                await post(offer)
                await asyncio.sleep(OFFER_AGAIN_S)

    async def _store_fragments(self, sent: list[messages.Claim]) -> list[messages.Claim]:
        """Return a reference to every fragment, and add those that this worker has uploaded to `sent`."""
        connection = self.connection
        claims = dict[int, messages.Claim]()
        is_second = connection.name in self.together[1:]
        missing = sorted(
            self.layout.fragments, key=lambda fragment: (fragment.size, fragment.index), reverse=not is_second
        )
        while missing:
            for fragment in missing:
                # With a sharded model it waits for the other ranks, and must not hold up the end of the process.
                encoded = await in_daemon_thread(partial(self._encoded, fragment))
                store = partial(self._store, fragment.index, *encoded)
                claim = await connection.persist(store, "upload version 0", bounded=False)
                claims[fragment.index] = claim
                if claim.owner == connection.name:
                    sent.append(claim)
                del encoded, store  # Otherwise two fragments would be in memory at a time.
            missing = [fragment for fragment in missing if await self._has_expired(claims[fragment.index])]
        return [claims[fragment.index] for fragment in self.layout.fragments]

    async def _store(self, index: int, data: memoryview, codec: Codec) -> messages.Claim:
        blobs = self.connection.blobs
        name = self.connection.name
        own = await blobs.claim_by_content(name, data, codec, index)
        for others in (own.model_copy(update={"owner": other}) for other in self.together if other != name):
            if await blobs.has(others):
                return others
        await blobs.put_again(own, data, self.record.spec.limits.blob_ttl_s)
        return own

    async def _has_expired(self, claim: messages.Claim) -> bool:
        """Only its owner can keep a fragment alive, and the other worker may have left."""
        has = partial(self.connection.blobs.has, claim)
        return claim.owner != self.connection.name and not await self.connection.persist(has, "look for a fragment")

    def _encoded(self, fragment: Fragment) -> tuple[memoryview, Codec]:
        return smallest(self.weights.read(self.store, fragment), fragment.exact)

    async def start_ahead(self, adopt: Adopt, description: Mapping[str, Any]) -> None:
        """If the upload is slow, await `adopt` for each fragment of the version that the run is going to publish."""
        if sum(fragment.size for fragment in self.layout.fragments) < LARGE_MODEL_PARAMETERS:
            await asyncio.sleep(HEAD_START_S)
        if not self.is_contested:
            await self._adopt(adopt, *await self._own_model(description))

    async def follow_ahead(self, adopt: Adopt, description: Mapping[str, Any]) -> None:
        """Do the same if another worker's head start is `announced` with this worker's model."""
        identity, versions = await self._own_model(description)
        if await self.announced.get() == identity:
            await self._adopt(adopt, identity, versions)

    async def _own_model(self, description: Mapping[str, Any]) -> tuple[bytes, list[tuple[memoryview, bytes]]]:
        keep = partial(self.weights.keep, self.store)
        codec = self.record.spec.workers.whole
        versions = [await in_daemon_thread(partial(keep, fragment, codec)) for fragment in self.layout.fragments]
        hashing = partial(self.connection.blobs.digests, versions)
        digests = await self.connection.persist(hashing, "read the server's limit", bounded=False)
        described = [self.layout.hash, digests, description.get("frozen")]
        return blake3(messages.pack(described)).digest(), list(zip(versions, digests, strict=True))

    async def _adopt(self, adopt: Adopt, identity: bytes, versions: Sequence[tuple[memoryview, bytes]]) -> None:
        self.identity = identity
        for fragment, version in enumerate(versions):
            self.ahead[fragment] = version
            await adopt(fragment, *version)
