"""A `TorchStore` for the default codecs that works in chunks and never expands a fragment to float32.

Workers receive versions in bfloat16, so the base needs only 2 bytes per parameter, or 4 if the layout has a float32
base. An accelerator advances its base with the int4 differences, which the host has verified. A CPU or an offloaded
base uses the downloaded bytes directly. With an offloaded base, the device holds nothing between steps
(`placement.py`).

On a rank of a sharded model, all payloads are those of the rank's cover (`covers.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial, reduce
from typing import NamedTuple, cast

import numpy as np
import torch

from anabranch.merge._blocks import BLOCK
from anabranch.merge.codecs import SHARING, encode, encoded_bytes
from anabranch.merge.fragments import Layout
from anabranch.workers.member.updates.outgoing import ComingBytes, EncodedDelta
from anabranch.workers.member.updates.packed import PackedParameters, PackedVersion
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.model.covers import Cover
from anabranch.workers.model.devices import deferred_download, upload
from anabranch.workers.model.exact_parameters import ExactParameters
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.quantized import Quantized
from anabranch.workers.model.tensors import Buffer, joined, local, share_in, trainable
from anabranch.workers.model.torch_store import TorchStore, from_numpy

CHUNK = 1 << 22  # elements on an accelerator; larger chunks need fewer kernel launches but more memory
BASE_DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}


class _Piece(NamedTuple):
    """The part of a parameter that lies in one chunk of a fragment's flat vector."""

    name: str
    parameter: torch.nn.Parameter
    own: slice  # in the flat local shard
    place: slice  # in the chunk


class _Quantized(EncodedDelta):
    """An int4 update that stays beside the base for error feedback, and is copied to the host only if it is sent."""

    def __init__(self, payload: Quantized, size: int, exact: int) -> None:
        download = deferred_download(payload.raw)
        super().__init__("int4", ComingBytes(size, lambda: download().numpy().data), exact)
        self.payload = payload


