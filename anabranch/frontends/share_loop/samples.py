"""Small samples of tensors. They also show writes through `.data`, which torch does not count."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

import torch

from anabranch.workers.model.tensors import is_sharded, local

SAMPLED_VALUES = 64  # of each tensor


def spread[T](items: Sequence[T], count: int) -> list[T]:
    """Choose at most `count` items, including the last."""
    stride = max(1, math.ceil(len(items) / count))
    return list(items[::-stride])


def is_dense(tensor: torch.Tensor) -> bool:
    """Whether it holds ordinary values, unlike quantized, sparse and offloaded tensors."""
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) or is_sharded(tensor)
    is_special = tensor.is_meta or tensor.is_quantized or tensor.is_nested or tensor.is_complex()
    return is_plain and tensor.layout == torch.strided and not is_special


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """Copy a few values, without waiting for their device."""
    return view(tensor).clone()


def view(tensor: torch.Tensor) -> torch.Tensor:
    """Return evenly spaced values of a tensor, as a view of its memory."""
    values = (local(tensor) if is_sharded(tensor) else tensor).detach()
    # Flattening would copy a whole tensor that is not contiguous.
    if values.is_contiguous():
        flat = values.view(-1)
    else:
        flat = values[(0,) * (values.ndim - 1)]
    odd_stride = flat.numel() // SAMPLED_VALUES | 1
    return flat[::odd_stride]


def on_host(samples: Sequence[torch.Tensor]) -> torch.Tensor:
    """Join samples into finite numbers, so that a diverged tensor equals itself."""
    parts = [sample.to(samples[0].device, torch.float32) for sample in samples]
    if parts:
        return torch.cat(parts).cpu().nan_to_num(1e9, 1e9, -1e9)
    return torch.zeros(0)


def distance(before: torch.Tensor, now: torch.Tensor) -> float:
    """Return the relative change between two results of `on_host`."""
    if before.shape != now.shape:
        return 1.0
    return float((now - before).norm() / (before.norm() + 1e-12))


def preserved(tensors: Iterable[torch.Tensor]) -> Callable[[], None]:
    """Copy these tensors to the host, and return a function that restores them."""
    copies = [(tensor, local(tensor).detach().to("cpu", copy=True)) for tensor in tensors]
    return lambda: overwrite(copies)


def overwrite(targets_and_sources: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    for target, source in targets_and_sources:
        with torch.inference_mode(target.is_inference()):
            local(target).data.copy_(local(source).detach())
