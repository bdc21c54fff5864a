"""A `TorchStore` for the default codecs that works in chunks and never expands a fragment to float32.

Workers receive versions in bfloat16, so the base needs only 2 bytes per parameter. An accelerator advances its base
with the int4 differences, which the host has verified. A CPU or an offloaded base uses the downloaded bytes directly.

On a rank of a sharded model, all payloads are those of the rank's cover (`covers.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from typing import NamedTuple, cast

import numpy as np
import torch

from anabranch.merge._blocks import BLOCK
from anabranch.merge.codecs import SHARING, encode, encoded_bytes
from anabranch.merge.fragments import Layout
from anabranch.workers.member.adoption import Float32
from anabranch.workers.member.outgoing import ComingBytes, EncodedDelta
from anabranch.workers.member.packed import PackedParameters, PackedVersion
from anabranch.workers.model.covers import Cover
from anabranch.workers.model.devices import deferred_download, upload
from anabranch.workers.model.int4 import Int4
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.tensors import Buffer, local, share_in, trainable
from anabranch.workers.model.torch_store import TorchStore, from_numpy

CHUNK = 1 << 22  # elements on an accelerator; larger chunks need fewer kernel launches but more memory


class _Piece(NamedTuple):
    """The overlap of a parameter and a chunk."""

    name: str
    parameter: torch.nn.Parameter
    own: slice  # in the flat local shard
    place: slice  # in the chunk


class _Quantized(EncodedDelta):
    """An update that stays on its device for error feedback, and is copied to the host only if it is sent."""

    def __init__(self, payload: Int4, size: int, exact: int) -> None:
        download = deferred_download(payload.raw)
        super().__init__("int4", ComingBytes(size, lambda: download().numpy().data), exact)
        self.payload = payload


class PackedStore(TorchStore, PackedParameters):
    """Requires consecutive shards. The inherited float32 methods still work, and keep their bases on the host."""

    def __init__(
        self,
        model: torch.nn.Module,
        layout: Layout,
        buffers: Mapping[str, Buffer] | None = None,
        *,
        offload_base: bool = False,
        adopter: Adopter | None = None,
    ) -> None:
        super().__init__(model, layout, buffers, offload_base=True, adopter=adopter)
        self._device = device = trainable(model)[0][1].device
        places = {name: share_in(parameter) for name, parameter in trainable(model)}
        self._covers = [Cover(fragment, places) for fragment in layout.fragments]
        resident = () if offload_base or device.type == "cpu" else self._covers
        self._halves = {i: torch.empty(c.size, dtype=torch.bfloat16, device=device) for i, c in enumerate(resident)}
        self._indices = {  # of the shared groups' elements and bytes
            i: (torch.from_numpy(cover.edges).to(device), torch.from_numpy(cover.shared_bytes).to(device))
            for i, cover in enumerate(self._covers)
            if cover.shared.size
        }
        # Adds the other ranks' elements to a fragment's shared groups, [groups, SHARING]. All ranks must call it.
        self.complete: Callable[[int, Float32], Float32] = lambda fragment, groups: groups
        self._digests: dict[int, bytes] = {}  # of the versions in `_halves`

    @torch.no_grad()
    def quantize(self, fragment: int, sent: Sequence[EncodedDelta] = ()) -> EncodedDelta:
        cover, exact, earlier = self._covers[fragment], self._fragments[fragment].exact, _payloads(sent)
        raw = torch.empty(encoded_bytes("int4", cover.size + exact, exact), dtype=torch.uint8, device=self._device)
        payload, edges = Int4(raw, cover.size), []
        for span, pieces in self._chunks(fragment):
            allocate = raw.new_zeros if cover.shared.size else raw.new_empty  # Other ranks' elements are not written.
            values = allocate(span.stop - span.start, dtype=torch.float32)
            for name, parameter, own, place in pieces:
                if own.start == 0:
                    live = _flat(parameter).to(self._device)
                values[place].copy_(self._bases[name][own].to(self._device)).sub_(live[own])
            if earlier:
                values -= _total(one.read(span) for one in earlier)
            first, end = cover.edges.searchsorted([span.start, span.stop])
            if first < end:
                edges.append(values.index_select(0, self._indices[fragment][0][first:end] - span.start))
            payload.write(span, values)
        self._encode_shared(fragment, edges, raw)
        if exact:
            self._buffer_delta(fragment, values := raw.new_empty(exact, dtype=torch.float32))
            if earlier:
                values -= _total(one.buffers.clone().view(torch.float32) for one in earlier)
            payload.buffers.copy_(values.view(torch.uint8))
        return _Quantized(payload, cover.size + exact, exact)

    def _encode_shared(self, fragment: int, edges: list[torch.Tensor], raw: torch.Tensor) -> None:
        """Encode the shared groups again with all their elements, so that every rank has the same scale and codes."""
        cover = self._covers[fragment]
        groups = np.zeros((cover.shared.size, SHARING), np.float32)
        if edges:
            groups.reshape(-1)[cover.slots] = torch.cat(edges).cpu().numpy()
        groups = self.complete(fragment, groups)
        if edges:
            encoded = _bytes(encode("int4", groups.reshape(-1)))
            raw.index_copy_(0, self._indices[fragment][1], encoded.to(self._device))

    def expect_packed(self, fragment: int, version: PackedVersion) -> None:
        pass

    def load_packed(self, fragment: int, version: PackedVersion) -> None:
        self._adopt(fragment, version, None)

    def rebase_packed(self, fragment: int, version: PackedVersion, applied: Sequence[EncodedDelta]) -> bool:
        if finite := self._is_finite(fragment, buffers=False):
            self._adopt(fragment, version, _payloads(applied))
        return finite

    @torch.no_grad()
    def _adopt(self, fragment: int, version: PackedVersion, applied: list[Int4] | None) -> None:
        """Rebase onto the version, or overwrite the parameters if `applied` is None."""
        weights, host = self._covers[fragment].size, _bytes(version.data)
        base, tail = host[: 2 * weights].view(torch.bfloat16), host[2 * weights :]
        resident, steps = self._halves.get(fragment), []
        if self._digests.pop(fragment, None) == version.since and resident is not None:
            self._uploading += (sources := [_bytes(difference) for difference in version.differences])
            steps = [Int4(upload(source, self._device), weights) for source in sources]
            base, tail = resident, steps[-1].buffers
        self._put(self._new_values(fragment, base, steps, applied))
        base = base if resident is None else resident
        self._bases |= {name: base[span.start : span.stop] for name, span in self._covers[fragment].spans.items()}
        if len(tail):
            self._set_buffers(fragment, tail.to(self._device, copy=True).view(torch.float32))
        self._digests[fragment] = version.digest

    def _new_values(
        self, fragment: int, source: torch.Tensor, steps: list[Int4], applied: list[Int4] | None
    ) -> Iterator[tuple[str, torch.nn.Parameter, torch.Tensor]]:
        """Yield each parameter's value on the new base, `source` plus `steps`, and update the device's base."""
        for span, pieces in self._chunks(fragment):
            new = source[span].to(self._device)
            for step in steps:
                new = step.advance(span, new)
            merged = _total(one.read(span) for one in applied) if applied else None
            for name, parameter, own, place in pieces:
                if own.start == 0:  # This is usually a view, so the parameter changes in place.
                    live = _flat(parameter).to(self._device, torch.float32, copy=self._adopter.compares)
                if applied is None:
                    live[own].copy_(new[place])
                else:
                    live[own].sub_(self._bases[name][own].to(self._device)).add_(new[place])
                if merged is not None:
                    live[own].add_(merged[place])
                if own.stop == len(live):
                    yield name, parameter, live
            if fragment in self._halves:
                self._halves[fragment][span].copy_(new)

    def _chunks(self, fragment: int) -> Iterator[tuple[slice, list[_Piece]]]:
        """An empty shard has a piece too, so that `on_adopt` gets the same names on all ranks."""
        size, cover = BLOCK if self._device.type == "cpu" else CHUNK, self._covers[fragment]
        chunks: dict[int, list[_Piece]] = {low: [] for low in range(0, max(cover.size, 1), size)}
        for name, parameter, _, _ in self._parts[fragment]:
            start, stop = cover.spans[name].start, cover.spans[name].stop
            last = max(stop - 1, 0)
            for low in range(min(start, last) // size * size, last + 1, size):
                first, end = max(start, low), min(stop, low + size)
                own, place = slice(first - start, end - start), slice(first - low, end - low)
                chunks[low].append(_Piece(name, parameter, own, place))
        return ((slice(low, min(low + size, cover.size)), pieces) for low, pieces in chunks.items())


def _payloads(updates: Sequence[EncodedDelta]) -> list[Int4]:
    return [cast("_Quantized", update).payload for update in updates]


def _total(parts: Iterable[torch.Tensor]) -> torch.Tensor:
    return reduce(torch.Tensor.add_, parts)


def _flat(parameter: torch.Tensor) -> torch.Tensor:
    return local(parameter).detach().reshape(-1)


def _bytes(data: memoryview) -> torch.Tensor:
    if not data.nbytes:  # An empty array has stride 0, which torch cannot view as another type.
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return from_numpy(np.frombuffer(data, np.uint8))
