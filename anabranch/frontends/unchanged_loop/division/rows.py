"""Cuts a module's call into calls on some of its examples."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple, Self

import torch
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from anabranch.frontends.unchanged_loop.structures import is_dense, tensors_in
from anabranch.inspection.machine import short_digest

SAMPLED_VALUES = 256  # of each input, by which the workers compare their batches


class Undividable(Exception):
    """Says why a model's calls must stay whole. The message completes "because …"."""


class RowOutputs(NamedTuple):
    """What a call has returned. Each of its `leaves` is None, or a tensor with a row for each of the call's."""

    leaves: list[Any]
    structure: TreeSpec

    @property
    def tensors(self) -> list[torch.Tensor]:
        return [leaf for leaf in self.leaves if leaf is not None]

    def with_tensors(self, tensors: Iterator[torch.Tensor]) -> Any:
        """Return the call's result with these tensors in place of its own."""
        return tree_unflatten([None if leaf is None else next(tensors) for leaf in self.leaves], self.structure)

    def fits(self, tensors: list[torch.Tensor]) -> bool:
        """Whether these could be further rows of the same outputs."""
        return [one.shape[1:] for one in tensors] == [one.shape[1:] for one in self.tensors]


class RowCall:
    """A call whose first input has the same number of rows for each of the `batch` items.

    Every input with as many rows is cut. A *part* is a range of items.
    """

    def __init__(self, module: torch.nn.Module, call: partial[Any], batch: int, rows: int) -> None:
        self.module = module
        self.batch = batch
        self.arguments = call.args, call.keywords
        self._function = call.func
        self._rows = rows
        self._leaves, self._structure = tree_flatten(self.arguments)

    @classmethod
    def of(cls, module: torch.nn.Module, call: partial[Any], batch: int) -> Self | None:
        """Return None for a call that has no such rows, or that passes a gradient on to its inputs.

        The script might mix the rows between two modules, and the first would then need the gradients of all.
        """
        tensors = tensors_in((call.args, call.keywords))
        rows = next((len(tensor) for tensor in tensors if is_dense(tensor) and tensor.ndim), 0)
        if not rows or rows % batch or any(tensor.requires_grad for tensor in tensors):
            return None
        return cls(module, call, batch, rows)

    def _is_cut(self, leaf: Any) -> bool:
        return is_dense(leaf) and leaf.ndim > 0 and len(leaf) == self._rows

    @property
    def form(self) -> str:
        """A digest of the arguments' structure and flags. It does not depend on a machine's precision."""
        flags = [leaf if leaf is None or isinstance(leaf, bool) else "" for leaf in self._leaves]
        dimensions = [leaf.ndim if self._is_cut(leaf) else 0 for leaf in self._leaves]
        return short_digest(str((self._structure, flags, dimensions, self._rows)))

    def sample(self) -> list[list[float]]:
        """Return values from all over the inputs. This waits for the device."""
        inputs = filter(self._is_cut, self._leaves)
        # An odd stride visits different columns.
        return [one.flatten()[:: one.numel() // SAMPLED_VALUES | 1].tolist() for one in inputs]

    def rows_of(self, part: range) -> slice:
        per_item = self._rows // self.batch
        return slice(part.start * per_item, part.stop * per_item)

    def run(self, part: range) -> RowOutputs:
        """Make the call on these items. Raises `Undividable`, or whatever the module does."""
        rows = self.rows_of(part)
        arguments = self.arguments
        if len(part) < self.batch:
            cut = [leaf[rows] if self._is_cut(leaf) else leaf for leaf in self._leaves]
            arguments = tree_unflatten(cut, self._structure)
        outputs = RowOutputs(*tree_flatten(self._function(*arguments[0], **arguments[1])))
        count = rows.stop - rows.start
        has_rows = [
            type(one) is torch.Tensor and is_dense(one) and one.shape[:1] == (count,) for one in outputs.tensors
        ]
        if not has_rows or not all(has_rows):
            raise Undividable("the model returns something else than a row for each example, such as its loss")
        return outputs
