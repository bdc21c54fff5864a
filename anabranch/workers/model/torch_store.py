"""A torch model as a `ParameterStore`: Δ is computed on each tensor's device, and transferred as float32."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch.merge.fragments import Fragment, Layout, TensorSpec
from anabranch.workers.member.adoption import Float32
from anabranch.workers.model.devices import accelerators, forked_rng
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.tensors import Buffer, local, reshard, trainable

log = logging.getLogger("anabranch.worker")

_Change = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, slice], torch.Tensor]
"""Maps a flat parameter, its old base, its new base and its place in the fragment to its new value."""


class TorchStore:
    """Keeps a flat float32 base of each tensor: 4 extra bytes per parameter, on its device or on the host.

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
        """With `offload_base`, bases stay on the host and move to the device one tensor at a time."""
        named, buffers = dict(trainable(model)), buffers or {}
        whole, layout = layout, _share_of(layout, named)
        self.is_whole = layout == whole
        self._model = model
        self._trusted = True
        self.agree: Callable[[bool], bool] = bool  # logical AND across ranks
        self._parts = [
            [(tensor.name, named[tensor.name], start, stop) for tensor, start, stop in found if not tensor.is_buffer]
            for found in (fragment.segments for fragment in layout.fragments)
        ]
        self._buffers = [
            [(buffers[tensor.name], slice(start - f.weights, stop - f.weights)) for tensor, start, stop in f.buffers]
            for f in layout.fragments
        ]
        if rounded := [n for n, p in named.items() if p.requires_grad and p.dtype.itemsize < torch.float32.itemsize]:
            log.warning(
                "%d parameters are in half precision (%s …): they round global updates, and lose those smaller "
                "than their spacing; use float32 parameters with autocast", len(rounded), rounded[0],
            )  # fmt: skip
        self._adopter = adopter or Adopter()
        self._fragments = layout.fragments
        self._offload_base = offload_base
        self._bases: dict[str, torch.Tensor] = {}  # by parameter name, once adopted
        self._buffer_bases = [torch.zeros(f.exact, dtype=torch.float32, device="cpu") for f in layout.fragments]
        self._uploading: list[torch.Tensor] = []  # sources of asynchronous copies, kept until the next wait
        self.known_finite: set[int] = set()  # fragments checked by `wait`; its caller clears this before training

    @property
    def parameters(self) -> list[torch.nn.Parameter]:
        """The synchronized parameters."""
        return [part[1] for parts in self._parts for part in parts]

    @property
    def accelerators(self) -> set[torch.device]:
        """The model's current devices other than the CPU, which may change after joining."""
        return accelerators(self.parameters)

    @torch.no_grad()
    def wait(self, fragments: Sequence[int], loss: torch.Tensor | None) -> float | None:
        """With a single transfer, wait for all accelerators, check that `fragments` are finite, and read `loss`."""
        marks = [torch.zeros((), device=device) for device in self.accelerators]
        groups = [*map(self._tensors, fragments), marks if loss is None else [*marks, local(loss)]]
        *sums, read = torch.stack([_sum(group, marks[0].device) for group in groups]).cpu().tolist()
        self._uploading.clear()
        self.known_finite = {fragment for fragment, total in zip(fragments, sums, strict=True) if np.isfinite(total)}
        return None if loss is None else float(read)

    @torch.no_grad()
    def delta(self, fragment: int) -> Float32:
        result = _room(self._fragments[fragment].size, self._staging(fragment))
        for name, parameter, start, stop in self._parts[fragment]:
            live = local(parameter).detach().reshape(-1)
            base = self._bases[name].to(live.device, torch.float32)
            if live.dtype == torch.float32 and live.device == result.device:
                torch.sub(base, live, out=result[start:stop])
            else:  # A float64 parameter is rounded once, after the subtraction.
                result[start:stop] = base - live
        self._buffer_delta(fragment, result[self._fragments[fragment].weights :])
        return _to_numpy(result)

    def snapshot(self, fragment: int) -> Float32:
        return self.delta(fragment)

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        pass

    @torch.no_grad()
    def load(self, fragment: int, theta: Float32) -> None:
        new = self._staged(fragment, theta)
        self._put((name, p, new[start:stop]) for name, p, start, stop in self._parts[fragment])
        self._set_base(fragment, new)

    @torch.no_grad()
    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        return self._replace(fragment, theta, lambda live, base, new, place: torch.lerp(new, live, alpha))

    @torch.no_grad()
    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        merged = None if applied is None else from_numpy(applied)

        def moved(live: torch.Tensor, base: torch.Tensor, new: torch.Tensor, place: slice) -> torch.Tensor:
            """Exactly the new base where nothing was trained since the old one."""
            out = torch.sub(live, base.to(live.device), out=_room(live.numel(), live.device)).add_(new)
            return out if merged is None else out.add_(merged[place].to(live.device))

        return self._replace(fragment, theta, moved)

    @torch.no_grad()
    def recover(self, fragment: int) -> bool:
        if self._is_finite(fragment, buffers=True):
            return False
        self._put((name, p, self._bases[name]) for name, p, _, _ in self._parts[fragment])
        for buffer, place in self._buffers[fragment]:
            buffer.put(self._buffer_bases[fragment][place])
        return True

    @contextmanager
    def distrusted(self) -> Iterator[None]:
        """Make `recover` reset even finite fragments during the block, on all ranks of a sharded model."""
        self._trusted = False
        try:
            yield
        finally:
            self._trusted = True

    @torch.no_grad()
    def initial(self, fragment: int) -> Float32:
        result = _room(self._fragments[fragment].size, torch.device("cpu"))
        for _, parameter, start, stop in self._parts[fragment]:
            result[start:stop] = flattened(parameter)
        tail = result[self._fragments[fragment].weights :]
        for buffer, place in self._buffers[fragment]:
            tail[place] = self._buffer_bases[fragment][place] if buffer.value is None else flattened(buffer.value)
        return _to_numpy(result)

    @contextmanager
    def global_weights(self) -> Iterator[None]:
        """Give an unsharded model its bases during the block, while its own weights wait on the host."""
        live = [tensor.detach() for fragment in self._fragments for tensor in self._tensors(fragment.index)]
        own = [tensor.to("cpu", copy=True) for tensor in live]
        try:
            for parts, buffers, bases in zip(self._parts, self._buffers, self._buffer_bases, strict=True):
                for name, parameter, _, _ in parts:
                    parameter.detach().copy_(self._bases[name].view(parameter.shape))
                for buffer, place in buffers:
                    buffer.put(bases[place])
            with forked_rng(live):
                yield
        finally:
            for tensor, values in zip(live, own, strict=True):
                tensor.copy_(values)

    def _tensors(self, fragment: int, *, buffers: bool = True) -> list[torch.Tensor]:
        found = [there for buffer, _ in self._buffers[fragment] if buffers and (there := buffer.value) is not None]
        return [*(local(p) for _, p, _, _ in self._parts[fragment]), *found]

    def _is_finite(self, fragment: int, *, buffers: bool) -> bool:
        if not (finite := fragment in self.known_finite):
            finite = _are_finite(self._tensors(fragment, buffers=buffers))
            self._uploading.clear()
        return self.agree(finite and self._trusted)

    def _staging(self, fragment: int) -> torch.device:
        """Choose where to assemble a fragment: on its device, or on the host if it spans several."""
        devices = {tensor.device for tensor in self._tensors(fragment)}
        return devices.pop() if len(devices) == 1 else torch.device("cpu")

    def _staged(self, fragment: int, theta: Float32) -> torch.Tensor:
        return from_numpy(theta).to("cpu" if self._offload_base else self._staging(fragment))

    def _replace(self, fragment: int, theta: Float32, change: _Change) -> bool:
        """Change each parameter by `change`. False, and nothing changed, if one is not finite."""
        if not self._is_finite(fragment, buffers=False):
            return False
        new = self._staged(fragment, theta)
        self._put(
            (name, p, change(flattened(p), self._bases[name], new[start:stop].to(p.device), slice(start, stop)))
            for name, p, start, stop in self._parts[fragment]
        )
        self._set_base(fragment, new)
        return True

    def _put(self, values: Iterable[tuple[str, torch.nn.Parameter, torch.Tensor]]) -> None:
        """Write the values one after the other, so that there is never a second copy of all of them."""
        reshard(self._model)
        self._adopter.put(values)

    def _set_base(self, fragment: int, new: torch.Tensor) -> None:
        """Keep views of `new` as the base, unless it has to be rounded: new memory costs more than the copy."""
        rounds = any(part[1].dtype.itemsize < new.dtype.itemsize for part in self._parts[fragment])
        for name, parameter, start, stop in self._parts[fragment]:
            base = new[start:stop].to(parameter.dtype, copy=True).float() if rounds else new[start:stop]
            self._bases[name] = base if self._offload_base else base.to(parameter.device)
        self._set_buffers(fragment, new[self._fragments[fragment].weights :])

    def _set_buffers(self, fragment: int, values: torch.Tensor) -> None:
        kept = self._buffer_bases[fragment] = values.clone()
        for buffer, place in self._buffers[fragment]:
            if buffer.kind == "counter":
                kept[place].round_()
            elif (there := buffer.value) is not None:
                kept[place] = kept[place].to(there.dtype)
            buffer.put(kept[place])

    def _buffer_delta(self, fragment: int, out: torch.Tensor) -> None:
        for buffer, place in self._buffers[fragment]:
            there, base = buffer.value, self._buffer_bases[fragment][place]
            out[place] = 0 if there is None else base.to(there.device) - flattened(there)


