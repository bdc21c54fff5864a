"""Watches one call from within, to tell whether it reads what earlier calls have left in a few attributes."""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack
from enum import IntEnum
from typing import Any

import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.effects import (
    EXPOSURES,
    READOUTS,
    OperationEffects,
    apart_from,
    fills_its_memory,
)
from anabranch.frontends.unchanged_loop.evidence.module_state import ModuleAttribute, plain_part
from anabranch.frontends.unchanged_loop.patches.attributes import AttributeUse, AttributeWatch
from anabranch.workers.model.kept_tensors import memory_of

_ADDITION = [AttributeUse.READ, AttributeUse.ADD, AttributeUse.WRITE]


class AttributeRole(IntEnum):
    """How a module uses an attribute that changes, from a mere note to a recurrent state. The highest role counts."""

    UNKNOWN = 0
    NOTE = 1  # A call writes it, and none reads the earlier value.
    TALLY = 2  # Calls only add to it.
    STATE = 3


class StateReads:
    """Detects whether a call reads what earlier calls have left. Give `follow` its operations, then read `roles`."""

    def __init__(self, attributes: list[ModuleAttribute], arguments: list[torch.Tensor]) -> None:
        """What the call gets among its `arguments` is the tracer's concern."""
        self._holders: Any = WeakIdKeyDictionary()  # the attributes whose earlier values each memory has
        self._plain = {attribute: plain_part(attribute.value) for attribute in attributes}
        self._seen: dict[ModuleAttribute, set[AttributeUse]] = defaultdict(set)  # in torch operations
        self._watches: dict[tuple[type, str], AttributeWatch] = {}
        self._has_operations = False
        for attribute in attributes:
            for tensor in apart_from(arguments, attribute.tensors):
                self._holders.setdefault(memory_of(tensor), set()).add(attribute)  # type: ignore[no-untyped-call]

    def watch_plain_values(self, stack: ExitStack) -> None:
        """Watch the attributes that hold no tensors too, until `stack` closes."""
        for attribute in self._plain:
            key = (type(attribute.owner), attribute.path[-1])
            if key not in self._watches and not isinstance(attribute.value, torch.Tensor):
                self._watches[key] = AttributeWatch(*key, stack)

    def follow(self, operation: OperationEffects) -> None:
        """Note how one operation uses the tensors of the watched attributes."""
        self._has_operations = True
        for tensor in operation.inputs:
            holders = self._holders.get(memory_of(tensor))
            use = _use_of(tensor, operation) if holders else None
            if use is None:
                continue
            for attribute in holders:
                self._seen[attribute].add(use)
            if use is AttributeUse.WRITE:
                del self._holders[memory_of(tensor)]
            elif use is AttributeUse.ADD:
                self._holders[memory_of(operation.outputs[0])] = holders

    def roles(self, outputs: list[torch.Tensor]) -> dict[ModuleAttribute, AttributeRole]:
        """Conclude, at the call's end, which role each watched attribute has had in it."""
        self._note_reader(outputs, None)
        for attribute in self._plain:  # A value that moves on to another attribute may be read there.
            self._note_reader(attribute.tensors, attribute)
        return {attribute: self._role_of(attribute) for attribute in self._plain}

    def _note_reader(self, tensors: list[torch.Tensor], reader: ModuleAttribute | None) -> None:
        for tensor in tensors:
            holders = self._holders.get(memory_of(tensor), ())
            if reader not in holders:
                for attribute in holders:
                    self._seen[attribute].add(AttributeUse.READ)

    def _role_of(self, attribute: ModuleAttribute) -> AttributeRole:
        """What was not seen proves nothing, so only a write can show that an attribute is harmless."""
        seen = self._seen[attribute]
        watch = self._watches.get((type(attribute.owner), attribute.path[-1]))
        uses = watch.uses[id(attribute.owner)] if watch else []
        are_old = [memory_of(tensor) in self._holders for tensor in attribute.tensors]
        if not self._has_operations:
            return AttributeRole.UNKNOWN
        if AttributeUse.READ in seen:
            return AttributeRole.STATE
        if AttributeUse.ADD in seen:
            is_tally = isinstance(attribute.value, torch.Tensor) and all(are_old)
            return AttributeRole.TALLY if is_tally else AttributeRole.STATE
        if uses == _ADDITION:
            return AttributeRole.TALLY
        if uses[:1] == [AttributeUse.WRITE]:
            return AttributeRole.NOTE
        has_new_tensors = self._plain[attribute] is None and are_old  # The script may have reset it.
        if plain_part(attribute.value) != self._plain[attribute] and not has_new_tensors:
            return AttributeRole.STATE
        if uses and not are_old and attribute.value is not None:
            return AttributeRole.STATE
        return AttributeRole.UNKNOWN if any(are_old) or not are_old else AttributeRole.NOTE


def _use_of(tensor: torch.Tensor, operation: OperationEffects) -> AttributeUse | None:
    """Taking a view, or asking for a shape, is no use."""
    is_whole = fills_its_memory(tensor) and len(apart_from([tensor], operation.inputs)) == len(operation.inputs) - 1
    if is_whole and operation.overwrites and any(tensor is target for target in operation.targets):
        return AttributeUse.WRITE
    if is_whole and operation.name in ("add", "add_") and tensor is operation.inputs[0]:
        return AttributeUse.ADD
    if operation.targets or operation.made or operation.name in READOUTS | EXPOSURES:
        return AttributeUse.READ
    return None
