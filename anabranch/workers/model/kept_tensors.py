"""Lists the tensors that a model keeps beside its parameters, and shows which have changed. No value is read."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

import torch
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.utils.data import DataLoader, Dataset

from anabranch.workers.common.held_values import held_values

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) | {"_compiled_call_impl"}
_UNSEARCHED = (torch.Tensor, torch.nn.Module, torch.optim.Optimizer, Dataset, DataLoader, logging.Logger, ModuleType)
_TRAINING_LIBRARIES = ("anabranch.", "torch.", "accelerate.", "lightning.", "pytorch_lightning.", "datasets.")

#: The tensors under each name. The items of a sequence share its name, because a memory may move through them.
Kept = dict[str, list[torch.Tensor]]


def module_attributes(model: torch.nn.Module, prefix: str = "") -> Iterator[tuple[str, torch.nn.Module, str, Any]]:
    """Yield the attributes, buffers and frozen parameters that may hold a state, for all front ends.

    Each comes as its module's path, that module, its name and its value. Normalizations, whose statistics follow the
    weights, are left out, and so is the wrapper of a compiled module.
    """
    is_model = next(model.parameters(), None) is not None and not _is_metric(model)
    for path, module in model.named_modules(prefix=prefix):
        if isinstance(module, _NormBase | _SpectralNorm) or type(module).__module__.startswith("torch._dynamo."):
            continue
        if is_model and _is_metric(module):
            continue
        # Torch's weight norm, spectral norm and pruning compute a weight anew before each call.
        hooks = module._forward_pre_hooks.values()
        derives_weights = any(type(hook).__module__.startswith("torch.nn.utils.") for hook in hooks)
        frozen = {name: one for name, one in module.named_parameters(recurse=False) if not one.requires_grad}
        for name, value in (vars(module) | dict(module.named_buffers(recurse=False)) | frozen).items():
            if name not in _OF_EVERY_MODULE and not (derives_weights and isinstance(value, torch.Tensor)):
                yield path, module, name, value


def _is_metric(module: torch.nn.Module) -> bool:
    """By the contract of torchmetrics, the result of a call depends only on its own batch."""
    return any(kind.__module__.startswith("torchmetrics.") for kind in type(module).__mro__)


def kept_tensors(model: torch.nn.Module, trainer: object = None) -> Kept:
    """Return the tensors that the model's modules and its trainer hold in attributes, containers and objects."""
    roots = {f"{path}.{name}".lstrip("."): value for path, _, name, value in module_attributes(model)}
    roots |= {f"trainer.{name}": value for name, value in getattr(trainer, "__dict__", {}).items()}
    entered = set()  # Most layers of a model may share one configuration.

    def enters(value: Any) -> bool:
        if id(value) in entered or issubclass(type(value), (type, *_UNSEARCHED)):
            return False
        entered.add(id(value))
        return not str(type(value).__module__).startswith(_TRAINING_LIBRARIES)

    kept: Kept = {}
    for root_name, root in roots.items():
        for name, value, *_ in held_values(root_name, root, enters):
            # A single number is a counter or a statistic, and an inference tensor cannot take part in training.
            if type(value) is torch.Tensor and value.numel() > 1 and not value.is_inference():
                kept.setdefault(name, []).append(value)
    return kept


def memory_of(tensor: torch.Tensor) -> object:
    """Return what a tensor has in common with its views and its detached forms."""
    try:
        return tensor.untyped_storage()
    except RuntimeError:  # Sparse tensors and those within `vmap` have no storage.
        return tensor


class Versions:
    """Detects which tensors were replaced or written, by their identity and version. It keeps none of them alive."""

    def __init__(self, kept: Mapping[str, list[torch.Tensor]]) -> None:
        self._marks = {
            name: [(weakref.ref(memory_of(tensor)), tensor._version) for tensor in tensors]
            for name, tensors in kept.items()
        }

    def changed(self, kept: Mapping[str, list[torch.Tensor]]) -> set[str]:
        return {name for name, tensors in kept.items() if not self._is_unchanged(name, tensors)}

    def _is_unchanged(self, name: str, tensors: list[torch.Tensor]) -> bool:
        marks = self._marks.get(name, [])
        return len(marks) == len(tensors) and all(
            memory() is memory_of(tensor) and version == tensor._version
            for (memory, version), tensor in zip(marks, tensors, strict=True)
        )
