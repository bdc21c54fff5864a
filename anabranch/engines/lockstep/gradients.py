"""Turns a model's gradients into the payloads of a lockstep job, and the host's sum back into gradients."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import torch
from torch._utils import _flatten_dense_tensors

from anabranch.merge.codecs import INTEGER_BITS, SHARING, linear_bytes
from anabranch.merge.gradient_sum import quantize
from anabranch.queue.protocol.messages import GradientCodec, gradient_fragments
from anabranch.workers.model.quantized import Quantized
from anabranch.workers.model.torch_store import from_numpy

ABSENT, DENSE, SPARSE = range(3)  # as in `messages.GradientKinds`
_PADDING = -1
_FLOATS = {"fp32": torch.float32, "bf16": torch.bfloat16}


class _Segment(NamedTuple):
    """Consecutive elements of a fragment, which are padding or a range of one parameter's elements."""

    parameter: int
    start: int
    stop: int


def by_layers(named: Mapping[str, torch.nn.Parameter]) -> list[torch.nn.Parameter]:
    """Sort parameters by their names and the numbers in those, so that a fragment holds neighboring layers.

    A backward pass then completes one fragment after another. The run's layout mixes the layers instead, and a
    model's own order may differ between workers.
    """

    def key(name: str) -> list[int | str]:
        return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)]

    return [named[name] for name in sorted(named, key=key)]


