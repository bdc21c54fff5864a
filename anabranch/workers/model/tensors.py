"""Selects the tensors that a run synchronizes: trainable parameters, and buffers that training changes."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.merge.fragments import Layout
from anabranch.merge.names import BaseCodec, Kind
from anabranch.model import layout_for
from anabranch.spec import MergeSpec, RunSpec, is_running

#: Name components added by torch.compile and by activation checkpointing or offloading, which may differ by worker.
WRAPPERS = frozenset({"_orig_mod", "_checkpoint_wrapped_module"})

MAX_FLAGS = 1 << 16  # A larger boolean buffer is taken for a constant mask, which would only cost traffic.


def plain_name(name: str) -> str:
    """A tensor's name in the model without wrappers."""
    return ".".join(part for part in name.split(".") if part not in WRAPPERS)


class Selection(torch.nn.Module):
    """A model with the additional parameters that a run synchronizes. `selection.py` chooses them.

    Attributes:
        extra: The frozen or outside parameters that are synchronized, by name.
        outside: All parameters that are in an optimizer but not in the model.
        declared: The names of the frozen parameters that the script asked to synchronize.
        child: The child module that has all trainable parameters, if the run records one.
    """

    def __init__(self, model: torch.nn.Module, outside: Mapping[str, torch.nn.Parameter] | None = None) -> None:
        super().__init__()
        self.model = model
        self.outside = dict(outside or {})
        self.extra: dict[str, torch.nn.Parameter] = {}
        self.declared: set[str] = set()
        self.child: str | None = None


def trainable(model: torch.nn.Module) -> list[tuple[str, torch.nn.Parameter]]:
    """List the non-empty trainable parameters, each shared tensor once, named as in the unwrapped model. For a
    `Selection`, its additional parameters follow.

    Raises `UsageError` if there are none, or if one is complex, uninitialized, or sharded by anything but FSDP2.
    """
    reshard(model)
    named = [(plain_name(name), p) for name, p in unwrapped(model).named_parameters() if p.requires_grad]
    fully_sharded = {id(p) for module in _fsdp_modules(model) for p in module.parameters()}
    for name, parameter in named:
        reason = _unfit(name, parameter)
        if reason is None and is_sharded(parameter) and not (id(parameter) in fully_sharded and _is_plain(parameter)):
            reason = (
                "is split by tensor parallel, which a run cannot synchronize: shard the model with "
                "torch.distributed.fsdp.fully_shard alone, or use DistributedDataParallel"
            )
        if reason is not None:
            raise UsageError(f"parameter {name!r} {reason}")
    named = [(name, parameter) for name, parameter in named if parameter.numel() > 0]
    if not named:
        raise UsageError("the model has no parameter with requires_grad=True, so there is nothing to train together")
    if isinstance(model, Selection):
        return list((dict(named) | model.extra).items())
    return named


def _unfit(name: str, parameter: torch.Tensor) -> str | None:
    """Explain why a tensor cannot be synchronized, or return None."""
    if hasattr(parameter, "ds_id") or "_flat_param" in name or "_fsdp_wrapped_module" in name:
        return (
            "is sharded by FSDP1 or DeepSpeed ZeRO-3, which a run cannot synchronize: shard the model with "
            "torch.distributed.fsdp.fully_shard (FSDP2), or use DistributedDataParallel"
        )
    if isinstance(parameter, torch.nn.parameter.UninitializedParameter | torch.nn.parameter.UninitializedBuffer):
        return "has no shape yet: run one batch through the model before it joins"
    if parameter.is_meta:
        return "is on the meta device, without values: load or initialise the model before it joins"
    if parameter.is_complex():
        return (
            f"is {str(parameter.dtype).removeprefix('torch.')}, but only real tensors are supported: make it real "
            "with a last dimension of 2 (torch.view_as_real; in forward torch.view_as_complex), or freeze it"
        )
    return None


