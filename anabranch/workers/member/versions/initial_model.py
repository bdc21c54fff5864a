"""Uploads a worker's weights as the run's version 0, and lets its script train meanwhile. Runs in the I/O thread.

For a *head start*, the worker adopts its own weights as the run will publish them. If the run's model then has the
same digests, the worker's steps count like any others. Otherwise it joins again, and its examples are redone. Workers
that do not upload may do the same, if the job announces that it has begun with their model.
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

SCHEMA = 7  # the first message schema with head starts and with uploads in half precision
HEAD_START_S = 2.0  # of uploading, after which the script begins to train
LARGE = 1 << 19  # parameters from which it begins at once, since even a fast link takes a noticeable time
OFFER_AGAIN_S = 60.0
SAMPLE = 4096  # elements that rule out half precision quickly

Adopt = Callable[[int, memoryview, bytes], Awaitable[None]]  # takes a fragment's index, version and digest


@dataclass(eq=False, repr=False)
class OwnWeights:
    """The weights with which a process joined. They outlive its incarnations, and are read from several threads."""

    _kept: dict[int, tuple[memoryview, memoryview]] = field(default_factory=dict, init=False)  # as `split` returns
    _lock: Lock = field(default_factory=Lock, init=False)

    def read(self, store: ParameterStore, fragment: Fragment) -> Float32:
        with self._lock:
            if (halves := self._kept.get(fragment.index)) is None:
                return store.initial(fragment.index)
        return join(*halves, fragment.size, fragment.exact)

    def keep(self, store: ParameterStore, fragment: Fragment, codec: Codec) -> memoryview:
        """Copy the weights, because training is about to change them, and encode them as the run's version 0."""
        with self._lock:
            if (halves := self._kept.get(fragment.index)) is None:
                halves = self._kept[fragment.index] = split(store.initial(fragment.index), fragment.exact)
        return halves[0] if codec == "bf16" else as_version(self.read(store, fragment), codec, fragment.exact)


def as_version(weights: Float32, codec: Codec, exact: int) -> memoryview:
    """Encode weights as the run encodes version 0. The result is never a view of them."""
    return split(weights, exact)[0] if codec == "bf16" else encode(codec, np.array(weights), exact)


def smallest(weights: Float32, exact: int) -> tuple[memoryview, Codec]:
    """Encode weights without loss. Most published models have half precision, even if they are trained in float32."""

    def fits(codec: Codec, values: Float32, exact: int) -> memoryview | None:
        data = encode(codec, values, exact)
        same = np.array_equal(decode(codec, data, values.size, exact).view(np.uint32), values.view(np.uint32))
        return data if same else None

    sample = weights[: weights.size - exact : -(-weights.size // SAMPLE)].copy()
    halves: tuple[Codec, ...] = "bf16", "fp16"
    for codec in halves:
        if fits(codec, sample, 0) is not None and (data := fits(codec, weights, exact)) is not None:
            return data, codec
    return encode("fp32", weights), "fp32"


@dataclass(eq=False, repr=False)
class InitialUpload:
    """One incarnation's offer of version 0."""

    connection: RunConnection
    record: RunRecord
    layout: Layout
    store: ParameterStore
    weights: OwnWeights
    is_contested: bool = False  # Another worker was asked too, and its model may arrive first.
    ahead: dict[int, tuple[memoryview, bytes]] = field(default_factory=dict)  # a head start's versions and digests
    identity: bytes | None = None  # of a head start's model, with its frozen weights
    announced: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)  # the identity in another's head start

    async def offer(self, incarnation: int, description: Mapping[str, Any], post: Post) -> None:
        """Upload the model and offer it until cancelled. Its layout and references may be large too."""
        connection, ttl_s, sent = self.connection, self.record.spec.limits.blob_ttl_s, list[messages.Claim]()

        async def upload(data: bytes | memoryview, codec: str = "msgpack") -> messages.Claim:
            put = partial(connection.blobs.put, connection.name, memoryview(data), codec, ttl_s)
            sent.append(await connection.persist(put, "upload version 0", bounded=False))
            return sent[-1]

        async with connection.blobs.keeping(sent, ttl_s):  # the transfer may outlast the TTL
            layout = await upload(messages.pack(self.layout.to_wire()))
            # With a sharded model it waits for the other ranks, and must not hold up the end of the process.
            parts = [partial(self._encoded, fragment) for fragment in self.layout.fragments]
            claims = [await upload(*await in_daemon_thread(part)) for part in parts]
            listed = await upload(messages.pack([claim.model_dump() for claim in claims]))
            about = messages.pack(description) if description else b""
            described = await upload(about) if 0 < len(about) <= messages.DESCRIPTION_LIMIT else None
            offer = messages.Init(incarnation=incarnation, layout=layout, fragments=listed, description=described)
            while True:  # The run drops an offer that arrives while it verifies another, which may then fail.
                await post(offer)
                await asyncio.sleep(OFFER_AGAIN_S)

    def _encoded(self, fragment: Fragment) -> tuple[memoryview, Codec]:
        weights = self.weights.read(self.store, fragment)
        return (
            smallest(weights, fragment.exact) if self.record.schema >= SCHEMA else (encode("fp32", weights), "fp32")
        )

    async def start_ahead(self, adopt: Adopt, description: Mapping[str, Any]) -> None:
        """If the upload is slow, await `adopt` for each fragment of the version that the run is going to publish."""
        if sum(fragment.size for fragment in self.layout.fragments) < LARGE:
            await asyncio.sleep(HEAD_START_S)
        if self.record.schema >= SCHEMA and not self.is_contested:
            await self._adopt(adopt, *await self._own_model(description))

    async def follow_ahead(self, adopt: Adopt, description: Mapping[str, Any]) -> None:
        """Do the same if another worker's head start is `announced` with this worker's model."""
        identity, versions = await self._own_model(description)
        if await self.announced.get() == identity:
            await self._adopt(adopt, identity, versions)

    async def _own_model(self, description: Mapping[str, Any]) -> tuple[bytes, list[tuple[memoryview, bytes]]]:
        versions = [await self._version(fragment) for fragment in self.layout.fragments]
        described = [self.layout.hash, [digest for _, digest in versions], description.get("frozen")]
        return blake3(messages.pack(described)).digest(), versions

    async def _adopt(self, adopt: Adopt, identity: bytes, versions: Sequence[tuple[memoryview, bytes]]) -> None:
        self.identity = identity
        for fragment, version in enumerate(versions):
            self.ahead[fragment] = version
            await adopt(fragment, *version)

    async def _version(self, fragment: Fragment) -> tuple[memoryview, bytes]:
        data = await in_daemon_thread(
            partial(self.weights.keep, self.store, fragment, self.record.spec.workers.whole)
        )
        digest = partial(self.connection.blobs.digest, data)
        return data, await self.connection.persist(digest, "read the server's limit")
