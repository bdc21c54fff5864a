"""Follows the torch operations of one step, to tell a recurrent memory from the other tensors that a model keeps.

A kept tensor is a memory if the training reads its value from before the step, and its next value comes from this
step's batch without being a running statistic. A log fails the first test. A cache, a counter and a moving average
fail the second. No value is read, so nothing waits for a device.

The traces of consecutive steps also find a memory that has no known name, such as a variable of the loop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.workers.model.kept_tensors import Kept, memory_of

#: Operations that summarize many examples, without the underscore of their in-place forms.
_REDUCTIONS = frozenset(
    """sum nansum mean nanmean var std var_mean std_mean norm linalg_norm linalg_vector_norm amax amin aminmax max min
    median quantile bincount histc count_nonzero cov unique any all index_add index_reduce scatter_add
    scatter_reduce""".split()  # noqa: SIM905
)
_PRODUCTS = frozenset({"matmul", "__matmul__", "mm", "addmm", "einsum"})
OVERWRITES = frozenset({"copy_", "zero_", "fill_", "normal_", "uniform_", "__setitem__"})
SHAPED_BY_ANOTHER = frozenset({"to", "type_as", "expand_as", "view_as", "reshape_as"})
UNNAMED = "an unnamed memory"
_LEFTOVER = "another tensor of the last step"
_NUMBER_BYTES = 8  # A single number is a counter or a statistic.


@dataclass(frozen=True)
class _Origin:
    """Where the values of a tensor come from."""

    has_examples: bool = False  # of this step, or their activations
    has_statistic: bool = False  # a summary of them
    has_history: bool = False  # a kept tensor's earlier value, which no reduction has summarized since
    has_outside: bool = False  # a tensor from outside the model and the batch
    reads: frozenset[str] = frozenset()  # the kept tensors on whose earlier values it depends at all

    def __or__(self, other: _Origin) -> _Origin:
        return _Origin(
            self.has_examples or other.has_examples,
            self.has_statistic or other.has_statistic,
            self.has_history or other.has_history,
            self.has_outside or other.has_outside,
            self.reads | other.reads,
        )

    @property
    def recalls_the_batch(self) -> bool:
        return self.has_examples or (self.has_statistic and not self.has_history)


_CONSTANT = _Origin()
_OUTSIDE = _Origin(has_outside=True)


class Dataflow(TorchFunctionMode):
    """Traces the torch operations of one step, to find tensors that carry a recurrent state between batches."""

    def __init__(
        self, kept: Kept, suspects: Iterable[str], batches: Iterable[torch.Tensor], last: Dataflow | None = None
    ) -> None:
        """`suspects` names the kept tensors that change from step to step. `last` has traced the step before."""
        super().__init__()
        self._origins = WeakIdKeyDictionary()
        self._at_start: dict[str, _Origin] = {}
        self._read: set[str] = set()  # by the training
        for tensors in kept.values():
            self._origins.update({memory_of(tensor): _CONSTANT for tensor in tensors})
        for name in suspects:
            self._at_start[name] = _Origin(has_history=True, reads=frozenset([name]))
            for tensor in kept[name]:  # Several names may share a tensor.
                self._origins[memory_of(tensor)] = self._origin(tensor) | self._at_start[name]
        self._has_last = last is not None
        if last is not None:
            self._inherit(last)
        with torch._C.DisableTorchFunctionSubclass():
            for tensor in batches:
                self._origins[memory_of(tensor)] = _Origin(has_examples=True)

    def _inherit(self, last: Dataflow) -> None:
        """Follow the tensors that have outlived the last step, wherever the script keeps them."""
        for name in (UNNAMED, _LEFTOVER):
            self._at_start[name] = _Origin(has_history=True, reads=frozenset([name]))
        for memory, origin in list(last._origins.items()):  # type: ignore[no-untyped-call]
            is_suspect = memory in self._origins and self._origins[memory].reads
            if is_suspect or not (origin.has_examples or origin.has_statistic or origin.has_history):
                continue
            is_vector = isinstance(memory, torch.UntypedStorage) and memory.nbytes() > _NUMBER_BYTES
            # The first trace knows no earlier values, and so cannot recognize a running statistic.
            is_memory = is_vector and last._has_last and origin.recalls_the_batch
            self._origins[memory] = self._at_start[UNNAMED if is_memory else _LEFTOVER]

    def note_loss(self, loss: Any) -> None:
        self._read |= self._combined(tensors_among([loss])).reads

    def memories(self, kept: Kept) -> list[str]:
        """Name the memories among the tensors that are kept after the step."""
        named = [
            name
            for name in sorted(self._read)
            if any(self._origin(tensor).recalls_the_batch for tensor in kept.get(name, ()))
        ]
        return named or sorted(self._read & {UNNAMED})

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **kwargs or {})
        if not torch.compiler.is_compiling():
            with torch._C.DisableTorchFunctionSubclass():  # A subclass of Tensor may refuse these questions.
                self._follow(getattr(func, "__name__", ""), args, kwargs or {}, result)
        return result

    def _follow(self, name: str, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> None:
        """Record how the torch operation `name` passes the origins of its arguments on."""
        for tensor in tensors_among(args):
            if isinstance(tensor, torch.nn.Parameter) and tensor.requires_grad:
                self._set(tensor, _CONSTANT)  # Its views are weights too, whatever an optimizer has written.
            elif memory_of(tensor) not in self._origins:  # The result may be a view of it.
                self._set(tensor, self._origin(tensor))
        if name == "backward":
            self.note_loss(args)
        elif name in OVERWRITES and args and isinstance(args[0], torch.Tensor):
            is_whole = name != "__setitem__" or selects_all(args[1])
            self._overwrite(args[0], self._combined(tensors_among(args[1:][-1:])), is_whole=is_whole)
        elif isinstance(kwargs.get("out"), torch.Tensor):
            target = kwargs["out"]
            inputs = self._inputs(name, args, kwargs | {"out": None})
            self._overwrite(target, self._of_result(name, inputs, [target]), is_whole=True)
        elif outputs := list(tensors_among([result])):
            origin = self._of_result(name, self._inputs(name, args, kwargs), outputs)
            is_in_place = name.endswith("_") or "out" in kwargs
            for output in outputs:
                if memory_of(output) not in self._origins:  # Otherwise it is an argument, or a view of one.
                    self._set(output, origin)
                elif is_in_place:
                    self._set(output, self._origin(output) | origin)

    def _inputs(self, name: str, args: Sequence[Any], kwargs: dict[str, Any]) -> list[torch.Tensor]:
        """Return the arguments whose values reach the result."""
        tensors = list(tensors_among([*args, *kwargs.values()]))
        if name.endswith("_like") or name.startswith("new_"):
            return tensors[1:]
        # Looking up a kept table by the batch's labels does not put the batch into it.
        is_lookup = name == "__getitem__" and not self._origin(args[0]).has_examples and self._origin(args[0]).reads
        if name in SHAPED_BY_ANOTHER or is_lookup:
            return tensors[:1]
        return tensors

    def _of_result(self, name: str, inputs: list[torch.Tensor], outputs: list[torch.Tensor]) -> _Origin:
        origin = self._combined(inputs)
        is_trained = torch.is_grad_enabled() and any(output.requires_grad for output in outputs)
        if is_trained and any(isinstance(tensor, torch.nn.Parameter) for tensor in inputs):
            self._read |= origin.reads  # A fused loss may hide the rest of the way to `backward`.
            # A loop may take its examples from tensors that its loader has not yielded.
            has_data = origin.has_statistic or origin.has_outside
            return replace(origin, has_examples=origin.has_examples or has_data)
        is_covariance = (
            name in _PRODUCTS
            and outputs[0].ndim <= 2
            and sum(self._origin(tensor).has_examples for tensor in inputs) > 1
        )
        is_reduction = name.rstrip("_") in _REDUCTIONS and not (name in ("max", "min") and len(inputs) > 1)
        if origin.has_examples and (is_reduction or is_covariance):
            return _Origin(has_statistic=True, reads=origin.reads)
        return origin

    def _overwrite(self, target: torch.Tensor, source: _Origin, *, is_whole: bool) -> None:
        before = self._origin(target)
        memory = memory_of(target)
        if isinstance(memory, torch.UntypedStorage):
            is_whole = is_whole and target.numel() * target.element_size() == memory.nbytes()
        # A scratch buffer is read only where the step has filled it.
        is_scratch = source.has_examples and before in self._at_start.values()
        self._set(target, source if is_whole or is_scratch else before | source)

    def _origin(self, tensor: torch.Tensor) -> _Origin:
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        if is_parameter and (tensor.requires_grad or type(tensor) is not torch.nn.Parameter):
            return _CONSTANT
        unknown = _CONSTANT if is_parameter else _OUTSIDE
        origin: _Origin = self._origins.get(memory_of(tensor), unknown)  # type: ignore[no-untyped-call]
        return origin

    def _combined(self, tensors: Iterable[torch.Tensor]) -> _Origin:
        combined = _CONSTANT
        for tensor in tensors:
            combined |= self._origin(tensor)
        return combined

    def _set(self, tensor: torch.Tensor, origin: _Origin) -> None:
        self._origins[memory_of(tensor)] = origin


def tensors_among(values: Iterable[Any]) -> Iterator[torch.Tensor]:
    """Yield the tensors among these values, including those in nested lists and tuples."""
    for value in values:
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from tensors_among(value)


def selects_all(index: Any) -> bool:
    parts = index if isinstance(index, tuple) else (index,)
    return all(part is Ellipsis or (isinstance(part, slice) and part == slice(None)) for part in parts)
