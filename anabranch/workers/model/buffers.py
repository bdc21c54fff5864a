"""Keeps a fragment's buffers in step with the global model, without erasing their latest updates.

A version is a few steps old when it arrives. Overwriting a running mean with it would lose those steps: most
of them at a short sync interval. Adding them to it, as for weights, would overshoot, because a moving average forgets
its past, and a variance could become negative. So each element moves by as much as the version differs from what this
worker had sent, less the distance that the element has travelled since:

    sent  now  version  result
     5     5     8        8      nothing has happened since, so the version counts
     5     7     5        7      the version is this worker's own past
     5     7     8        8      the others were further ahead
     5     7     2        6      they differ by 3, and the newer steps excuse 2

The result lies between the worker's value and the version's. It treats workers above and below the average alike, so
their mean follows the data at full speed, and they differ by no more than the changes of a few steps.

That rule suits the statistics of normalization layers. Copied buffers (`merge/copied_buffers.py`) are never mixed: a
worker either keeps all its own, or takes all of the version's.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

import torch

from anabranch.merge.names import Kind
from anabranch.workers.model.tensors import Buffer, is_sharded, joined, local, replacement

SMALL = 1 << 12  # elements up to which calling an operation takes longer than its work
_HALF = (torch.float16, torch.bfloat16)


class _Form(NamedTuple):
    """The kind, dtype and device of a buffer. Buffers that share them can be handled as one vector."""

    kind: Kind
    dtype: torch.dtype
    device: torch.device


class FragmentBuffers:
    """Synchronizes the module buffers of one fragment, as a flat float32 vector. Nothing here waits for a device.

    Each BatchNorm has three small buffers, so a fragment may have dozens. They share their operations where possible.
    """

    def __init__(self, parts: list[tuple[Buffer, slice]], size: int) -> None:
        self._parts = parts
        self._sizes = [place.stop - place.start for _, place in parts]
        self._counters = [at for at, (buffer, _) in enumerate(parts) if buffer.kind == "counter"]
        self._base = torch.zeros(size, dtype=torch.float32, device="cpu")
        self._copied_size = sum(buffer.shape.numel() for buffer, _ in parts if buffer.is_copied)
        self._copied = slice(size - self._copied_size, size)
        self._unrounded = self._base[self._copied]  # the copied buffers as the version has them
        self.gives_way = False  # whether any new copied buffers in the next version replace the live ones
        self._carried: torch.Tensor | None = None  # Δ right after the last adoption; None: zeros
        self.pushed = False  # whether updates on this base were pushed, each with the buffers' whole Δ

    @property
    def buffers(self) -> list[Buffer]:
        return [buffer for buffer, _ in self._parts]

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [there for buffer, _ in self._parts if (there := buffer.value) is not None]

    @torch.no_grad()
    def read(self, out: torch.Tensor) -> torch.Tensor:
        """Write the live values into `out`, or the base for a buffer that is missing."""
        tensors = self.tensors
        is_complete = len(tensors) == len(self._parts)
        if tensors and is_complete and all(_is_small(there) and there.device == out.device for there in tensors):
            return out.copy_(joined(there if there.dtype == out.dtype else there.float() for there in tensors))
        for buffer, place in self._parts:
            if buffer.value is None:
                out[place] = self._base[place]
            else:
                out[place] = flattened(buffer.value)
        return out

    def delta(self, out: torch.Tensor) -> torch.Tensor:
        """Write Δ into `out`, but for copied buffers their values."""
        if not self._parts:
            return out
        base = self._base.to(out.device)
        self.read(out)
        if not self._copied_size:
            return torch.sub(base, out, out=out)
        live = out[self._copied]
        values = torch.where(live == base[self._copied], self._unrounded.to(out.device), live)
        torch.sub(base, out, out=out)
        out[self._copied] = values
        return out

    def show_base(self) -> None:
        self.show(self._base)

    @torch.no_grad()
    def show(self, values: torch.Tensor) -> None:
        """Do `Buffer.put` for all buffers."""
        if not self._parts:
            return
        groups = defaultdict[_Form, list[tuple[torch.Tensor, torch.Tensor]]](list)
        for (buffer, _), value in zip(self._parts, values.split_with_sizes(self._sizes), strict=True):
            there = buffer.value
            if there is not None and _is_small(there):
                groups[_Form(buffer.kind, there.dtype, there.device)].append((there, value))
            else:
                buffer.put(value)
        for form, pairs in groups.items():
            tensors = [there for there, _ in pairs]
            new = replacement(joined(tensors), joined(value for _, value in pairs).to(form.device), form.kind)
            for there, piece in zip(tensors, new.split_with_sizes([there.numel() for there in tensors]), strict=True):
                there.copy_(piece if there.ndim == 1 else piece.view(there.shape))

    def _with_counters(self, values: torch.Tensor, counted: torch.Tensor) -> torch.Tensor:
        """Return a copy of `values` in which the counters are those of `counted`."""
        pieces = list(values.split_with_sizes(self._sizes))
        others = counted.split_with_sizes(self._sizes)
        for at in self._counters:
            pieces[at] = others[at]
        return torch.cat(pieces)

    def reset(self) -> None:
        self.show_base()
        self._carried = None
        self.pushed = False

    def carry(self, version: torch.Tensor, applied: torch.Tensor | None) -> torch.Tensor:
        """Compute the live values on `version`, which contains this worker's Δ `applied`. Changes nothing."""
        device = version.device
        base = self._base.to(device)
        live = self.read(torch.empty_like(version))
        if applied is None or self.pushed:
            # The version's steps ran beside ours, so compare from the last adoption on. It may have no news at all.
            if self._carried is None:
                then = torch.zeros_like(base)
            else:
                then = self._carried.to(device)
            target = torch.where(self._rounded(version) == base, live, version)
        else:
            then = applied.to(device)
            target = version
        own = then - (base - live)
        theirs = target - (base - then)
        values = live + theirs.sign() * (theirs.abs() - own.abs()).clamp(min=0)
        highest = torch.maximum(live, target)
        values = torch.maximum(torch.minimum(values, highest), torch.minimum(live, target))  # despite rounding
        if self._counters:  # A number in between may mean nothing, as for an index.
            values = self._with_counters(values, torch.where(own > 0, highest, live))
        values = torch.where(own == 0, target, values)
        values = torch.where(values.isfinite() & live.isfinite(), values, version)
        if self._copied_size:
            values[self._copied] = self._carry_copied(live[self._copied], version[self._copied], applied)
        return values

    def _carry_copied(self, live: torch.Tensor, version: torch.Tensor, applied: torch.Tensor | None) -> torch.Tensor:
        device = version.device
        if self.gives_way or self.pushed:  # Its values count only while nobody else changes them.
            keeps = (version == self._unrounded.to(device)).all()
        elif applied is None:  # It has missed the round, and may be the source of the next one.
            keeps = (live != self._base[self._copied].to(device)).any()
        else:  # The source's live values continue the version's.
            keeps = (version == applied[self._copied].to(device)).all()
        return torch.where(keeps & live.isfinite().all(), live, version)

    def adopt(self, version: torch.Tensor, values: torch.Tensor | None) -> None:
        """Make `version` the base, and `values` live if given. It can be repeated after a lack of memory."""
        self._base = self._rounded(version)
        self._unrounded = self._base[self._copied]
        if self._copied_size and any(there.dtype in _HALF for there in self.tensors):
            self._unrounded = version[self._copied].clone()
        if values is None:
            self.show(self._base)
            self._carried = None
        else:
            self.show(values)
            self._carried = self.delta(torch.empty_like(version))
        self.pushed = False
        self.gives_way = False

    def _rounded(self, version: torch.Tensor) -> torch.Tensor:
        """Round as the buffers do, so that Δ is exactly zero until they change."""
        if self._counters:
            values = self._with_counters(version, version.round())
        else:
            values = version.clone()
        for buffer, place in self._parts:
            if buffer.kind != "counter" and (there := buffer.value) is not None and there.dtype != values.dtype:
                values[place] = values[place].to(there.dtype)
        return values


def _is_small(tensor: torch.Tensor) -> bool:
    return tensor.numel() <= SMALL and not is_sharded(tensor)


def flattened(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local values as a float32 vector, which is a view if possible."""
    return local(tensor).detach().reshape(-1).float()
