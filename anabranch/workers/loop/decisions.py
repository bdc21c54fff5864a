"""The values on which the workers of a loop agree, named by the point of the loop at which each was given."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import FACT_LIMIT, pack
from anabranch.workers.job.worker import JobWorker


class Decisions:
    def __init__(self, worker: JobWorker) -> None:
        self._worker, self._point = worker, "the start"
        self._calls: Counter[str] = Counter()

    def move_to(self, point: str) -> None:
        self._point = point
        self._calls.clear()

    def agree(self, name: str, value: Any) -> Any:
        self._calls[name] += 1
        key = f"{name} at {self._point}, call {self._calls[name]}"
        return self._worker.agree(key, [storable(name, value)], comparable_only=True)[0]


def storable(name: str, value: Any) -> Any:
    """Convert tensors and arrays to numbers and lists. Raises `UsageError` if the run cannot store the result."""
    plain = _plain(value)
    try:
        fits = len(pack(plain)) <= FACT_LIMIT // 2
    except (TypeError, ValueError, OverflowError):
        fits = False
    if not fits:
        raise UsageError(
            f"{name}: the run cannot store {value!r:.80}. Use numbers, texts, and lists or dictionaries of them, up "
            f"to {FACT_LIMIT // 2048} KiB"
        )
    return plain


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _plain(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(one) for one in value]
    return value.tolist() if hasattr(value, "tolist") else value
