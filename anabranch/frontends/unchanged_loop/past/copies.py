"""Finds the copies of a model that the script updates itself, such as a moving average. No merge covers those."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Iterable

import torch
from torch.nn.parameter import is_lazy

from anabranch.frontends.unchanged_loop.membership.pauses import checksum_of


class ModelCopy:
    """A copy of a trained module with its names and shapes, such as an EMA. The script may replace its tensors."""

    def __init__(self, module: torch.nn.Module, original: torch.nn.Module, synchronized: set[int]) -> None:
        self._module = weakref.ref(module)
        own = _named_tensors(module)
        self._names = [
            name
            for name, tensor in _named_tensors(original).items()
            if id(tensor) in synchronized and name in own and id(own[name]) not in synchronized
        ]
        self._first_checksum = self._checksum()
        self._has_changed = False

    def tensors(self) -> list[torch.Tensor]:
        """Return the counterparts of the synchronized tensors."""
        module = self._module()
        named = {} if module is None else _named_tensors(module)
        return [named[name] for name in self._names if name in named]

    def has_changed(self) -> bool:
        """A frozen teacher never has, so its weights stay on this machine. Its statistics may move all the same."""
        self._has_changed = self._has_changed or self._checksum() != self._first_checksum
        return self._has_changed

    def _checksum(self) -> int:
        return checksum_of(tensor for tensor in self.tensors() if isinstance(tensor, torch.nn.Parameter))


def find_copies(
    modules: Callable[[], list[torch.nn.Module]], originals: list[torch.nn.Module], tensors: Iterable[torch.Tensor]
) -> list[ModelCopy]:
    """Return the copies in the order of their construction. `tensors` are the synchronized ones."""
    synchronized = set(map(id, tensors))

    def search() -> list[ModelCopy]:
        found = []
        covered: set[int] = set()
        for original in originals:
            alike = [module for module in modules() if type(module) is type(original) and module is not original]
            shapes = _shapes(original) if alike else []
            for module in alike:
                if _shapes(module) == shapes:
                    copy = ModelCopy(module, original, synchronized)
                    if not covered.issuperset(map(id, copy.tensors())):
                        covered.update(map(id, copy.tensors()))
                        found.append(copy)
        return found

    if not search():
        return []
    gc.collect()  # Machines would free a discarded copy at different times, if it is in a cycle.
    return search()


def _named_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    named = (*module.named_parameters(), *module.named_buffers())
    return {name: tensor for name, tensor in named if _has_plain_floats(tensor)}


def _has_plain_floats(tensor: torch.Tensor) -> bool:
    is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    return is_plain and tensor.is_floating_point() and not tensor.is_meta


def _shapes(module: torch.nn.Module) -> list[tuple[str, torch.Size]]:
    return [(name, parameter.shape) for name, parameter in module.named_parameters() if not is_lazy(parameter)]
