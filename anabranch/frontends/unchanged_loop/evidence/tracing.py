"""Follows the script's own operations, and finds those that a repetition would mislead."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.effects import (
    EXPORTS,
    EXPOSURES,
    KERNEL,
    OperationEffects,
    apart_from,
    fills_its_memory,
)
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
from anabranch.frontends.unchanged_loop.evidence.raw_memory import RawMemory
from anabranch.frontends.unchanged_loop.patches.module_calls import Interceptor
from anabranch.frontends.unchanged_loop.patches.operations import is_in_kernel
from anabranch.frontends.unchanged_loop.states import Shortcuts
from anabranch.workers.model.dataflow import OVERWRITES, tensors_among
from anabranch.workers.model.kept_tensors import memory_of

REGULAR_EXPORTS = 3  # An output that leaves torch in so many of the first batches may be kept, and come back.
_JOINS = frozenset({"cat", "concat", "stack"})
_BLANKS = frozenset({"empty", "empty_like", "empty_strided", "new_empty"})
_IMPORTS = frozenset({"tensor", "as_tensor", "asarray", "new_tensor"})


class Tracer:
    """Traces a script's operations and module calls, and tells the `Evidence` which a repeated batch would mislead.

    Attributes:
        period: That of the current batch.
        has_marked_data: Whether the batches have sources. Otherwise any tensor without one may be data.
        may_wait: Whether it may wait for a device, to find what was written through a pointer.
        exported: The sources of the values that have left torch during the current batch.
        forwarded: The periods whose data has reached a call that needs a gradient during the current batch.
    """

    def __init__(self, origins: Origins, evidence: Evidence) -> None:
        self.period = Period()
        self.has_marked_data = False
        self.may_wait = True
        self.raw_memory = RawMemory(origins)
        self.exported: set[TensorSource] = set()
        self.forwarded: set[Period] = set()
        self._exported_shapes: set[torch.Size] = set()  # of the outputs among those
        self._exports: Counter[torch.Size] = Counter()  # the first batches with each such shape
        self._origins = origins
        self._evidence = evidence
        self._weights = WeakIdKeyDictionary()
        self._calls: list[tuple[range, Interceptor]] = []  # with the numbers of the autograd nodes that each has made
        self._nodes: dict[int, Sources] = {}  # of the results in the current batch, by the numbers of their nodes
        self._first_node = 0
        self._of_last_call = NO_SOURCES
        self._of_kernel = NO_SOURCES  # whatever the running autograd function has used
        self._has_had_marked_data = False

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
        self._nodes.clear()
        self._first_node = torch._C._autograd._get_sequence_nr()
        self._of_last_call = NO_SOURCES
        self._of_kernel = NO_SOURCES
        self._has_had_marked_data |= self.has_marked_data
        self.raw_memory.begin_batch()

    def on_call(
        self,
        token: Interceptor | None,
        inputs: list[torch.Tensor],
        outputs: list[torch.Tensor],
        nodes: range,
        *,
        is_checkpointed: bool,
    ) -> None:
        """The outputs of a call that `is_checkpointed` get their graph only afterwards."""
        self.settle(inputs)
        sources = self._of_result(inputs, may_pair=True)
        if is_checkpointed or any(output.requires_grad for output in outputs):
            given = NO_SOURCES.union(*map(self._origins.of, inputs))
            self.forwarded |= {source.period for source in given if source.kind in DATA}
            lasting = [one for one in sources if one.has_ended or one.kind in (SourceKind.PAIRING, SourceKind.NOTES)]
            sources = frozenset([*lasting, TensorSource(SourceKind.OUTPUTS, self.period)])
        self._of_last_call = sources
        if is_in_kernel():
            self._of_kernel |= sources
        self._set_all(apart_from(inputs, outputs), sources)
        self._note_nodes(outputs)
        if token is not None and nodes:
            self._calls.append((nodes, token))

    def on_notes(self, tensors: list[torch.Tensor]) -> None:
        """The last call has left these tensors behind. Any with a batch's data in them keep their sources."""
        notes = [tensor for tensor in tensors if not kinds_of(self._origins.of(tensor)) & DATA]
        self._set_all(notes, frozenset([TensorSource(SourceKind.NOTES, self.period)]))

    def settle(self, tensors: list[torch.Tensor]) -> None:
        """Find the sources of tensors that no reported operation has made or filled."""
        for tensor in tensors:
            self.raw_memory.settle(tensor)
            if tensor.requires_grad and not self._origins.of(tensor) and tensor.grad_fn is not None:
                self._set_all([tensor], self._behind(tensor.grad_fn))
            if self._exports and self._may_have_returned(tensor):
                self._origins.set(tensor, frozenset([TensorSource(SourceKind.OUTPUTS, Period(end=0))]))

    def _behind(self, start: Any) -> Sources:
        """Follow a graph to known results. One that leads into a call has left it otherwise than as its output."""
        sources = NO_SOURCES
        waiting = [start]
        seen = {start, None}
        while waiting:
            node = waiting.pop()
            number = node._sequence_nr()
            if number in self._nodes:
                sources |= self._nodes[number]
            elif tokens := [token for nodes, token in self._calls if number in nodes]:
                tokens[0].has_side_effects = True
            elif number >= self._first_node:
                earlier = {earlier for earlier, _ in node.next_functions} - seen
                seen |= earlier
                waiting += earlier
        return sources

    def _note_nodes(self, results: list[torch.Tensor]) -> None:
        for tensor in results:
            if torch.is_grad_enabled() and tensor.grad_fn is not None:
                self._nodes[tensor.grad_fn._sequence_nr()] = self._origins.of(tensor)

    def follow(self, operation: OperationEffects) -> None:
        """Pass the sources of an operation's inputs on to its results, and check what it writes and exports."""
        name = operation.name
        inputs = operation.inputs
        made = operation.made
        for target in operation.targets:
            self.raw_memory.note_write(target)
        has_results = bool(made or operation.targets)
        self.settle(inputs if has_results else [tensor for tensor in inputs if tensor.requires_grad])
        self._follow_raw_memory(operation)
        if is_in_kernel() and (has_results or name in EXPORTS | EXPOSURES):
            self._of_kernel = self._of_kernel.union(*map(self._origins.of, inputs))
        if name == "set data" and isinstance(operation.args[0], torch.nn.Parameter):
            self._check_update(self._origins.of(operation.args[1]))
        elif any(map(self._origins.of, inputs)):
            if name in EXPORTS and not is_in_kernel():
                self._on_export(inputs[0])
            if made:
                self._set_all(made, self._of_result(inputs, may_pair=name not in _JOINS))
            if operation.targets:
                self._on_write(operation)
        if name == KERNEL and not is_in_kernel():
            for tensor in made:
                self._set_all([tensor], combined([self._of_kernel, self._origins.of(tensor)]))
            self._of_kernel = NO_SOURCES
        self._note_nodes(operation.outputs)

    def _follow_raw_memory(self, operation: OperationEffects) -> None:
        name = operation.name
        if name in EXPOSURES and memory_of(operation.inputs[0]) not in self._weights:
            self.raw_memory.expose(operation.inputs[0], is_lent=name == "__dlpack__", may_wait=self.may_wait)
        elif name in _BLANKS and operation.outputs[0].numel():
            of_template = NO_SOURCES.union(*map(self._origins.of, tensors_among(operation.args[:1])))
            current = frozenset(source for source in of_template if not source.has_ended)
            self.raw_memory.note_blank(operation.outputs[0], current | self._of_last_call)
        for tensor in operation.made:
            is_import = any(map(self.raw_memory.is_import, operation.inputs[:1]))
            self.raw_memory.note_made(tensor, is_import=is_import or (name in _IMPORTS and not operation.inputs))

    def _of_result(self, inputs: list[torch.Tensor], *, may_pair: bool) -> Sources:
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

    def _may_have_returned(self, tensor: torch.Tensor) -> bool:
        """An import that has the shape of exported outputs and comes from no batch may have been made from them."""
        is_alike = tensor.is_floating_point() and not tensor.is_nested and tensor.shape in self._exports
        if not is_alike or not self._has_rows(tensor) or self._origins.of(tensor):
            return False
        if self.has_marked_data:
            is_import = self.raw_memory.may_be_import(tensor)
        else:
            is_import = not self._has_had_marked_data and self.raw_memory.is_import(tensor)
        return is_import and self._exports[tensor.shape] >= REGULAR_EXPORTS

    def _has_rows(self, tensor: torch.Tensor) -> bool:
        return not self._origins.is_summary(tensor) and memory_of(tensor) not in self._weights

    def _set_all(self, tensors: list[torch.Tensor], sources: Sources) -> None:
        for tensor in tensors:
            if memory_of(tensor) not in self._weights:
                self._origins.set(tensor, sources)

    def _on_export(self, tensor: torch.Tensor) -> None:
        if tensor.requires_grad and self._origins.is_summary(tensor):
            return
        self.exported |= self._origins.of(tensor)
        if SourceKind.OUTPUTS in kinds_of(self._origins.of(tensor)) and tensor.is_floating_point():
            self._exported_shapes.add(tensor.shape)
        kinds = kinds_of(source for source in self.exported if source.period is self.period)
        if {SourceKind.INDICES, SourceKind.OUTPUTS} <= kinds:
            self._evidence.refuse(Obstacle.STATE_PER_EXAMPLE)

    def _on_write(self, operation: OperationEffects) -> None:
        """Update the sources of the tensors that an operation writes, and check a write to the weights."""
        values = operation.values
        overwrites = operation.overwrites
        of_values = NO_SOURCES.union(*map(self._origins.of, values))
        if {SourceKind.INDICES, SourceKind.OUTPUTS} <= kinds_of(of_values):
            self._evidence.refuse(Obstacle.STATE_PER_EXAMPLE)
        mixed = self._of_result(values if overwrites else operation.inputs, may_pair=operation.name not in OVERWRITES)
        for target in operation.targets:
            if memory_of(target) in self._weights:
                self._check_update(of_values)
            elif overwrites and fills_its_memory(target):
                self._origins.set(target, mixed)
            elif of_values and self._has_rows(target):
                self._origins.set(target, combined([mixed, self._origins.of(target)]))
            elif of_values and target.requires_grad:
                self._origins.set(target, mixed)

    def _check_update(self, sources: Sources) -> None:
        if sources:
            self._evidence.refuse(Obstacle.OWN_UPDATES)