class PackedStore(TorchStore, PackedParameters):
    """A `TorchStore` that works on bf16 and int4 data in chunks, without expanding a fragment to float32.

    It requires consecutive shards. The inherited float32 methods still work, and keep their bases on the host.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        layout: Layout,
        buffers: Mapping[str, Buffer] | None = None,
        *,
        offload_base: bool = False,
        adopter: Adopter | None = None,
    ) -> None:
        super().__init__(model, layout, buffers, offload_base=offload_base, adopter=adopter)
        self._home = trainable(model)[0][1].device
        places = {name: share_in(parameter) for name, parameter in trainable(model)}
        self._covers = [Cover(fragment, places) for fragment in layout.fragments]
        self._rounded_parts = [
            [(name, parameter) for name, parameter, _, _ in parts if name not in layout.exact_names]
            for parts in self._parts
        ]
        self._exact = [
            ExactParameters([(name, parameter) for name, parameter, _, _ in parts if name in layout.exact_names])
            for parts in self._parts
        ]
        self._base_dtype = BASE_DTYPES[layout.base]
        self._on_device: dict[int, torch.Tensor] = {}  # the bases that are on the device
        self._indices = {  # of the shared groups' elements and bytes
            i: (torch.from_numpy(cover.edges).to(self._home), torch.from_numpy(cover.shared_bytes).to(self._home))
            for i, cover in enumerate(self._covers)
            if cover.shared.size
        }
        # Adds the other ranks' elements to a fragment's shared groups, [groups, SHARING]. All ranks must call it.
        self.complete: Callable[[int, Float32], Float32] = lambda fragment, groups: groups
        self._digests: dict[int, bytes] = {}  # of the versions in `_on_device`

    @staticmethod
    def _peak_bytes(layout: Layout) -> int:
        return BASE_DTYPES[layout.base].itemsize + 1

    @property
    def _offload_base(self) -> bool:
        return True

    @property
    def _device(self) -> torch.device:
        """The device that computes the chunks."""
        if self.placement.has_scratch:
            return self._home
        return torch.device("cpu")

    @property
    def can_adopt_unchecked(self) -> bool:
        """A rebase leaves non-finite weights as they are, and the base does not depend on them."""
        return bool(self._on_device) and self.is_whole and not self._adopter.compares

    def _release(self) -> None:
        super()._release()
        self._on_device.clear()
        self._digests.clear()
        for exact in self._exact:
            exact.base = exact.base.cpu()

    def _set_base(self, fragment: int, new: torch.Tensor) -> None:
        super()._set_base(fragment, new)
        shape = self._fragments[fragment]
        exact = self._exact[fragment]
        exact.base = exact.as_stored(new[shape.rounded : shape.weights].to("cpu", copy=True))

    @torch.no_grad()
    def quantize(self, fragment: int, sent: Sequence[EncodedDelta] = ()) -> EncodedDelta:
        payload, edges = self.placement.attempt(partial(self._encode, fragment, _payloads(sent)))
        self._encode_shared(fragment, edges, payload.raw)
        exact = self._fragments[fragment].exact
        return _Quantized(payload, self._covers[fragment].size + exact, exact)

    def _encode(self, fragment: int, earlier: list[Quantized]) -> tuple[Quantized, list[torch.Tensor]]:
        """Return the update, and this rank's elements of the groups that it shares with others."""
        cover = self._covers[fragment]
        exact = self._fragments[fragment].exact
        device = self._device
        size = encoded_bytes("int4", cover.size + exact, exact)
        raw = torch.empty(size, dtype=torch.uint8, device=device if self.placement.is_resident else "cpu")
        payload = Quantized(raw, cover.size)
        edges = []
        for span, values in self._changes(fragment, device):
            if earlier:
                values -= _total(version.read(span, device) for version in earlier)
            first, end = cover.edges.searchsorted([span.start, span.stop])
            if first < end:
                edges.append(values.index_select(0, self._indices[fragment][0][first:end].to(device) - span.start))
            payload.write(span, values)
        if exact:
            payload.buffers.copy_(self._exact_changes(fragment, earlier).view(torch.uint8))
        return payload, edges

    def _exact_changes(self, fragment: int, earlier: list[Quantized]) -> torch.Tensor:
        """Return the part of Δ that stays in float32."""
        device = self._device
        weights = self._exact[fragment].size
        values = torch.empty(self._fragments[fragment].exact, dtype=torch.float32, device=device)
        if weights:
            values[:weights] = self._exact[fragment].delta(device)
        self._buffers[fragment].delta(values[weights:])
        end = weights if self._buffers[fragment].pushed else len(values)
        if earlier and end:
            values[:end] -= self._floats([version.buffers for version in earlier])[:end]
        return values

    def _changes(self, fragment: int, device: torch.device) -> Iterator[tuple[slice, torch.Tensor]]:
        """Yield each chunk of Δ in new memory."""
        cover = self._covers[fragment]
        if self._is_one_vector(fragment):
            values = self._joined_rounded(fragment)
            yield slice(0, cover.size), torch.sub(self._rounded_base(fragment).to(device), values, out=values)
            return
        for span, pieces in self._chunks(fragment):
            allocate = torch.zeros if cover.shared.size else torch.empty  # Other ranks' elements are not written.
            values = allocate(span.stop - span.start, dtype=torch.float32, device=device)
            for name, parameter, own, place in pieces:
                if own.start == 0:
                    live = self._flat(parameter)
                values[place].copy_(self._bases[name][own].to(device)).sub_(live[own].to(device))
            yield span, values

    @property
    def _chunk_size(self) -> int:
        if self._home.type == "cpu":
            return BLOCK
        return CHUNK

    def _is_one_vector(self, fragment: int) -> bool:
        fits = 0 < self._covers[fragment].size <= self._chunk_size
        return fits and fragment in self._joined_bases and self._are_alike(fragment, self._device)

    def _joined_rounded(self, fragment: int) -> torch.Tensor:
        return joined(parameter for _, parameter in self._rounded_parts[fragment])

    def _rounded_base(self, fragment: int) -> torch.Tensor:
        base = self._joined_bases[fragment]
        size = self._covers[fragment].size
        if len(base) > size:  # A float32 method has set it.
            return base[:size]
        return base

    def _encode_shared(self, fragment: int, edges: list[torch.Tensor], raw: torch.Tensor) -> None:
        """Encode the shared groups again with all their elements, so that every rank has the same scale and codes."""
        cover = self._covers[fragment]
        groups = np.zeros((cover.shared.size, SHARING), np.float32)
        if edges:
            groups.reshape(-1)[cover.slots] = torch.cat(edges).cpu().numpy()
        groups = self.complete(fragment, groups)
        if edges:
            encoded = _bytes(encode("int4", groups.reshape(-1)))
            raw.index_copy_(0, self._indices[fragment][1].to(raw.device), encoded.to(raw.device))

    def expect_packed(self, fragment: int, version: PackedVersion) -> None:
        pass

    def load_packed(self, fragment: int, version: PackedVersion) -> None:
        self._adopt(fragment, version, None)

    def rebase_packed(self, fragment: int, version: PackedVersion, applied: Sequence[EncodedDelta]) -> bool:
        finite = self.assumes_finite or self._is_finite(fragment, buffers=False)
        if finite:
            self._adopt(fragment, version, _payloads(applied))
        return finite

    @torch.no_grad()
    def _adopt(self, fragment: int, version: PackedVersion, applied: list[Quantized] | None) -> None:
        """Rebase onto the version, or overwrite the parameters if `applied` is None."""
        cut = self._base_dtype.itemsize * self._covers[fragment].size
        host = _bytes(version.data)
        base = host[:cut].view(self._base_dtype)
        tail = host[cut:]
        steps = self.placement.attempt(partial(self._differences, fragment, version))
        self._digests.pop(fragment, None)
        if applied is None or not self._rebase_as_one_vector(fragment, base, steps, applied):
            self._put(self._new_values(fragment, base, steps, applied))
        base = self._on_device.get(fragment, base)
        if fragment in self._joinable:
            self._joined_bases[fragment] = base
        self._bases |= {name: base[span.start : span.stop] for name, span in self._covers[fragment].spans.items()}
        if len(tail):
            self._adopt_tail(fragment, steps[-1].buffers if steps else tail, applied)
        if fragment in self._on_device:
            self._digests[fragment] = version.digest

    def _adopt_tail(self, fragment: int, tail: torch.Tensor, applied: list[Quantized] | None) -> None:
        """Adopt the float32 part of a version, which has the exact parameters and then the buffers."""
        attempt = self.placement.attempt
        keep = applied is not None
        cut = 4 * self._exact[fragment].size
        if cut:
            self._adopt_exact(fragment, tail[:cut], [version.buffers[:cut] for version in applied or ()], keep=keep)
        if len(tail) > cut:
            merged = None
            if applied:
                merged = attempt(partial(self._floats, [version.buffers[cut:] for version in applied]))
            self._adopt_buffers(fragment, attempt(partial(self._floats, [tail[cut:]])), merged, keep=keep)

    def _adopt_exact(self, fragment: int, raw: torch.Tensor, applied: list[torch.Tensor], *, keep: bool) -> None:
        """Apply a version to the tensors that travel as float32. With `keep`, their local progress stays."""
        exact = self._exact[fragment]

        def compute() -> tuple[torch.Tensor, torch.Tensor]:
            place = self._home if self.placement.is_resident else torch.device("cpu")
            version = raw.to(place, copy=True).view(torch.float32)
            values = version
            if keep:
                values = exact.rebased(version, self._floats(applied) if applied else None, self._device)
            return exact.as_stored(version), values

        base, values = self.placement.attempt(compute)
        self._put(exact.separated(values))
        exact.base = base if self.placement.is_resident else base.cpu()
        self._bases |= {name: piece for name, _, piece in exact.separated(exact.base)}

    def _floats(self, tails: list[torch.Tensor]) -> torch.Tensor:
        """Sum the float32 parts of payloads, whose bytes are not aligned."""
        return _total(tail.to(self._device, copy=True).view(torch.float32) for tail in tails)

    def _placed(self, values: torch.Tensor) -> torch.Tensor:
        if self.placement.has_scratch:
            return values
        return values.cpu()

    def _differences(self, fragment: int, version: PackedVersion) -> list[Quantized]:
        """Make room for a base that belongs on the device, and upload the differences that advance it, if any do."""
        weights = self._covers[fragment].size
        if self.placement.is_resident and self._home.type != "cpu" and fragment not in self._on_device:
            self._on_device[fragment] = torch.empty(weights, dtype=self._base_dtype, device=self._home)
        if fragment not in self._digests or self._digests[fragment] != version.since:
            return []
        self._uploading += (sources := [_bytes(difference) for difference in version.differences])
        return [Quantized(upload(source, self._home), weights) for source in sources]

    def _rebase_as_one_vector(
        self, fragment: int, base: torch.Tensor, steps: list[Quantized], applied: list[Quantized]
    ) -> bool:
        """Return False, having changed nothing, if the parameters cannot be joined."""

        def rebased() -> tuple[torch.Tensor, torch.Tensor] | None:
            if not self._is_one_vector(fragment):
                return None
            new, merged = self._new_chunk(fragment, slice(0, len(base)), base, steps, applied)
            values = self._joined_rounded(fragment).sub_(self._rounded_base(fragment).to(self._device)).add_(new)
            if merged is not None:
                values.add_(merged)
            return values, new

        result = self.placement.attempt(rebased)
        if result is None:
            return False
        values, new = result
        parts = self._rounded_parts[fragment]
        pieces = values.split_with_sizes([parameter.numel() for _, parameter in parts])
        self._put((name, parameter, piece) for (name, parameter), piece in zip(parts, pieces, strict=True))
        if fragment in self._on_device:
            self._on_device[fragment].copy_(new)
        return True

    def _new_values(
        self, fragment: int, base: torch.Tensor, steps: list[Quantized], applied: list[Quantized] | None
    ) -> Iterator[tuple[str, torch.nn.Parameter, torch.Tensor]]:
        """Yield each parameter's value on the new `base`, and update the device's base."""
        attempt = self.placement.attempt
        for span, pieces in self._chunks(fragment):
            new, merged = attempt(partial(self._new_chunk, fragment, span, base, steps, applied))
            for piece in pieces:
                if piece.own.start == 0:  # This is usually a view, so the parameter changes in place.
                    live = attempt(partial(self._flat, piece.parameter, copy=self._adopter.compares))
                if applied is None:
                    live[piece.own].copy_(new[piece.place])
                else:
                    attempt(partial(self._rebase_piece, piece, live[piece.own], new, merged))
                if piece.own.stop == len(live):
                    yield piece.name, piece.parameter, live
            if fragment in self._on_device:
                self._on_device[fragment][span].copy_(new)

    def _new_chunk(
        self, fragment: int, span: slice, base: torch.Tensor, steps: list[Quantized], applied: list[Quantized] | None
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Return a chunk of the new base, and of this worker's updates that it contains."""
        if steps and fragment in self._on_device:
            new = reduce(lambda old, step: step.advance(span, old), steps, self._on_device[fragment][span])
        else:
            new = base[span].to(self._device)
        return new, _total(version.read(span, self._device) for version in applied) if applied else None

    def _rebase_piece(
        self, piece: _Piece, live: torch.Tensor, new: torch.Tensor, merged: torch.Tensor | None
    ) -> None:
        device = self._device
        old = self._bases[piece.name][piece.own].to(device)
        values = live.to(device).float()
        added = [chunk[piece.place].to(device) for chunk in (new, merged) if chunk is not None]
        _total([values.sub_(old), *added])
        if values is not live:
            live.copy_(values)

    def _flat(self, parameter: torch.Tensor, *, copy: bool = False) -> torch.Tensor:
        """Return the local values as a vector: a view if possible, or on request a float32 `copy`."""
        values = local(parameter).detach()
        if copy:
            return values.to(self._device).reshape(-1).to(torch.float32, copy=True)
        return (values if values.is_contiguous() else values.to(self._device)).reshape(-1)

    def _chunks(self, fragment: int) -> Iterator[tuple[slice, list[_Piece]]]:
        """An empty shard has a piece too, so that `on_adopt` gets the same names on all ranks."""
        size = self._chunk_size
        cover = self._covers[fragment]
        chunks: dict[int, list[_Piece]] = {low: [] for low in range(0, max(cover.size, 1), size)}
        for name, parameter in self._rounded_parts[fragment]:
            start = cover.spans[name].start
            stop = cover.spans[name].stop
            last = max(stop - 1, 0)
            for low in range(min(start, last) // size * size, last + 1, size):
                first = max(start, low)
                end = min(stop, low + size)
                own = slice(first - start, end - start)
                place = slice(first - low, end - low)
                chunks[low].append(_Piece(name, parameter, own, place))
        return ((slice(low, min(low + size, cover.size)), pieces) for low, pieces in chunks.items())


def _payloads(updates: Sequence[EncodedDelta]) -> list[Quantized]:
    return [cast("_Quantized", update).payload for update in updates]


def _total(parts: Iterable[torch.Tensor]) -> torch.Tensor:
    return reduce(torch.Tensor.add_, parts)


def _bytes(data: memoryview) -> torch.Tensor:
    if not data.nbytes:  # An empty array has stride 0, which torch cannot view as another type.
        return torch.empty(0, dtype=torch.uint8, device="cpu")
    return from_numpy(np.frombuffer(data, np.uint8))
