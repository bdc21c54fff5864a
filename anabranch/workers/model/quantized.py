"""The integer codecs on torch tensors. Finite results have the same bits as those of `merge/kernels/plain.py`."""

from __future__ import annotations

import torch

from anabranch.merge.codecs import SHARING, linear_bytes
from anabranch.merge.kernels import kernels_for
from anabranch.merge.kernels.plain import HELD_BACK, LEAST_KEPT


class Quantized:
    """An int4 or int8 vector in the wire format, as a uint8 tensor. Every `span` must start at a group boundary."""

    def __init__(self, raw: torch.Tensor, weights: int, bits: int = 4) -> None:
        groups = -(-weights // SHARING)
        cut = linear_bytes(weights, bits)
        self.raw = raw
        self.buffers = raw[cut:]  # float32, but not aligned
        self._weights = weights
        self._bits = bits
        self._scales = raw[: 2 * groups].view(torch.int16)
        self._codes = raw[2 * groups : cut].view(groups, SHARING * bits // 8)

    def write(self, span: slice, values: torch.Tensor) -> None:
        """Encode float32 `values`, and use their memory as scratch space. The payload may be on the host."""
        scales, codes = self._groups(span)
        missing = -len(values) % SHARING
        if missing:
            values = torch.nn.functional.pad(values, (0, missing))
        values = values.view(len(scales), SHARING)
        if values.is_cpu:
            levels = torch.empty_like(values).numpy()
            kernels_for(self._weights).encode(values.numpy(), scales.numpy().view("<u2"), codes.numpy(), levels)
            return
        largest = values.abs().amax(dim=1)
        # Divide by a tensor, because a backend may replace division by a number with an inexact multiplication.
        most = torch.full_like(largest, 2 ** (self._bits - 1) - 1)
        bits = (largest / most).view(torch.int32) & 0x7FFFFFFF
        rounded = ((bits.clamp_(1 << 23, 0x7FC00000) + 0xFFFF) >> 16).to(torch.int16)
        values.mul_(_widened(rounded).reciprocal_()).round_()
        if self._bits == 8:
            codes.copy_(values.to(torch.int8).view(torch.uint8))
        else:
            values.add_(8)
            codes.copy_(torch.add(values[:, 0::2], values[:, 1::2], alpha=16).to(torch.uint8))
        scales.copy_(rounded)

    def hold_back(self) -> None:
        """Lower the scales of an int4 gradient, as the kernel `encode_with_feedback` does."""
        if self._bits != 4:
            return
        low, high = ((nibbles.to(torch.int8) - 8).abs_() for nibbles in (self._codes & 15, self._codes >> 4))
        mean = low.add_(high).sum(dim=1, keepdim=True, dtype=torch.float32) / SHARING
        held = torch.full_like(mean, float(HELD_BACK)) / mean.square().square()
        lowered = _widened(self._scales) * (1 - held).clamp_(min=float(LEAST_KEPT))
        # A GPU may set all bits of a NaN, which would then round up to zero.
        bits = lowered.view(torch.int32).clamp_(max=0x7FC00000)
        self._scales.copy_((bits[:, 0] + 0x8000) >> 16)

    def read(self, span: slice, device: torch.device | None = None) -> torch.Tensor:
        """Decode into a new float32 vector, by default on the payload's device."""
        scales, codes = (part.to(device) for part in self._groups(span))
        if codes.is_cpu:
            values = codes.new_empty((len(codes), SHARING), dtype=torch.float32)
            self._decode_on_cpu(scales, codes, values)
        elif self._bits == 8:
            values = codes.view(torch.int8).float().mul_(_widened(scales))
        else:
            values = torch.stack([codes & 15, codes >> 4], dim=2).view(len(codes), SHARING).float()
            values.sub_(8).mul_(_widened(scales))
        return values.view(-1)[: span.stop - span.start]

    def read_into(self, span: slice, target: torch.Tensor) -> None:
        """Decode into a contiguous vector. On the CPU, whole groups of float32 need no copy."""
        if self.raw.is_cpu and target.is_cpu and target.dtype == torch.float32 and not len(target) % SHARING:
            self._decode_on_cpu(*self._groups(span), target.detach().view(-1, SHARING))
        else:
            target.copy_(self.read(span))

    def _decode_on_cpu(self, scales: torch.Tensor, codes: torch.Tensor, values: torch.Tensor) -> None:
        kernels_for(self._weights).decode(scales.numpy().view("<u2"), codes.numpy(), values.numpy())

    def advance(self, span: slice, old: torch.Tensor) -> torch.Tensor:
        """Add this difference to a base. In bfloat16, ties round away from zero, unlike in torch's own cast."""
        new = self.read(span).add_(old)
        if old.dtype == torch.float32:
            return new
        bits = new.view(torch.int32)
        return bits.add_(0x8000).bitwise_right_shift_(16).to(torch.int16).view(torch.bfloat16)

    def _groups(self, span: slice) -> tuple[torch.Tensor, torch.Tensor]:
        groups = slice(span.start // SHARING, -(-span.stop // SHARING))
        return self._scales[groups], self._codes[groups]


def _widened(scales: torch.Tensor) -> torch.Tensor:
    return scales.view(torch.bfloat16).float()[:, None]
