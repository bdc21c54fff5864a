"""A torch model as a `ParameterStore`: Δ is computed on each tensor's device, and transferred as float32."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch.hook.options import launched
from anabranch.merge.fragments import Fragment, Layout, TensorSpec
from anabranch.workers.member.versions.adoption import Float32
from anabranch.workers.model.buffers import SMALL, FragmentBuffers
from anabranch.workers.model.devices import accelerators, forked_rng
from anabranch.workers.model.optimizer_copies import Adopter
from anabranch.workers.model.placement import BasePlacement
from anabranch.workers.model.tensors import Buffer, is_sharded, joined, local, reshard, trainable

log = logging.getLogger("anabranch.worker")

# A fragment of many small parameters is copied into one vector, which takes a few operations in all instead of a
# dozen for each. Every operation is a kernel launch, and gives the interpreter's lock to the I/O thread.
JOINED_FROM = 8  # parameters
JOINED_UP_TO = 1 << 22  # elements in all
JOINED_MEAN_UP_TO = 1 << 16  # elements of the average parameter

_Change = Callable[[torch.Tensor, torch.Tensor, torch.Tensor, slice], torch.Tensor]
"""Maps a flat parameter, its old base, its new base and its place in the fragment to its new value."""

_Value = tuple[str, torch.nn.Parameter, torch.Tensor]  # a parameter with its name and its new flat value


class TorchStore:
    """A torch model's `ParameterStore`. Its float32 base takes 4 bytes per parameter, on the device or the host.

    A half-precision parameter rounds adopted values, so its base is rounded too, and Δ is exactly zero until it
    trains. Buffers keep their unmerged changes by another rule (`buffers.py`). For a sharded model, fragments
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
        """With `offload_base`, bases stay on the host, which also does the arithmetic."""
        named = dict(trainable(model))
        buffers = buffers or {}
        whole = layout
        layout = _share_of(layout, named)
        self.is_whole = layout == whole
        self._model = model
        self._trusted = True
        self.agree: Callable[[bool], bool] = bool  # logical AND across ranks
        self._parts = [
            [(tensor.name, named[tensor.name], start, stop) for tensor, start, stop in found if not tensor.is_buffer]
            for found in (fragment.segments for fragment in layout.fragments)
        ]
        self._buffers = [
            FragmentBuffers(
                [(buffers[t.name], slice(a - f.weights, b - f.weights)) for t, a, b in f.buffers], f.buffer_size
            )
            for f in layout.fragments
        ]
        rounded = [n for n, p in named.items() if p.requires_grad and p.dtype.itemsize < torch.float32.itemsize]
        if rounded:
            # A launched script has this precision alone too, and TRL chooses it for the adapters of QLoRA.
            log.log(
                logging.DEBUG if launched() is not None or all("lora_" in n for n in rounded) else logging.WARNING,
                "%d parameters are in half precision (%s …): they round global updates, and lose those smaller "
                "than their spacing; use float32 parameters with autocast",
                len(rounded),
                rounded[0],
            )
        self._adopter = adopter or Adopter()
        self._fragments = layout.fragments
        release = weakref.WeakMethod(self._release)  # A cycle would keep the base on the device after the session.
        self.placement = BasePlacement(
            self.parameters,
            self._peak_bytes(layout),
            lambda: (method := release()) and method(),
            offload=offload_base,
            cautious=launched() is not None,
        )
        self._bases: dict[str, torch.Tensor] = {}  # by parameter name, once adopted
        self._joinable = {f.index for f in whole.fragments if self.is_whole and _has_small_parameters(f)}
        self._joined_bases: dict[int, torch.Tensor] = {}  # of joinable fragments: the vectors behind `_bases`
        self._uploading: list[torch.Tensor] = []  # sources of asynchronous copies, kept until the next wait
        self.assumes_finite = False  # set by the session for a boundary, if the store `can_adopt_unchecked`
        self.known_finite: set[int] = set()  # fragments checked by `wait`; its caller clears this before training

    @staticmethod
    def _peak_bytes(layout: Layout) -> int:
        """Return the most that this store needs on the device for each parameter."""
        return 6

    @property
    def parameters(self) -> list[torch.nn.Parameter]:
        return [part[1] for parts in self._parts for part in parts]

    @property
    def named_parameters(self) -> dict[str, torch.nn.Parameter]:
        return {name: parameter for parts in self._parts for name, parameter, _, _ in parts}

    @property
    def buffers(self) -> list[Buffer]:
        return [buffer for of_fragment in self._buffers for buffer in of_fragment.buffers]

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [*self.parameters, *(tensor for buffers in self._buffers for tensor in buffers.tensors)]

    @property
    def accelerators(self) -> set[torch.device]:
        """The model's current devices other than the CPU, which may change after joining."""
        return accelerators(self.parameters)

    @property
    def _offload_base(self) -> bool:
        return not self.placement.is_resident

    @property
    def can_adopt_unchecked(self) -> bool:
        """Whether only the check for non-finite weights makes an adoption wait, and may be left to a later one."""
        return False

    def forget_checks(self) -> None:
        """Drop what is known about finite weights, which holds only until the next step."""
        self.known_finite.clear()
        self.assumes_finite = False

    def _release(self) -> None:
        self._bases = {name: base.cpu() for name, base in self._bases.items()}
        self._joined_bases = {fragment: base.cpu() for fragment, base in self._joined_bases.items()}

    def _can_join(self, fragment: int, device: torch.device) -> bool:
        """Whether the parameters can be handled as one vector on `device`, with the same result."""
        base = self._joined_bases.get(fragment)
        has_whole_base = base is not None and len(base) == self._fragments[fragment].weights
        return has_whole_base and self._are_alike(fragment, device)

    def _are_alike(self, fragment: int, device: torch.device) -> bool:
        return all(
            p.dtype == torch.float32 and p.device == device and not is_sharded(p)
            for _, p, _, _ in self._parts[fragment]
        )

    def _joined(self, fragment: int) -> torch.Tensor:
        return joined(parameter for _, parameter, _, _ in self._parts[fragment])

    def _separated(self, fragment: int, values: torch.Tensor) -> Iterator[_Value]:
        parts = self._parts[fragment]
        pieces = values.split_with_sizes([stop - start for _, _, start, stop in parts])
        return ((name, parameter, piece) for (name, parameter, _, _), piece in zip(parts, pieces, strict=True))

    def _beside_base(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return the flat local values, on the device that computes with them."""
        values = local(parameter).detach()
        return (values.cpu() if self._offload_base else values).reshape(-1)

    @torch.no_grad()
    def wait(self, fragments: Sequence[int], loss: torch.Tensor | None) -> float | None:
        """With a single transfer, wait for all accelerators, check that `fragments` are finite, and read `loss`."""
        marks = [torch.zeros((), device=device) for device in self.accelerators]
        groups = [*map(self._tensors, fragments), marks if loss is None else [*marks, local(loss)]]
        *sums, read = torch.stack([_sum(group, marks[0].device) for group in groups]).cpu().tolist()
        self._uploading.clear()
        self.known_finite = {fragment for fragment, total in zip(fragments, sums, strict=True) if np.isfinite(total)}
        if loss is None:
            return None
        return float(read)

    @torch.no_grad()
    def delta(self, fragment: int) -> Float32:
        return self.placement.attempt(partial(self._delta, fragment))

    def _delta(self, fragment: int) -> Float32:
        result = _room(self._fragments[fragment].size, self._staging(fragment))
        weights = self._fragments[fragment].weights
        if self._can_join(fragment, result.device):
            torch.sub(self._joined_bases[fragment].to(result.device), self._joined(fragment), out=result[:weights])
        else:
            self._subtract_each(fragment, result)
        self._buffers[fragment].delta(result[weights:])
        return _to_numpy(result)

    def _subtract_each(self, fragment: int, result: torch.Tensor) -> None:
        for name, parameter, start, stop in self._parts[fragment]:
            live = self._beside_base(parameter)
            base = self._bases[name].to(live.device, torch.float32)
            if live.dtype == torch.float32 and live.device == result.device:
                torch.sub(base, live, out=result[start:stop])
            else:  # A float64 parameter is rounded once, after the subtraction.
                result[start:stop] = base - live

    def copy_delta(self, fragment: int) -> Float32:
        return self.delta(fragment)

    def pushing(self, fragment: int) -> None:
        self._buffers[fragment].pushed = True

    def prefer_global_buffers(self, fragment: int) -> None:
        self._buffers[fragment].gives_way = True

    def expect(self, fragment: int, theta: Float32, applied: Float32 | None) -> None:
        pass

    @torch.no_grad()
    def load(self, fragment: int, theta: Float32) -> None:
        new = self._staged(fragment, theta)
        self._put((name, p, new[start:stop]) for name, p, start, stop in self._parts[fragment])
        self.placement.attempt(partial(self._set_base, fragment, new))
        self._adopt_buffers(fragment, new[self._fragments[fragment].weights :], keep=False)

    @torch.no_grad()
    def blend(self, fragment: int, theta: Float32, alpha: float) -> bool:
        self.prefer_global_buffers(fragment)  # They cannot be blended.
        return self._replace(fragment, theta, lambda live, base, new, place: torch.lerp(new, live, alpha))

    @torch.no_grad()
    def rebase(self, fragment: int, theta: Float32, applied: Float32 | None) -> bool:
        merged = None if applied is None else from_numpy(applied)

        def moved(live: torch.Tensor, base: torch.Tensor, new: torch.Tensor, place: slice) -> torch.Tensor:
            """Exactly the new base where nothing was trained since the old one."""
            out = torch.sub(live, base.to(live.device), out=_room(live.numel(), live.device)).add_(new)
            if merged is None:
                return out
            return out.add_(merged[place].to(live.device))

        return self._replace(fragment, theta, moved, merged, may_join=True)

    @torch.no_grad()
    def recover(self, fragment: int) -> bool:
        if self._is_finite(fragment, buffers=True):
            return False
        self.reset(fragment)
        return True

    @torch.no_grad()
    def reset(self, fragment: int) -> None:
        self._put((name, p, self._bases[name]) for name, p, _, _ in self._parts[fragment])
        self._buffers[fragment].reset()

    @torch.no_grad()
    def show(self, fragment: int, theta: Float32, *, with_buffers: bool = False) -> None:
        """Write weights without making them the base. Call `reset` before the next Δ is taken."""
        new = self._staged(fragment, theta)
        self._put((name, p, new[start:stop]) for name, p, start, stop in self._parts[fragment])
        if with_buffers:
            self._buffers[fragment].show(new[self._fragments[fragment].weights :])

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
            result[start:stop] = local(parameter).detach().cpu().reshape(-1)
        self._buffers[fragment].read(result[self._fragments[fragment].weights :])
        return _to_numpy(result)

    @contextmanager
    def global_weights(self) -> Iterator[None]:
        """Give an unsharded model its bases during the block, while its own weights wait on the host."""
        with self.restoring_weights():
            for parts, buffers in zip(self._parts, self._buffers, strict=True):
                for name, parameter, _, _ in parts:
                    parameter.detach().copy_(self._bases[name].view(parameter.shape))
                buffers.show_base()
            yield

    @contextmanager
    def restoring_weights(self) -> Iterator[None]:
        """Undo whatever the block does to an unsharded model's weights, and to the random state."""
        live = [tensor.detach() for fragment in self._fragments for tensor in self._tensors(fragment.index)]
        own = [tensor.to("cpu", copy=True) for tensor in live]
        try:
            with forked_rng(live):
                yield
        finally:
            for tensor, values in zip(live, own, strict=True):
                tensor.copy_(values)

    def _tensors(self, fragment: int, *, buffers: bool = True) -> list[torch.Tensor]:
        found = self._buffers[fragment].tensors if buffers else []
        return [*(local(p) for _, p, _, _ in self._parts[fragment]), *found]

    def _is_finite(self, fragment: int, *, buffers: bool) -> bool:
        finite = fragment in self.known_finite
        if not finite:
            finite = _are_finite(self._tensors(fragment, buffers=buffers))
            self._uploading.clear()
        return self.agree(finite and self._trusted)

    def _staging(self, fragment: int) -> torch.device:
        """Choose where to assemble a fragment: on its device, or on the host if it spans several."""
        devices = {tensor.device for tensor in self._tensors(fragment)}
        if len(devices) == 1 and not self._offload_base:
            return devices.pop()
        return torch.device("cpu")

    def _staged(self, fragment: int, theta: Float32) -> torch.Tensor:
        return self.placement.attempt(lambda: from_numpy(theta).to(self._staging(fragment)))

    def _replace(
        self,
        fragment: int,
        theta: Float32,
        change: _Change,
        applied: torch.Tensor | None = None,
        *,
        may_join: bool = False,
    ) -> bool:
        """Change each parameter by `change`. False, and nothing changed, if one is not finite.

        With `may_join`, the rounding of `change` must not depend on an element's position, as that of `lerp` may.
        """
        if not self._is_finite(fragment, buffers=False):
            return False
        new = self._staged(fragment, theta)

        def changed(name: str, parameter: torch.Tensor, place: slice) -> torch.Tensor:
            live = self._beside_base(parameter).float()
            return change(live, self._bases[name], new[place].to(live.device), place)

        def all_changed() -> torch.Tensor | None:
            device = self._staging(fragment)
            if not (may_join and self._can_join(fragment, device)):
                return None
            place = slice(0, weights)
            return change(self._joined(fragment), self._joined_bases[fragment], new[place].to(device), place)

        weights = self._fragments[fragment].weights
        values = self.placement.attempt(all_changed)
        if values is None:
            self._put(
                (name, p, self.placement.attempt(partial(changed, name, p, slice(start, stop))))
                for name, p, start, stop in self._parts[fragment]
            )
        else:
            self._put(self._separated(fragment, values))
        self.placement.attempt(partial(self._set_base, fragment, new))
        self._adopt_buffers(fragment, new[weights:], None if applied is None else applied[weights:], keep=True)
        return True

    def _put(self, values: Iterable[_Value]) -> None:
        """Write the values one after the other, so that there is never a second copy of all of them."""
        reshard(self._model)
        self._adopter.put(values)

    def _set_base(self, fragment: int, new: torch.Tensor) -> None:
        """Keep views of `new` as the base, unless it has to be rounded: new memory costs more than the copy."""
        new = new.cpu() if self._offload_base else new
        self._joined_bases.pop(fragment, None)
        rounds = any(part[1].dtype.itemsize < new.dtype.itemsize for part in self._parts[fragment])
        for name, parameter, start, stop in self._parts[fragment]:
            if rounds:
                base = new[start:stop].to(parameter.dtype, copy=True).float()
            else:
                base = new[start:stop]
            self._bases[name] = base if self._offload_base else base.to(parameter.device)
        if fragment in self._joinable and not rounds:
            self._joined_bases[fragment] = new[: self._fragments[fragment].weights]

    def _adopt_buffers(
        self, fragment: int, version: torch.Tensor, applied: torch.Tensor | None = None, *, keep: bool
    ) -> None:
        if not len(version):
            return
        buffers = self._buffers[fragment]
        attempt = self.placement.attempt
        values = None
        if keep:
            values = attempt(lambda: buffers.carry(self._placed(version), applied))
        attempt(lambda: buffers.adopt(self._placed(version), values))

    def _placed(self, values: torch.Tensor) -> torch.Tensor:
        if self._offload_base:
            return values.cpu()
        return values


def _share_of(layout: Layout, named: Mapping[str, torch.nn.Parameter]) -> Layout:
    """Convert the layout to local shard shapes. Buffers are not sharded."""

    def share(tensor: TensorSpec) -> TensorSpec:
        if tensor.name in named:
            return replace(tensor, shape=tuple(local(named[tensor.name]).shape))
        return tensor

    fragments = tuple(replace(f, tensors=tuple(map(share, f.tensors))) for f in layout.fragments)
    return Layout(tuple(map(share, layout.tensors)), fragments)


def _has_small_parameters(fragment: Fragment) -> bool:
    count = len(fragment.tensors) - len(fragment.buffers)
    return count >= JOINED_FROM and fragment.weights <= min(JOINED_UP_TO, count * JOINED_MEAN_UP_TO)


def _sum(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    small = []
    others = []
    for tensor in tensors:
        if tensor.numel() <= SMALL and tensor.dtype == torch.float32 and tensor.device == device:
            small.append(tensor)
        else:
            others.append(tensor)
    if small:
        others.append(joined(small))
    sums = [tensor.sum(dtype=torch.float32).to(device) for tensor in others]
    if sums:
        return torch.stack(sums).sum()
    return torch.zeros((), dtype=torch.float32, device=device)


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
