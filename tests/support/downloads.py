"""Counts the bytes of versions that workers download."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence

import pytest

from anabranch.queue.payloads.blobs import RedisBlobs
from anabranch.queue.protocol.messages import Claim


def count_downloads(monkeypatch: pytest.MonkeyPatch, thread: str) -> Counter[str]:
    """Return a counter of the bytes that threads of this name download from now on, by blob id."""
    counted, load = Counter[str](), RedisBlobs._load

    async def counting(
        blobs: RedisBlobs, claim: Claim, buffer: memoryview, numbers: Sequence[int], keep_s: float
    ) -> None:
        await load(blobs, claim, buffer, numbers, keep_s)
        if threading.current_thread().name == thread:
            counted[claim.id] += sum(min(claim.chunk_bytes, claim.bytes - n * claim.chunk_bytes) for n in numbers)

    monkeypatch.setattr(RedisBlobs, "_load", counting)
    return counted
