"""A torch model as a `ParameterStore`: Δ is computed on the model's device, transfers are flat fragments."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch

from anabranch.merge.fragments import Fragment, Layout, TensorSpec
from anabranch.workers.member.adoption import Float32
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.tensors import Buffer, local, reshard, trainable

log = logging.getLogger("anabranch.worker")

_Change = Callable[[torch.Tensor, int, int], torch.Tensor]
"""Maps a parameter and its start and stop in the fragment to its new flat value."""


class TorchStore:
    """Keeps one flat float32 base per fragment: 4 extra bytes per parameter, on the device or the host.

    A half-precision parameter rounds adopted values, so its base is rounded too, and Δ is exactly zero until it
    trains. Buffers hold no unmerged work and are overwritten under every policy. For a sharded model, fragments
    contain only this rank's shards (`sharded_store.py`).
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
        """With `offload_base`, bases stay on the host and move to the device one fragment at a time."""
        named, buffers = dict(trainable(model)), buffers or {}
        whole, layout = layout, _share_of(layout, named)
        self.is_whole = layout == whole
        self._model = model
        self.agree: Callable[[bool], bool] = bool  # logical AND across ranks
        self._parts = [
            [(tensor.name, named[tensor.name], start, stop) for tensor, start, stop in found if not tensor.is_buffer]
            for found in (fragment.segments for fragment in layout.fragments)
        ]
        self._buffers = [
            [(buffers[tensor.name], start, stop) for tensor, start, stop in fragment.buffers]
            for fragment in layout.fragments
        ]
        if rounded := [name for name, p in named.items() if p.dtype.itemsize < torch.float32.itemsize]:
            log.warning(
                "%d parameters are in half precision (%s …): they round global updates, and lose those smaller "
                "than their spacing; use float32 parameters with autocast", len(rounded), rounded[0],
            )  # fmt: skip
        self._adopter = adopter or Adopter()
        self._first = next(iter(named.values()))
        where = torch.device("cpu") if offload_base else self._device
        self._bases = [torch.empty(fragment.size, device=where) for fragment in layout.fragments]

    @property
    def _device(self) -> torch.device:
        """The model's current device, which may change after joining."""
        return self._first.device

    @torch.no_grad()
    def delta(self, fragment: int) -> Float32:
        kept = self._bases[fragment].to(self._device)
        result = _room(kept.numel(), self._device)
        for _, parameter, start, stop in self._parts[fragment]:
            live = local(parameter).detach().reshape(-1).to(self._device)
            if live.dtype == torch.float64:  # rounded once, and after the difference was taken
                result[start:stop] = kept[start:stop].double() - live
            else:
                torch.sub(kept[start:stop], live.float(), out=result[start:stop])
        for buffer, start, stop in self._buffers[fragment]:
            there = buffer.value
            result[start:stop] = 0 if there is None else kept[start:stop] - self._flat(there)
        return _to_numpy(result)

    def snapshot(self, fragment: int) -> Float32:
        return self.delta(fragment)

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        pass

    @torch.no_grad()
    def load(self, fragment: int, theta: Float32) -> None:
        new = self._on_device(theta)
        self._put(fragment, lambda parameter, start, stop: new[start:stop])
        self._set_base(fragment, new)

    @torch.no_grad()
    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        new = self._on_device(theta)
        return self._replace(fragment, new, lambda live, start, stop: torch.lerp(new[start:stop], live, alpha))

    @torch.no_grad()
    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        new, kept = self._on_device(theta), self._bases[fragment]
        merged = None if applied is None else _tensor(applied)

        def moved(live: torch.Tensor, start: int, stop: int) -> torch.Tensor:
            """Exactly the new base where nothing was trained since the old one."""
            out = torch.sub(live, kept[start:stop].to(live.device), out=_room(stop - start, live.device))
            out.add_(new[start:stop])
            return out if merged is None else out.add_(merged[start:stop].to(live.device))

        return self._replace(fragment, new, moved)

    @torch.no_grad()
    def recover(self, fragment: int) -> bool:
        buffers = [there for buffer, _, _ in self._buffers[fragment] if (there := buffer.value) is not None]
        if self.agree(_are_finite([*(local(p) for _, p, _, _ in self._parts[fragment]), *buffers])):
            return False
        kept = self._bases[fragment]
        self._put(fragment, lambda parameter, start, stop: kept[start:stop])
        for buffer, start, stop in self._buffers[fragment]:
            if buffer.value is not None:
                buffer.put(kept[start:stop])
        return True

    def _replace(self, fragment: int, new: torch.Tensor, change: _Change) -> bool:
        """Change each parameter by `change`. False, and nothing changed, if one is not finite."""
        if not self.agree(_are_finite([local(parameter) for _, parameter, _, _ in self._parts[fragment]])):
            return False
        self._put(fragment, lambda parameter, start, stop: change(self._flat(parameter), start, stop))
        self._set_base(fragment, new)
        return True

    def _put(self, fragment: int, value: _Change) -> None:
        """Write the values one after the other, so that there is never a second copy of all of them."""
        reshard(self._model)
        self._adopter.put((name, p, value(p, start, stop)) for name, p, start, stop in self._parts[fragment])

    def _set_base(self, fragment: int, new: torch.Tensor) -> None:
        """Keep `new` itself as the base, unless it has to be rounded: new memory costs more than the copy."""
        buffers = self._buffers[fragment]
        rounded = [part for part in self._parts[fragment] if part[1].dtype.itemsize < new.dtype.itemsize]
        kept = (new.clone() if buffers or rounded else new).to(self._bases[fragment].device)
        for _, parameter, start, stop in rounded:
            kept[start:stop] = kept[start:stop].to(parameter.dtype)
        for buffer, start, stop in buffers:
            if buffer.kind == "counter":
                kept[start:stop].round_()
            elif (there := buffer.value) is not None:
                kept[start:stop] = kept[start:stop].to(there.dtype)
            buffer.put(kept[start:stop])
        self._bases[fragment] = kept

    def _live(self, fragment: int) -> torch.Tensor:
        """The live parameters as a new flat float32 vector on the model's device."""
        parts = [self._flat(parameter) for _, parameter, _, _ in self._parts[fragment]]
        for buffer, start, stop in self._buffers[fragment]:
            there = buffer.value
            parts.append(self._bases[fragment][start:stop] if there is None else self._flat(there))
        return torch.cat([part.to(self._device) for part in parts])

    def _flat(self, tensor: torch.Tensor) -> torch.Tensor:
        return local(tensor).detach().reshape(-1).to(self._device, torch.float32)

    def _on_device(self, flat: Float32) -> torch.Tensor:
        return _tensor(flat).to(self._device)

    @torch.no_grad()
    def initial(self, fragment: int) -> Float32:
        return _to_numpy(self._live(fragment))


