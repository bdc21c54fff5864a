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
"""

from __future__ import annotations

import torch

from anabranch.workers.model.tensors import Buffer, local


class FragmentBuffers:
    """The buffers at the end of one fragment, as a flat float32 vector. Nothing here waits for a device."""

    def __init__(self, parts: list[tuple[Buffer, slice]], size: int) -> None:
        self._parts = parts
        self._base = torch.zeros(size, dtype=torch.float32, device="cpu")
        self._carried: torch.Tensor | None = None  # Δ right after the last adoption; None: zeros
        self.pushed = False  # whether updates on this base were pushed, each with the buffers' whole Δ

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [there for buffer, _ in self._parts if (there := buffer.value) is not None]

    def read(self, out: torch.Tensor) -> torch.Tensor:
        """Write the live values into `out`, or the base for a buffer that is missing."""
        for buffer, place in self._parts:
            if buffer.value is None:
                out[place] = self._base[place]
            else:
                out[place] = flattened(buffer.value)
        return out

    def delta(self, out: torch.Tensor) -> torch.Tensor:
        if self._parts:
            return torch.sub(self._base.to(out.device), self.read(out), out=out)
        return out

    def show_base(self) -> None:
        for buffer, place in self._parts:
            buffer.put(self._base[place])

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
        counted = torch.where(own > 0, highest, live)
        for buffer, place in self._parts:
            if buffer.kind == "counter":  # A number in between may mean nothing, as for an index.
                values[place] = counted[place]
        values = torch.where(own == 0, target, values)
        return torch.where(values.isfinite() & live.isfinite(), values, version)

    def adopt(self, version: torch.Tensor, values: torch.Tensor | None) -> None:
        """Make `version` the base, and `values` live if given. It can be repeated after a lack of memory."""
        self._base = self._rounded(version)
        for buffer, place in self._parts:
            buffer.put((self._base if values is None else values)[place])
        if values is None:
            self._carried = None
        else:
            self._carried = self.delta(torch.empty_like(version))
        self.pushed = False

    def _rounded(self, version: torch.Tensor) -> torch.Tensor:
        """Round as the buffers do, so that Δ is exactly zero until they change."""
        values = version.clone()
        for buffer, place in self._parts:
            if buffer.kind == "counter":
                values[place].round_()
            elif (there := buffer.value) is not None and there.dtype != values.dtype:
                values[place] = values[place].to(there.dtype)
        return values


def flattened(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local values as a float32 vector, which is a view if possible."""
    return local(tensor).detach().reshape(-1).float()