def flattened(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local values as a float32 vector, which is a view if possible."""
    return local(tensor).detach().reshape(-1).float()


def _share_of(layout: Layout, named: Mapping[str, torch.nn.Parameter]) -> Layout:
    """Convert the layout to local shard shapes. Buffers are not sharded."""

    def share(tensor: TensorSpec) -> TensorSpec:
        return replace(tensor, shape=tuple(local(named[tensor.name]).shape)) if tensor.name in named else tensor

    fragments = tuple(Fragment(f.index, tuple(map(share, f.tensors))) for f in layout.fragments)
    return Layout(tuple(map(share, layout.tensors)), fragments)


def _sum(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    sums = [tensor.sum(dtype=torch.float32).to(device) for tensor in tensors]
    return torch.stack(sums).sum() if sums else torch.zeros((), dtype=torch.float32, device=device)


def _are_finite(tensors: Sequence[torch.Tensor]) -> bool:
    """Whether all values are finite. Checking the sums usually suffices, and needs only one device sync."""
    known = not tensors or bool(_sum(tensors, tensors[0].device).isfinite())
    return known or all(bool(tensor.isfinite().all()) for tensor in tensors)


def _room(size: int, device: torch.device) -> torch.Tensor:
    """Allocate a vector. On the CPU, use numpy for its huge pages: page faults cost more than the arithmetic."""
    if device.type == "cpu":
        return torch.from_numpy(np.empty(size, np.float32))
    return torch.empty(size, dtype=torch.float32, device=device)  # the user may have another default


def from_numpy(flat: NDArray[np.generic]) -> torch.Tensor:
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
