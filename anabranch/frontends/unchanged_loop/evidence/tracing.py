"""Follows the script's own operations, and finds those that a repetition would mislead."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.origins import (
    DATA,
    NO_SOURCES,
    Origins,
    Period,
    SourceKind,
    Sources,
    TensorSource,
    combined,
    ended,
    kinds_of,
)
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.states import Shortcuts
from anabranch.workers.model.dataflow import OVERWRITES, SHAPED_BY_ANOTHER, selects_all, tensors_among
from anabranch.workers.model.kept_tensors import memory_of

log = logging.getLogger("anabranch.worker")

#: By these, values leave torch, and so cannot be followed.
_EXPORTS = frozenset({"numpy", "tolist", "item", "__array__", "__index__", "__int__", "__reduce_ex__"})
REGULAR_EXPORTS = 3  # An output that leaves torch in so many of the first batches may be kept, and come back.
_JOINS = frozenset({"cat", "concat", "stack"})
_IN_PLACE = frozenset({"__setitem__", "__ior__", "__iand__"})


class Tracer:
    """It gets each operation and each call of a module, and reports its findings to the `Evidence`.

    Attributes:
        period: That of the current batch.
        has_marked_data: Whether the batches have sources. Otherwise any tensor without one may be data.
        exported: The sources of the values that have left torch during the current batch.
        forwarded: The periods whose data has reached a call that needs a gradient during the current batch.
    """

    def __init__(self, origins: Origins, evidence: Evidence) -> None:
        self.period = Period()
        self.has_marked_data = False
        self.exported: set[TensorSource] = set()
        self.forwarded: set[Period] = set()
        self._exported_shapes: set[torch.Size] = set()  # of the outputs among those
        self._exports: Counter[torch.Size] = Counter()  # the first batches with each such shape
        self._origins = origins
        self._evidence = evidence
        self._weights = WeakIdKeyDictionary()
        self._calls: list[tuple[range, Interceptor]] = []  # with the numbers of the autograd nodes that each has made

    def note_weights(self, parameters: Iterable[torch.Tensor]) -> None:
        self._weights.update({memory_of(parameter): True for parameter in parameters})

    @property
    def exports_outputs(self) -> bool:
        return max(self._exports.values(), default=0) >= REGULAR_EXPORTS

    def begin_batch(self, period: Period) -> None:
        self.period = period
        if self._evidence.shortcuts is Shortcuts.UNPROVEN:
            self._exports.update(self._exported_shapes)
        self._exported_shapes.clear()
        self.exported.clear()
        self.forwarded.clear()
        self._calls.clear()

    def on_operation(self, function: Any, args: Sequence[Any], named: dict[str, Any], result: Any) -> None:
        name = getattr(function, "__name__", "")
        if name == "__get__":
            return
        try:
            with torch._C.DisableTorchFunctionSubclass():  # A subclass of Tensor may refuse our questions.
                if name == "__set__":
                    self._on_assignment(function.__self__.__name__, *args)
                else:
                    self._follow(name, args, named, result)
        except Exception:  # The script's operation has succeeded, and must not fail because of us.
            log.debug("cannot follow %s", name, exc_info=True)
            self._evidence.refuse(Obstacle.UNKNOWN, name)

    def on_call(
        self, token: Interceptor | None, inputs: list[torch.Tensor], outputs: list[torch.Tensor], nodes: range
    ) -> None:
        self.check_leaks(inputs)
        sources = self._of_result(inputs, may_pair=True)
        if any(output.requires_grad for output in outputs):
            given = NO_SOURCES.union(*map(self._origins.of, inputs))
            self.forwarded |= {source.period for source in given if source.kind in DATA}
            earlier = [source for source in sources if source.has_ended or source.kind is SourceKind.PAIRING]
            sources = frozenset([*earlier, TensorSource(SourceKind.OUTPUTS, self.period)])
        self._set_new(outputs, inputs, sources)
        if token is not None and nodes:
            self._calls.append((nodes, token))

    def check_leaks(self, tensors: list[torch.Tensor]) -> None:
        """Find a tensor that a module has computed, and has handed over otherwise than as its output."""
        for tensor in tensors:
            if tensor.requires_grad and not self._origins.of(tensor) and tensor.grad_fn is not None:
                number = tensor.grad_fn._sequence_nr()
                for nodes, token in self._calls:
                    token.has_side_effects |= number in nodes

    def _follow(self, name: str, args: Sequence[Any], named: dict[str, Any], result: Any) -> None:
        inputs = list(tensors_among([*args, *named.values()]))
        if name.endswith("_like") or name.startswith("new_"):
            inputs = inputs[1:]
        elif name in SHAPED_BY_ANOTHER:
            inputs = inputs[:1]
        self.check_leaks(inputs)
        if not any(map(self._origins.of, inputs)):
            return
        if name in _EXPORTS:
            self._on_export(inputs[0])
        elif name in _IN_PLACE or (name.endswith("_") and not name.endswith("__")):
            self._on_write(name, args, inputs)
        elif named.get("out") is not None:
            self._on_write("copy_", [named["out"]], inputs)
        elif outputs := list(tensors_among([result])):
            self._check_mixing(inputs)
            self._set_new(outputs, inputs, self._of_result(inputs, may_pair=name not in _JOINS))

    def _of_result(self, inputs: list[torch.Tensor], *, may_pair: bool) -> Sources:
        if self.has_marked_data and self.exports_outputs:
            self._mark_returned_outputs(inputs)
        sources = combined([self._origins.of(tensor) for tensor in inputs])
        if len(inputs) > 1:  # What the script looks up by the indices is no index.
            sources = frozenset(source for source in sources if source.kind is not SourceKind.INDICES)
        if len({source.has_ended for source in sources if source.kind is SourceKind.GRADIENTS}) > 1:
            self._evidence.refuse(Obstacle.KEPT_GRADIENTS)
        if may_pair and ended(sources):
            of_rows = [self._origins.of(tensor) for tensor in inputs if self._has_rows(tensor)]
            has_current = any(not ended(one) and (one or not self.has_marked_data) for one in of_rows)
            if has_current and any(map(ended, of_rows)):
                sources |= {TensorSource(SourceKind.PAIRING, self.period)}
        return sources

    def _mark_returned_outputs(self, inputs: list[torch.Tensor]) -> None:
        """A tensor that has the shape of such outputs and comes from no batch may have been made from them."""
        for tensor in inputs:
            is_alike = tensor.is_floating_point() and self._exports[tensor.shape] >= REGULAR_EXPORTS
            if is_alike and self._has_rows(tensor) and not self._origins.of(tensor):
                self._origins.set(tensor, frozenset([TensorSource(SourceKind.OUTPUTS, Period(end=0))]))

    def _has_rows(self, tensor: torch.Tensor) -> bool:
        return not self._origins.is_summary(tensor) and memory_of(tensor) not in self._weights

    def _set_new(self, outputs: list[torch.Tensor], inputs: list[torch.Tensor], sources: Sources) -> None:
        """A view keeps the sources that its memory has."""
        of_inputs = [memory_of(tensor) for tensor in inputs]
        known = set(map(id, of_inputs))
        for output in outputs:
            if id(memory_of(output)) not in known and memory_of(output) not in self._weights:
                self._origins.set(output, sources)

    def _check_mixing(self, inputs: list[torch.Tensor]) -> None:
        if not self._evidence.mixes_outputs:
            kinds = [kinds_of(self._origins.of(tensor)) for tensor in inputs if self._has_rows(tensor)]
            self._evidence.mixes_outputs = len({SourceKind.OUTPUTS in one for one in kinds}) > 1

    def _on_export(self, tensor: torch.Tensor) -> None:
        if tensor.requires_grad and self._origins.is_summary(tensor):
            return
        self.exported |= self._origins.of(tensor)
        if SourceKind.OUTPUTS in kinds_of(self._origins.of(tensor)) and tensor.is_floating_point():
            self._exported_shapes.add(tensor.shape)
        kinds = kinds_of(source for source in self.exported if source.period is self.period)
        self._evidence.mixes_outputs |= SourceKind.OUTPUTS in kinds
        if {SourceKind.INDICES, SourceKind.OUTPUTS} <= kinds:
            self._evidence.refuse(Obstacle.STATE_PER_EXAMPLE)

    def _on_write(self, name: str, args: Sequence[Any], inputs: list[torch.Tensor]) -> None:
        targets = list(tensors_among(args[:1]))
        written = set(map(id, targets))
        values = [tensor for tensor in inputs if id(tensor) not in written]
        of_values = NO_SOURCES.union(*map(self._origins.of, values))
        if {SourceKind.INDICES, SourceKind.OUTPUTS} <= kinds_of(of_values):
            self._evidence.refuse(Obstacle.STATE_PER_EXAMPLE)
        self._check_mixing(inputs)
        overwrites = name.removeprefix("_foreach_") in OVERWRITES and (name != "__setitem__" or selects_all(args[1]))
        mixed = self._of_result(values if overwrites else inputs, may_pair=name not in OVERWRITES)
        for target in targets:
            if memory_of(target) in self._weights:
                self._check_update(of_values)
            elif overwrites and _fills_its_memory(target):
                self._origins.set(target, mixed)
            elif of_values and self._has_rows(target):
                self._origins.set(target, combined([mixed, self._origins.of(target)]))
            elif of_values and target.requires_grad:
                self._origins.set(target, mixed)

    def _on_assignment(self, attribute: str, target: torch.Tensor, value: Any) -> None:
        if attribute == "data" and isinstance(target, torch.nn.Parameter):
            self._check_update(self._origins.of(value))

    def _check_update(self, sources: Sources) -> None:
        if sources:
            self._evidence.refuse(Obstacle.OWN_UPDATES)


def _fills_its_memory(tensor: torch.Tensor) -> bool:
    memory = memory_of(tensor)
    return not isinstance(memory, torch.UntypedStorage) or tensor.numel() * tensor.element_size() == memory.nbytes()
