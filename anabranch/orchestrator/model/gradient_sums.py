"""Downloads the gradients of a job in lockstep, and uploads their sums. `merge/gradient_sum.py` adds them."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from functools import partial

from anabranch._util.loops import run_all
from anabranch.merge._blocks import BLOCK
from anabranch.merge.codecs import codec_named
from anabranch.merge.gradient_sum import add_gradients
from anabranch.merge.kernels.plain import Halves
from anabranch.orchestrator.core.instructions import SumGradients
from anabranch.orchestrator.model.backend import LocalBackend
from anabranch.queue.protocol.keys import SYNCHRONIZER
from anabranch.queue.protocol.messages import Claim

CONCURRENT_SUMS = 2  # One is transferred while another is computed.
KEPT_SUMS = 2  # of each fragment. A replica has read a sum before it answers the next deal.
# Payloads are deleted together, once there are so many of them or they have so many bytes.
DELETED_AT_ONCE = 32
DELETED_AT_ONCE_BYTES = 8 * 2**20


class GradientSums:
    """Computes the sums that the core orders, and deletes the payloads that nobody needs any more.

    Attributes:
        residuals: The error feedback by fragment. It is not stored, since it is smaller than one step's rounding.
    """

    def __init__(self, backend: LocalBackend) -> None:
        self.residuals: dict[int, Halves] = {}
        self._backend = backend
        self._slots = asyncio.Semaphore(CONCURRENT_SUMS)
        self._sums: defaultdict[int, deque[Claim]] = defaultdict(deque)  # by fragment, from the oldest
        self._unneeded: list[Claim] = []

    async def add(self, order: SumGradients) -> Claim:
        """Return the reference to a fragment's sum. Raises `PayloadError` if one of its parts cannot be used."""
        payloads = self._backend.payloads or self._backend.store.blobs
        size = order.parts[0].elements
        data: dict[int, memoryview] = {}

        async def download(place: int) -> None:
            data[place] = await payloads.get(order.parts[place].claim, 4 * size)

        async with self._slots:
            await run_all(map(download, range(len(order.parts))), "fetch a gradient")
            parts = [(codec_named(part.claim.codec), data[place]) for place, part in enumerate(order.parts)]
            add = partial(add_gradients, parts, size, self.residuals.pop(order.index, None))
            total = add() if size <= BLOCK else await asyncio.to_thread(add)  # A thread costs more than one block.
            if total.residual is not None:
                self.residuals[order.index] = total.residual
            ttl_s = self._backend.spec.limits.blob_ttl_s
            claim = await payloads.put(SYNCHRONIZER, total.payload, total.codec, ttl_s)
        self._sums[order.index].append(claim)
        return claim

    async def clean_up(self, order: SumGradients) -> None:
        """Give up the parts of a sum, and this fragment's sums of earlier deals. Whatever is not deleted expires."""
        payloads = self._backend.payloads or self._backend.store.blobs
        unneeded = self._unneeded
        unneeded += [part.claim for part in order.parts]
        sums = self._sums[order.index]
        while len(sums) > KEPT_SUMS:
            unneeded.append(sums.popleft())
        if len(unneeded) >= DELETED_AT_ONCE or sum(claim.bytes for claim in unneeded) >= DELETED_AT_ONCE_BYTES:
            self._unneeded = []
            await payloads.delete(*unneeded)
