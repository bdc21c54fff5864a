"""The part of a fragment's packed forms that one rank of a sharded model works on.

An int4 group is 64 consecutive elements of the whole fragment with one scale, and a shard may begin or end inside a
group. A rank's *cover* is the concatenation of all groups that its shards touch. It is encoded like a small fragment,
so payloads are split and joined by copying groups. The cover of an unsharded model is the rounded part.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from anabranch.merge.codecs import SHARING, encoded_bytes
from anabranch.merge.fragments import Fragment

Place = tuple[slice, ...]
"""The position of a shard in its tensor."""

Bytes = NDArray[np.uint8]
Form = Literal["bf16", "int4"]

_SCALE_BYTES = 2  # per group
_CODE_BYTES = SHARING // 2  # per group


def run_of(shape: tuple[int, ...], place: Place) -> range | None:
    """Return the shard's positions in the flat tensor, or None if they are not consecutive."""
    axes = [range(length)[part] for length, part in zip(shape, place, strict=True)]
    size = math.prod(map(len, axes))
    if not size:
        return range(0)
    first = 0
    last = 0
    for length, axis in zip(shape, axes, strict=True):
        first = first * length + axis[0]
        last = last * length + axis[-1]
    if last - first + 1 != size:
        return None
    return range(first, last + 1)


class Cover:
    """The int4 quantization groups of one fragment that one rank's shards touch.

    Attributes:
        size: The number of elements, including those of other ranks.
        spans: The position of each shard in the cover, by tensor name.
        shared: The fragment's groups that this rank shares with others.
        edges: The positions of this rank's elements in the shared groups: in the cover,
        slots: and in the concatenation of these groups.
    """

    def __init__(self, fragment: Fragment, places: Mapping[str, Place]) -> None:
        """Every shard must be consecutive (`run_of`)."""
        self._fragment = fragment
        self._runs: list[range] = []  # of the fragment's groups
        self.spans: dict[str, range] = {}
        groups = 0
        end = 0
        for tensor, start, _ in fragment.segments:
            if tensor.is_buffer or tensor.is_exact:
                continue
            run = run_of(tensor.shape, places[tensor.name])
            assert run is not None
            if run:
                low = (start + run.start) // SHARING
                high = -(-(start + run.stop) // SHARING)
                if self._runs and low <= self._runs[-1].stop:
                    groups -= len(self._runs[-1])
                    low = self._runs.pop().start
                end = start + run.stop + (groups - low) * SHARING
                groups += high - low
                self._runs.append(range(low, high))
            self.spans[tensor.name] = range(end - len(run), end)
        self.size = sum(min(run.stop * SHARING, fragment.rounded) - run.start * SHARING for run in self._runs)
        self._find_shared_groups()

    def _find_shared_groups(self) -> None:
        """Find the int4 groups that also hold other ranks' elements, and this rank's places in them."""
        spans = self.spans.values()
        gaps = zip([0, *(span.stop for span in spans)], [*(span.start for span in spans), self.size], strict=True)
        foreign = np.array([position for gap in gaps for position in range(*gap)], np.int64)
        self._partial = np.unique(foreign // SHARING)  # the shared groups, numbered within the cover
        positions = (self._partial[:, None] * SHARING + np.arange(SHARING)).ravel()
        self.slots = np.flatnonzero(~np.isin(positions, foreign) & (positions < self.size))
        self.edges = positions[self.slots]
        ends = np.cumsum([len(run) for run in self._runs], dtype=np.int64)
        offsets = np.array([run.stop for run in self._runs], np.int64) - ends
        self.shared = self._partial + offsets[np.searchsorted(ends, self._partial, side="right")]

    @property
    def shared_bytes(self) -> NDArray[np.int64]:
        """The positions of the shared groups' scales, and then of their codes, in the cover's int4 payload."""
        groups = self._partial[:, None]
        first_code = _SCALE_BYTES * -(-self.size // SHARING)
        scales = groups * _SCALE_BYTES + np.arange(_SCALE_BYTES)
        codes = first_code + groups * _CODE_BYTES + np.arange(_CODE_BYTES)
        return np.concatenate([scales.ravel(), codes.ravel()])

    def views(self, whole: Bytes, form: Form, *, buffers: bool) -> Iterator[Bytes]:
        """Yield the parts of the fragment's payload that together are the cover's payload."""
        weights = self._fragment.rounded
        cut = encoded_bytes(form, weights)
        first_code = _SCALE_BYTES * -(-weights // SHARING)
        if form == "bf16":
            sections = [(0, 2 * SHARING)]
        else:
            sections = [(0, _SCALE_BYTES), (first_code, _CODE_BYTES)]
        for start, width in sections:
            for run in self._runs:
                yield whole[start + run.start * width : min(start + run.stop * width, cut)]
        if buffers:
            yield whole[cut:]
