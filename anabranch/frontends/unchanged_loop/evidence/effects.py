"""Says which tensors a torch operation has read, written and made."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.patches.operations import OnOperation, OpaqueKernel
from anabranch.workers.model.dataflow import OVERWRITES, SHAPED_BY_ANOTHER, selects_all, tensors_among
from anabranch.workers.model.kept_tensors import memory_of

log = logging.getLogger("anabranch.worker")

KERNEL = "a kernel"
#: By these, values leave torch, and so cannot be followed.
EXPORTS = frozenset({"numpy", "tolist", "item", "__array__", "__index__", "__int__", "__reduce_ex__"})
#: These also show a value to the script.
READOUTS = EXPORTS | {"__float__", "__bool__", "__format__", "__repr__", "__contains__", "equal", "allclose"}
#: These let other code read and write a tensor's memory.
EXPOSURES = frozenset({"data_ptr", "numpy", "__array__", "__dlpack__"})
_IN_PLACE = frozenset({"__setitem__", "__ior__", "__iand__"})
_KEEP_VALUES = frozenset({"requires_grad_", "detach_"})


class OperationEffects(NamedTuple):
    """The tensors that one successful torch operation has read, written and made.

    Attributes:
        inputs: The tensors whose values it may have used, and its targets.
        targets: Those into which it has written.
        outputs: The tensors of its result, which may be views of the inputs.
        overwrites: Whether nothing remains of the targets' values.
    """

    name: str
    args: Sequence[Any]
    inputs: list[torch.Tensor]
    targets: list[torch.Tensor]
    outputs: list[torch.Tensor]
    overwrites: bool = False

    @property
    def values(self) -> list[torch.Tensor]:
        """The inputs that are no targets."""
        written = set(map(id, self.targets))
        return [tensor for tensor in self.inputs if id(tensor) not in written]

    @property
    def made(self) -> list[torch.Tensor]:
        """The outputs that have new memory."""
        return apart_from(self.inputs, self.outputs)


def following(evidence: Evidence, *followers: Callable[[OperationEffects], None]) -> OnOperation:
    """Return an observer that passes each operation's effects to the followers. Their failure forbids repetitions."""

    def on_operation(function: Any, args: Sequence[Any], named: dict[str, Any], result: Any) -> None:
        name = getattr(function, "__name__", KERNEL)
        try:
            with torch._C.DisableTorchFunction():  # A subclass of Tensor may refuse our questions.
                effects = _effects_of(function, name.partition(".")[0], args, named, result)
                for follow in followers:
                    follow(effects)
        except Exception:  # The script's operation has succeeded, and must not fail because of us.
            log.debug("cannot follow %s", name, exc_info=True)
            evidence.refuse(Obstacle.UNKNOWN, name)

    return on_operation


def _effects_of(
    function: Any, name: str, args: Sequence[Any], named: dict[str, Any], result: Any
) -> OperationEffects:
    if name == "__set__":
        return OperationEffects(f"set {function.__self__.__name__}", args, [], [], [])
    inputs = list(tensors_among([*args, *named.values()]))
    outputs = list(tensors_among(result.values() if isinstance(result, dict) else [result]))
    if isinstance(function, OpaqueKernel):
        return OperationEffects(name, args, inputs, function.written, outputs)
    if (schema := getattr(getattr(function, "default", function), "_schema", None)) is not None:  # a custom operator
        given = dict(zip((argument.name for argument in schema.arguments), args, strict=False)) | named
        written = [given.get(one.name) for one in schema.arguments if one.alias_info and one.alias_info.is_write]
        return OperationEffects(name, args, inputs, list(tensors_among(written)), outputs)
    if name.endswith("_like") or name.startswith("new_"):
        inputs = inputs[1:]
    elif name in SHAPED_BY_ANOTHER:
        inputs = inputs[:1]
    if name in _IN_PLACE or (name.endswith("_") and not name.endswith("__") and name not in _KEEP_VALUES):
        overwrites = name.removeprefix("_foreach_") in OVERWRITES and (name != "__setitem__" or selects_all(args[1]))
        return OperationEffects(name, args, inputs, list(tensors_among(args[:1])) or inputs[:1], outputs, overwrites)
    targets = list(tensors_among([named.get("out")]))
    overwrites = bool(apart_from(list(tensors_among(args)), targets))
    return OperationEffects(name, args, inputs, targets, outputs, overwrites)


def apart_from(others: list[torch.Tensor], tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return the tensors that share no memory with the others."""
    if not tensors:
        return []
    memories = {id(memory): memory for memory in map(memory_of, others)}
    return [tensor for tensor in tensors if id(memory_of(tensor)) not in memories]


def fills_its_memory(tensor: torch.Tensor) -> bool:
    memory = memory_of(tensor)
    return not isinstance(memory, torch.UntypedStorage) or tensor.numel() * tensor.element_size() == memory.nbytes()