def unwrapped(model: torch.nn.Module) -> torch.nn.Module:
    """The model inside of `Selection`, `DistributedDataParallel`, `DataParallel` and `WRAPPERS`, in any order."""
    while True:
        if isinstance(model, Selection):
            model = model.model
        elif isinstance(model, (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)):
            model = model.module
        elif inner := [module for name, module in model._modules.items() if name in WRAPPERS and module is not None]:
            model = inner[0]
        else:
            return model


def is_sharded(tensor: torch.Tensor) -> bool:
    """Whether the tensor is a DTensor."""
    tensors = sys.modules.get("torch.distributed.tensor")  # slow to import, and already loaded if a DTensor exists
    return tensors is not None and isinstance(tensor, tensors.DTensor)


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view of the local shard, or the tensor itself if it is not sharded."""
    if not is_sharded(tensor):
        return tensor
    dtensor: Any = tensor
    with torch.no_grad():
        share: torch.Tensor = dtensor.to_local()
    return share


def gathered(share: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """Gather a tensor that is sharded like `like`. This is a collective call if `like` is sharded."""
    if not is_sharded(like):
        return share
    dtensor: Any = like
    whole = type(dtensor.data).from_local(
        share, dtensor.device_mesh, dtensor.placements, run_check=False, shape=like.shape, stride=like.stride()
    )
    result: torch.Tensor = whole.full_tensor()
    return result


def share_in(tensor: torch.Tensor) -> tuple[slice, ...]:
    """Return the position of the local shard in the full tensor."""
    if not is_sharded(tensor):
        return (slice(None),) * tensor.ndim
    dtensor: Any = tensor
    [chunk] = dtensor.__create_chunk_list__()  # torch.distributed.checkpoint uses this too
    return tuple(slice(start, start + size) for start, size in zip(chunk.offsets, chunk.sizes, strict=True))


def reshard(model: torch.nn.Module) -> None:
    """Drop the unsharded copies that FSDP2 keeps after a forward pass without a backward pass. Otherwise the model
    would list them as its parameters, and reuse them instead of the adopted weights."""
    for module in _fsdp_modules(model):
        module.reshard()


def _fsdp_modules(model: torch.nn.Module) -> list[Any]:
    """List the modules that `fully_shard` has wrapped."""
    fsdp = sys.modules.get("torch.distributed.fsdp")
    if fsdp is None or not torch.distributed.is_initialized():  # Trainers import it even for a single process.
        return []
    return [module for module in model.modules() if isinstance(module, fsdp.FSDPModule)]


def _is_plain(parameter: Any) -> bool:
    """Whether it is sharded along one dimension, and at most replicated besides (HSDP)."""
    *replicated, sharded = parameter.placements
    return sharded.is_shard() and [placement.is_replicate() for placement in replicated] in ([], [True])


def shapes(model: torch.nn.Module) -> list[tuple[str, Sequence[int]]]:
    """List the name and shape of each trainable parameter, for `layout_for`."""
    return [(name, tuple(p.shape)) for name, p in trainable(model)]


@dataclass(frozen=True)
class Buffer:
    """A buffer, referenced by module and name because modules may replace the tensor."""

    module: torch.nn.Module
    name: str
    shape: torch.Size
    kind: Kind
    is_copied: bool = False

    @property
    def value(self) -> torch.Tensor | None:
        """The current tensor, or None if it is missing or has changed shape."""
        there = self.module._buffers.get(self.name)
        if there is not None and there.shape == self.shape:
            return there
        return None

    @torch.no_grad()
    def put(self, value: torch.Tensor) -> None:
        """Write a float32 value. Elements that are equal in float32 are kept, so large numbers lose no precision."""
        there = self.value
        if there is None:
            return
        there.copy_(replacement(there, value.to(there.device).view(self.shape), self.kind))


def replacement(there: torch.Tensor, new: torch.Tensor, kind: Kind) -> torch.Tensor:
    """Return what `Buffer.put` stores for the float32 values `new`, in the type of `there`."""
    same = there.float() == new
    if kind == "counter" and there.dtype != torch.bool:
        limits = torch.iinfo(there.dtype)
        most = limits.max - limits.max // 2**24  # in float32: MPS has no wider numbers
        new = new.round().clamp(limits.min, most)
    return torch.where(same, there, new.to(there.dtype))


def joined(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Copy tensors of one type and device into a new vector. Call it without gradients."""
    return torch.cat([tensor if tensor.ndim == 1 else tensor.reshape(-1) for tensor in tensors])


