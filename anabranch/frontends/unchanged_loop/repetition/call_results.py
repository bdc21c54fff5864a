"""What a call gives the script besides its output, and what a repetition must therefore give it too."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_map_only

from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleAttribute
from anabranch.frontends.unchanged_loop.structures import dicts_in, tensors_in


class CallResult(NamedTuple):
    """The output of a call, and its harmless effects.

    Attributes:
        entries: What the call has added to each dict among its arguments.
        increments: What it has added to its module's tallies, by their names.
        losses: The single numbers with a graph that it has left in its module's attributes, by their names.
    """

    output: Any
    entries: list[dict[Any, Any]]
    increments: dict[str, Any]
    losses: dict[str, torch.Tensor] = {}  # noqa: RUF012 (never changed)

    @property
    def tensors(self) -> list[torch.Tensor]:
        return tensors_in([self.output, *self.entries, self.losses])

    def apply(self, arguments: Any, notes: list[ModuleAttribute], tallies: list[ModuleAttribute]) -> None:
        """Repeat the call's changes to the dictionaries among its arguments, and to the module's attributes."""
        for note in notes:
            if note.name in self.losses:
                setattr(note.owner, note.path[-1], self.losses[note.name])
        if any(self.entries):
            for argument, entries in zip(dicts_in(arguments), self.entries, strict=True):
                argument.update(entries)
        for tally in tallies:
            increment = self.increments.get(tally.name, 0)
            if isinstance(tally.value, torch.Tensor):
                tally.value.data.add_(increment)
            elif tally.value is not None:
                setattr(tally.owner, tally.path[-1], tally.value + increment)


class BeforeCall:
    """A module's counters and dict arguments before a real call, to find out what the call adds to them."""

    def __init__(self, arguments: Any, tallies: list[ModuleAttribute]) -> None:
        self._keys = [(argument, set(argument)) for argument in dicts_in(arguments)]
        self._tallies = [(tally, _copy_of(tally.value)) for tally in tallies if tally.value is not None]

    def result(self, output: Any) -> CallResult:
        """An entry without a graph may be a cache, which must not get another batch's values."""
        entries = [
            {key: value for key, value in argument.items() if key not in keys and _has_graph(value)}
            for argument, keys in self._keys
        ]
        increments = {tally.name: _copy_of(tally.value) - before for tally, before in self._tallies}
        return CallResult(output, entries, increments)


def cut_graphs(notes: list[ModuleAttribute]) -> None:
    """The last real call's graph is freed, so a script that begins to add its notes to the loss would fail."""
    for note in notes:
        value = note.value
        if not _has_graph(value):
            continue
        cut = tree_map_only(torch.Tensor, lambda tensor: tensor.detach().requires_grad_(tensor.requires_grad), value)
        if isinstance(value, list):  # Several layers may share it.
            value[:] = cut
        elif type(value) is dict:
            value.update(cut)
        else:
            setattr(note.owner, note.path[-1], cut)


def _has_graph(value: Any) -> bool:
    return any(tensor.grad_fn is not None for tensor in tensors_in(value))


def _copy_of(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, torch.Tensor) else value