def _cut(sizes: Sequence[int]) -> list[list[_Segment]]:
    """Cut the parameters into fragments. Padding keeps two parameters from sharing a scale of an integer codec."""
    groups = sum(-(-size // SHARING) for size in sizes)
    count = gradient_fragments(groups * SHARING)
    most = SHARING * -(-groups // count)
    fragments: list[list[_Segment]] = []
    room = 0
    for parameter, size in enumerate(sizes):
        start = 0
        while start < size:
            if not room:
                fragments.append([])
                room = most
            stop = min(size, start + room)
            fragments[-1].append(_Segment(parameter, start, stop))
            if padding := -(stop - start) % SHARING:
                fragments[-1].append(_Segment(_PADDING, 0, padding))
            room -= stop - start + padding
            start = stop
    return fragments


class Gradients:
    """The gradients of a model's trained parameters, as one vector that is cut into fragments.

    Only one fragment at a time takes memory on the device. The integer codecs keep each element's rounding error in
    main memory, and add it to the next gradient. That error is small, so a repeated step needs no correction.

    Attributes:
        sizes: The elements of each fragment.
        members: The numbers of the parameters in each fragment.
    """

    def __init__(self, parameters: Sequence[torch.nn.Parameter]) -> None:
        self.parameters = list(parameters)
        self._fragments = _cut([parameter.numel() for parameter in parameters])
        self.sizes = [sum(stop - start for _, start, stop in segments) for segments in self._fragments]
        self.members = [{segment.parameter for segment in segments} - {_PADDING} for segments in self._fragments]
        self._residuals: dict[int, torch.Tensor] = {}  # by fragment

    def clear(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def release(self) -> None:
        """Free the memory of the rounding errors."""
        self._residuals.clear()

    def fill_with_zeros(self) -> None:
        """A gradient scaler refuses a step without any gradient."""
        for parameter in self.parameters:
            if parameter.requires_grad:
                parameter.grad = torch.zeros_like(parameter)

    @torch.no_grad()
    def scale(self, factor: float) -> None:
        if factor != 1 and (present := [one.grad for one in self.parameters if one.grad is not None]):
            torch._foreach_mul_(present, factor)

    def kinds(self) -> bytes:
        """Say for each parameter whether its gradient is `ABSENT`, `DENSE` or `SPARSE`."""
        return bytes(_kind_of(parameter.grad) for parameter in self.parameters)

    def _first(self, index: int) -> torch.nn.Parameter:
        return self.parameters[self._fragments[index][0].parameter]

    def _device(self, index: int) -> torch.device:
        return self._first(index).device

    # --- sending ------------------------------------------------------------------------------------------

    @torch.no_grad()
    def encode(self, index: int, codec: GradientCodec, factor: float = 1.0) -> memoryview:
        """Encode `factor` times one fragment, in which an absent gradient is zeros. This waits for the device."""
        if codec in INTEGER_BITS:
            return self._quantized(index, INTEGER_BITS[codec], factor)
        values = self._joined(index, factor)
        if (residual := self._residuals.pop(index, None)) is not None:
            values += residual.to(values.device)
        return values.to(_FLOATS[codec]).view(torch.uint8).cpu().numpy().data

    def _quantized(self, index: int, bits: int, factor: float) -> memoryview:
        """A GPU needs few large operations, whereas a CPU is faster if it reads each gradient only once."""
        size = self.sizes[index]
        if index not in self._residuals:
            self._residuals[index] = torch.zeros(size, dtype=torch.bfloat16, device="cpu")
        residual = self._residuals[index]
        device = self._device(index)
        if self._first(index).is_cpu:
            segments = [segment for segment in self._fragments[index] if segment.parameter != _PADDING]
            pieces = (piece.detach().float().contiguous().view(-1) for piece in self._pieces(segments, device))
            scaled = (piece.numpy() if factor == 1 else piece.mul(factor).numpy() for piece in pieces)
            return quantize(scaled, residual.view(torch.int16).numpy().view("<u2"), bits)
        values = self._joined(index, factor).add_(residual.to(device))
        whole = slice(0, size)
        quantized = Quantized(values.new_empty(linear_bytes(size, bits), dtype=torch.uint8), size, bits)
        quantized.write(whole, values.clone())
        quantized.hold_back()
        # An overflow must not spoil the steps after the one that the gradient scaler skips.
        residual.copy_(values.sub_(quantized.read(whole)).nan_to_num_(0.0, 0.0, 0.0).bfloat16())
        return quantized.raw.cpu().numpy().data

    def _joined(self, index: int, factor: float) -> torch.Tensor:
        """Return a new vector. An adapter has hundreds of small gradients, so torch flattens them all."""
        pieces = list(self._pieces(self._fragments[index], self._device(index)))
        values: torch.Tensor = _flatten_dense_tensors(pieces)  # type: ignore[no-untyped-call]
        values = values.to(torch.float32, copy=len(pieces) == 1)  # A single piece is only viewed.
        return values if factor == 1 else values.mul_(factor)

    def _pieces(self, segments: Sequence[_Segment], device: torch.device) -> Iterator[torch.Tensor]:
        """Yield the values of each segment on the device. A whole gradient keeps its shape."""
        zero = torch.zeros(1, dtype=torch.float32, device=device)
        for parameter, start, stop in segments:
            gradient = None if parameter == _PADDING else self.parameters[parameter].grad
            if gradient is None:
                yield zero.expand(stop - start)
            elif stop - start == gradient.numel() and not gradient.is_sparse and gradient.device == device:
                yield gradient
            else:
                yield _range_of(gradient.to_dense().reshape(-1), start, stop).to(device)

    # --- receiving ----------------------------------------------------------------------------------------

    @torch.no_grad()
    def replace(self, payloads: Sequence[tuple[str, memoryview]], kinds: bytes) -> None:
        """Give each parameter its part of a sum, from the codec and the payload of every fragment."""
        flats = [
            _room_for(parameter) if kind else None for parameter, kind in zip(self.parameters, kinds, strict=True)
        ]
        for index, (codec, payload) in enumerate(payloads):
            self._decode(index, codec, payload, flats)
        for one, kind, flat in zip(self.parameters, kinds, flats, strict=True):
            if flat is None:
                one.grad = None
            elif kind == SPARSE:  # An embedding's gradient lists whole rows.
                one.grad = flat.view(one.shape).to_sparse(1)
            elif not one.is_contiguous():  # Fused optimizers need the parameter's own strides.
                one.grad = torch.empty_like(one).copy_(flat.view(one.shape))

    def _decode(self, index: int, codec: str, payload: memoryview, flats: Sequence[torch.Tensor | None]) -> None:
        """Write one fragment into the flat gradients of those parameters that have one."""
        segments = self._fragments[index]
        sizes = [stop - start for _, start, stop in segments]
        targets = {
            place: _range_of(flat, start, stop)
            for place, (parameter, start, stop) in enumerate(segments)
            if parameter != _PADDING and (flat := flats[parameter]) is not None
        }
        raw = from_numpy(np.frombuffer(payload, np.uint8)).to(self._device(index))
        size = self.sizes[index]
        quantized = Quantized(raw, size, INTEGER_BITS[codec]) if codec in INTEGER_BITS else None
        if quantized is not None and raw.is_cpu:
            offsets = [0, *accumulate(sizes)]
            for place, target in targets.items():
                quantized.read_into(slice(offsets[place], offsets[place + 1]), target)
        elif targets:
            values = raw.view(_FLOATS[codec]) if quantized is None else quantized.read(slice(0, size))
            pieces = values.split_with_sizes(sizes)
            torch._foreach_copy_(list(targets.values()), [pieces[place] for place in targets])


def _kind_of(gradient: torch.Tensor | None) -> int:
    if gradient is None:
        return ABSENT
    return SPARSE if gradient.is_sparse else DENSE


def _range_of(flat: torch.Tensor, start: int, stop: int) -> torch.Tensor:
    return flat if stop - start == flat.numel() else flat[start:stop]


def _room_for(parameter: torch.nn.Parameter) -> torch.Tensor:
    """Give the parameter a dense and contiguous gradient, in its present memory if possible, and return that flat."""
    gradient = parameter.grad
    if gradient is None or gradient.is_sparse or not gradient.is_contiguous():
        gradient = torch.empty_like(parameter, memory_format=torch.contiguous_format)
        parameter.grad = gradient
    return gradient.view(-1)