def buffers_of(model: torch.nn.Module, settings: MergeSpec, *, copies: bool = False) -> dict[str, Buffer]:
    """Select the persistent real-valued buffers to synchronize (`MergeSpec.carries`), in model order. Non-finite ones
    are treated as masks and skipped, unless the settings name them. Raises `UsageError` if one is unsupported.

    In a run that `copies` buffers, only the statistics of normalization layers are combined, and flags count too.
    """
    inner = unwrapped(model)
    whole = all(parameter.requires_grad for parameter in inner.parameters())
    child = model.child if isinstance(model, Selection) else None
    if child not in inner._modules or not all(p.requires_grad for p in inner.get_submodule(child or "").parameters()):
        child = None
    found: dict[str, Buffer] = {}
    for name, module, there in persistent_buffers(inner):
        trained = whole or name.partition(".")[0] == child  # A frozen teacher or loss does not make it a base model.
        is_copied = copies and not is_running(name)
        kind = _kind(there, is_copied=is_copied)
        if kind is None or not settings.carries(name, whole=trained):
            continue
        reason = _unfit(name, there)
        if reason is not None:
            raise UsageError(f"buffer {name!r} {reason}")
        if there.numel() == 0 or (settings.buffers is None and not is_running(name) and not _finite(there)):
            continue
        found[name] = Buffer(module, name.rpartition(".")[2], there.shape, kind, is_copied)
    return found


def persistent_buffers(model: torch.nn.Module) -> Iterator[tuple[str, torch.nn.Module, torch.Tensor]]:
    """Yield (name, module, tensor) for each persistent buffer, shared ones once."""
    seen = set[int]()
    for path, module in unwrapped(model).named_modules():
        for name, there in module._buffers.items():
            if there is None or name in module._non_persistent_buffers_set or id(there) in seen:
                continue
            seen.add(id(there))
            yield plain_name(f"{path}.{name}".removeprefix(".")), module, there


def _finite(buffer: torch.Tensor) -> bool:
    return not buffer.is_floating_point() or bool(torch.isfinite(buffer).all())


def _kind(buffer: torch.Tensor, *, is_copied: bool) -> Kind | None:
    """The kind of a buffer; None if it stays with each worker."""
    if buffer.is_floating_point():
        return "statistic"
    if buffer.dtype == torch.bool and not (is_copied and buffer.numel() <= MAX_FLAGS):
        return None
    if buffer.is_complex() or buffer.is_quantized:
        return None
    return "counter"


def names_in(layout: Layout) -> list[list[str]]:
    """List the tensor names of each fragment."""
    return [[tensor.name for tensor in fragment.tensors] for fragment in layout.fragments]


def layout_of(
    spec: RunSpec,
    model: torch.nn.Module,
    buffers: Mapping[str, Buffer],
    exact: Collection[str] = (),
    base: BaseCodec = "bf16",
) -> Layout:
    """Compute the layout of the model's trainable parameters and these buffers. `exact` names the float32 tensors."""
    named = [*shapes(model), *((name, tuple(buffer.shape)) for name, buffer in buffers.items())]
    copied = {name for name, buffer in buffers.items() if buffer.is_copied}
    return layout_for(spec, named, {name: buffer.kind for name, buffer in buffers.items()}, exact, copied, base)
