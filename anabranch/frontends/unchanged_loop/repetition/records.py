"""Keeps the calls of the last real batch, and earlier ones for a loop that alternates between tasks or shapes."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch

from anabranch.frontends.unchanged_loop.repetition.draws import RandomState
from anabranch.frontends.unchanged_loop.repetition.recorded_calls import CallSignature, RecordedCall

MAX_RECORD_BYTES = 1 << 28  # Beyond this size, a record takes only the trained calls of the first forward pass.
MAX_RECORDED_CALLS = 4096
MAX_AGE = 32  # An earlier call is dropped after so many records, since its loss is outdated.
MAX_SIGNATURES = 1024
RECENT_CALLS = 32
SCHEDULED_VALUES = 8  # An argument with so many values in the recent calls follows a schedule, and chooses no task.


@dataclass
class BatchRecord:
    """What a batch has computed up to its last backward pass. `is_whole` is false if a pause has interrupted it."""

    random_state: RandomState
    calls: list[RecordedCall] = field(default_factory=list)
    loss: torch.Tensor | None = None  # of the first pass
    passes: int = 0
    is_whole: bool = True


@dataclass
class _Variants:
    """The calls that differ only in the numbers among their arguments."""

    numbers: deque[Any] = field(default_factory=lambda: deque(maxlen=RECENT_CALLS))
    layout: Any = None  # the shapes of the first real output
    has_one_layout: bool = True


class CallRecords:
    """The recorded module calls of recent real batches. Each answers at most one call of a repeated batch.

    Attributes:
        last: The record of the last real batch.
        remaining: Its calls that the current repetition has not reached.
    """

    def __init__(self) -> None:
        self.last: BatchRecord | None = None
        self.remaining: list[RecordedCall] = []
        self._records = 0
        self._trained_keys: set[int] = set()  # These calls have reached the loss in the record before the last.
        self._earlier: dict[int, tuple[RecordedCall, int]] = {}  # by their keys, with the numbers of their records
        self._used: set[int] = set()  # the keys that have answered in the current batch
        self._new: list[RecordedCall] = []  # of the current batch. Only those before a backward pass are kept.
        self._bytes = 0  # of those
        self._counts: Counter[CallSignature] = Counter()
        self._variants: dict[CallSignature, _Variants] = {}

    def begin_record(self, random_state: RandomState, *, keeps_earlier: bool) -> None:
        """Begin the record of a real batch. With `keeps_earlier`, the calls of the previous ones stay available."""
        self._records += 1
        if self.last is not None:
            self._trained_keys = {call.key for call in self.last.calls if call.has_reached_loss}
        if not keeps_earlier:
            self._earlier.clear()
        elif self.last is not None:
            self._keep_as_earlier(self.last.calls)
        self.last = BatchRecord(random_state)

    def _keep_as_earlier(self, calls: list[RecordedCall]) -> None:
        for call in calls:
            if not call.is_frozen:
                self._earlier.pop(call.key, None)
                self._earlier[call.key] = (call, self._records)
        size = sum(call.bytes for call, _ in self._earlier.values())
        for key, (call, number) in list(self._earlier.items()):
            if size > MAX_RECORD_BYTES or len(self._earlier) > MAX_RECORDED_CALLS or number < self._records - MAX_AGE:
                size -= call.bytes
                del self._earlier[key]

    def end_batch(self) -> None:
        self.remaining = []
        self._new = []
        self._bytes = 0
        self._used.clear()
        self._counts.clear()

    def has_seen(self, signature: CallSignature) -> bool:
        return signature.numbers in self._variants_of(signature).numbers

    def note_call(self, signature: CallSignature) -> int:
        """Return the key of a real or a repeated call."""
        self._variants_of(signature).numbers.append(signature.numbers)
        self._counts[signature] += 1
        return hash((signature, self._counts[signature]))

    def _variants_of(self, signature: CallSignature) -> _Variants:
        variants = self._variants.pop(signature.without_numbers, None) or _Variants()
        self._variants[signature.without_numbers] = variants
        if len(self._variants) > MAX_SIGNATURES:
            del self._variants[next(iter(self._variants))]
        return variants

    def note_outputs(self, signature: CallSignature, outputs: list[torch.Tensor]) -> None:
        """Note whether the calls with this signature always give outputs of the same shapes."""
        variants = self._variants_of(signature)
        layout = [tensor.shape for tensor in outputs if not tensor.is_nested]
        variants.layout = variants.layout or layout
        variants.has_one_layout &= layout == variants.layout

    def has_room(self, *, is_essential: bool) -> bool:
        return len(self._new) < MAX_RECORDED_CALLS and (is_essential or self._bytes <= MAX_RECORD_BYTES)

    def add(self, call: RecordedCall) -> None:
        self._new.append(call)
        self._bytes += call.bytes

    def confirm(self, reached: set[int], *, is_repetition: bool) -> None:
        """A backward pass begins, which the calls with these keys have `reached`."""
        for call in self._new:
            call.has_reached_loss = call.key in reached
        if is_repetition:
            self._keep_as_earlier(self._new)
            self._used.update(call.key for call in self._new)
        elif self.last is not None:
            self.last.calls = self._without_interludes(self._new)
            self.last.passes += 1

    def _without_interludes(self, calls: list[RecordedCall]) -> list[RecordedCall]:
        """Leave out a skipped batch or an evaluation that has taken the usual place of a training call."""
        trained = {call.signature for call in calls if call.has_reached_loss}
        return [
            call
            for call in calls
            if call.has_reached_loss or call.signature not in trained or call.key not in self._trained_keys
        ]

    def candidates(self, signature: CallSignature, *, with_earlier: bool) -> Iterator[RecordedCall]:
        """Yield the unused calls that fit, the best one first."""
        yield from (call for call in self.remaining if call.signature == signature)
        if with_earlier:
            unused = (call for call, _ in self._earlier.values() if call.key not in self._used)
            yield from (call for call in unused if call.signature == signature)
        variants = self._variants_of(signature)
        if variants.has_one_layout and len(set(variants.numbers)) >= SCHEDULED_VALUES:
            trained = (call for call in self.remaining if not call.is_frozen)
            yield from (call for call in trained if call.signature.without_numbers == signature.without_numbers)

    def use(self, call: RecordedCall) -> bool:
        """Return whether the repetition is still on the last record's path."""
        self._used.add(call.key)
        if call not in self.remaining:
            return False
        index = self.remaining.index(call)
        del self.remaining[index]
        return all(earlier.is_frozen for earlier in self.remaining[:index])