def _share_of(layout: Layout, named: Mapping[str, torch.nn.Parameter]) -> Layout:
    """Convert the layout to local shard shapes. Buffers are not sharded."""

    def share(tensor: TensorSpec) -> TensorSpec:
        return replace(tensor, shape=tuple(local(named[tensor.name]).shape)) if tensor.name in named else tensor

    fragments = tuple(Fragment(f.index, tuple(map(share, f.tensors))) for f in layout.fragments)
    return Layout(tuple(map(share, layout.tensors)), fragments)


def _are_finite(tensors: Sequence[torch.Tensor]) -> bool:
    """Whether all values are finite. Checking the sums usually suffices, and needs only one device sync."""
    sums = [tensor.sum(dtype=torch.float32) for tensor in tensors]
    known = not sums or bool(torch.stack([total.to(sums[0].device) for total in sums]).isfinite().all())
    return known or all(bool(tensor.isfinite().all()) for tensor in tensors)


def _room(size: int, device: torch.device) -> torch.Tensor:
    """Allocate a vector. On the CPU, use numpy for its huge pages: page faults cost more than the arithmetic."""
    if device.type == "cpu":
        return torch.from_numpy(np.empty(size, np.float32))
    return torch.empty(size, dtype=torch.float32, device=device)  # the user may have another default


def _tensor(flat: Float32) -> torch.Tensor:
    """Wrap the array without copying if it can be made writable, since torch has no read-only tensors."""
    array = flat.view()
    try:
        array.flags.writeable = True
    except ValueError:
        array = flat.copy()
    return torch.from_numpy(array)


def _to_numpy(flat: torch.Tensor) -> Float32:
    array: Float32 = flat.cpu().numpy()
    return array
