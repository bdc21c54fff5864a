"""Gives the script a real batch's loss and accuracy, although it compares a repeated output with other labels.

Each tensor that the script derives from an output gets a key, which stands for the operations that have led to it.
Where outputs and other data are reduced to a single number, as by `cross_entropy` or `(guesses == labels).sum()`, a
real batch stores that number under its key, and a repetition overwrites its own with it. Sums over several batches
and scheduled weights come afterwards, and so remain the script's. Only a comparison of data waits for the device.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.weak import WeakIdKeyDictionary

from anabranch.frontends.unchanged_loop.evidence.effects import (
    KERNEL,
    READOUTS,
    OperationEffects,
    apart_from,
)
from anabranch.frontends.unchanged_loop.evidence.obstacles import Evidence, Obstacle
from anabranch.frontends.unchanged_loop.evidence.origins import MAX_SUMMARY
from anabranch.frontends.unchanged_loop.patches.operations import is_in_kernel
from anabranch.frontends.unchanged_loop.repetition.other_data import OtherData
from anabranch.frontends.unchanged_loop.structures import is_dense
from anabranch.workers.model.kept_tensors import memory_of

MAX_NUMBERS = 2048
_DIVISIONS = frozenset({"div", "div_", "true_divide", "__truediv__"})
_INDEXED_WRITES = frozenset({"__setitem__", "index_put_", "index_copy_", "scatter_"})


class _Derivation(NamedTuple):
    """How a tensor of the current batch follows from outputs.

    Attributes:
        calls: The keys of the calls with those outputs.
        is_repeated: Whether a record has answered any of them.
        has_rows: Whether it still has values for single examples.
        is_mixed: Whether other tensors have entered it.
    """

    key: int
    calls: frozenset[int]
    is_repeated: bool
    has_rows: bool
    is_mixed: bool = False


class Summaries:
    """Makes a repeated batch show a real batch's loss and accuracy, by following the script's calls and operations.

    Attributes:
        reached: The keys of the current batch's calls that have reached a backward pass.
        shown: The keys of those from which a value has left torch.
        compares_data: Whether the current repetition looks for other data than the last record's.
        has_real_number: Whether it has got a real batch's number in place of its own.
    """

    def __init__(self, other_data: OtherData, evidence: Evidence) -> None:
        self.reached: set[int] = set()
        self.shown: set[int] = set()
        self.compares_data = False
        self.has_real_number = False
        self._other_data = other_data
        self._evidence = evidence
        self._derivations: Any = WeakIdKeyDictionary()  # by memory
        self._counts: Counter[int] = Counter()
        self._numbers: dict[int, torch.Tensor] = {}  # the last real one under each key
        self._digests: dict[int, list[torch.Tensor]] = {}  # of the data that has met the last record's calls
        self._tables: Any = WeakIdKeyDictionary()  # the batch that has first written outputs into each
        self._batches = 0
        self._has_ended = False
        self._has_new_record = False

    @property
    def has_outputs(self) -> bool:
        return bool(self._derivations)

    def begin_record(self) -> None:
        self._has_new_record = True

    def end_batch(self) -> None:
        """Its outputs are followed until the next forward pass."""
        self.compares_data = False
        self._has_ended = True

    def drop_ended_batch(self) -> bool:
        """Return whether there was one."""
        if not self._has_ended:
            return False
        if self._has_new_record:
            self._digests.clear()
        self.reached = set()
        self.shown = set()
        self.has_real_number = False
        self._derivations.clear()
        self._counts.clear()
        self._batches += 1
        self._has_ended = False
        self._has_new_record = False
        return True

    def _of(self, tensors: list[torch.Tensor]) -> list[_Derivation]:
        return [one for tensor in tensors if (one := self._derivations.get(memory_of(tensor))) is not None]

    def _others(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        return [tensor for tensor in tensors if memory_of(tensor) not in self._derivations]

    def are_repeated(self, tensors: list[torch.Tensor]) -> bool:
        return any(one.is_repeated for one in self._of(tensors))

    def before_backward(self, roots: list[torch.Tensor]) -> None:
        self.reached.update(*(one.calls for one in self._of(roots)))

    def on_call(
        self, key: int, inputs: list[torch.Tensor], outputs: list[torch.Tensor], *, trains: bool, is_answered: bool
    ) -> None:
        """Note how a module's outputs derive from the batch. A call that `is_answered` has them from a record."""
        if trains:
            self.drop_ended_batch()
        earlier = self._of(inputs)
        if not trains and not earlier:
            return
        others = self._others(inputs)
        calls = frozenset([key]).union(*(one.calls for one in earlier))
        is_repeated = is_answered or self.are_repeated(inputs)
        is_mixed = any(one.is_mixed or others for one in earlier)
        self._compare(key, others, is_repeated=is_repeated)
        lengths = {tensor.shape[:1] for tensor in inputs if is_dense(tensor) and tensor.ndim}
        for place, output in enumerate(apart_from(inputs, outputs)):
            has_rows = output.ndim > 1 or output.numel() > MAX_SUMMARY or output.shape in lengths
            derivation = _Derivation(hash((key, place)), calls, is_repeated, has_rows, is_mixed and has_rows)
            if is_mixed and not is_answered and not has_rows:
                self._exchange(output, derivation)
            self._derivations[memory_of(output)] = derivation

    def follow(self, operation: OperationEffects) -> None:
        """Note how an operation's results derive from module outputs, and exchange a number that summarizes them."""
        earlier = self._of(operation.inputs)
        if not earlier:
            return
        if operation.name in READOUTS and not is_in_kernel():
            self._on_readout(operation, earlier[0])
        results = [*operation.made, *operation.targets]
        if not results:
            return
        if operation.targets:
            self._check_write(operation)
        others = self._others(operation.values)
        derivation = self._derive(operation, earlier)
        if derivation.has_rows:
            self._compare(derivation.key, others, is_repeated=derivation.is_repeated)
        # A sum that is divided by the number of valid labels needs the real batch's number too.
        is_mean = operation.name in _DIVISIONS and not any(one.is_mixed for one in earlier)
        may_be_total = operation.name == KERNEL and any(not tensor.ndim for tensor in others)
        for place, result in enumerate(results):
            own = derivation._replace(key=hash((derivation.key, place)))
            is_reduced = own.has_rows and not operation.targets and (result.requires_grad or not may_be_total)
            if own.is_mixed and result.numel() == 1 and (is_reduced or is_mean):
                self._exchange(result, own)
                own = own._replace(has_rows=False, is_mixed=False)
            elif not result.ndim and not operation.targets:
                own = own._replace(has_rows=False)
            self._derivations[memory_of(result)] = own

    def _derive(self, operation: OperationEffects, earlier: list[_Derivation]) -> _Derivation:
        path = hash((operation.name, *(one.key for one in earlier)))
        self._counts[path] += 1
        is_looked_up = operation.name == "__getitem__" and bool(_indices(operation.args[1:]))
        return _Derivation(
            hash((path, self._counts[path])),
            frozenset().union(*(one.calls for one in earlier)),
            is_repeated=any(one.is_repeated for one in earlier),
            has_rows=any(one.has_rows for one in earlier),
            is_mixed=is_looked_up or len(earlier) < len(operation.inputs) or any(one.is_mixed for one in earlier),
        )

    def _exchange(self, result: torch.Tensor, derivation: _Derivation) -> None:
        """Keep a number of a real batch, or write the kept one over that of a repetition with other data."""
        if not is_dense(result) or (result.dtype is torch.bool and not result.ndim):  # `any` may guard a lookup.
            return
        if not derivation.is_repeated:
            self._numbers.pop(derivation.key, None)
            self._numbers[derivation.key] = result.detach().clone()
            if len(self._numbers) > MAX_NUMBERS:
                del self._numbers[next(iter(self._numbers))]
        elif self._other_data.differs:
            number = self._numbers.get(derivation.key)
            if number is not None and number.shape == result.shape:
                result.data.copy_(number)
                self.has_real_number = True
            else:
                self._other_data.announce("a number that none of this worker's own batches has computed yet")

    def _compare(self, key: int, others: list[torch.Tensor], *, is_repeated: bool) -> None:
        """Weights and single numbers may differ although the data is the same."""
        if self._other_data.differs or (is_repeated and not self.compares_data):
            return
        digests = [_digest(one) for one in others if is_dense(one) and one.ndim and not one.requires_grad]
        if not is_repeated:
            self._digests.setdefault(key, digests)
            return
        for digest, recorded in zip(digests, self._digests.get(key, ()), strict=False):
            if not torch.allclose(digest.cpu(), recorded.cpu(), equal_nan=True):
                self._other_data.note_difference()

    def _on_readout(self, operation: OperationEffects, derivation: _Derivation) -> None:
        self.shown |= derivation.calls
        if derivation.is_repeated and derivation.has_rows and self._other_data.differs:
            self._other_data.note_false_value(f"those from `{operation.name}`")

    def _check_write(self, operation: OperationEffects) -> None:
        """Find outputs that go into a lasting tensor. At places that the script has drawn, they form a table."""
        rows = [one for one in self._of(operation.values) if one.has_rows]
        if not rows or not (self._other_data.has_own_data or self._other_data.differs):
            return
        if self._tables.setdefault(memory_of(operation.targets[0]), self._batches) == self._batches:
            return
        indices = _indices(operation.args[1:-1]) if operation.name in _INDEXED_WRITES else []
        if indices and not self._of([index for index in indices if isinstance(index, torch.Tensor)]):
            self._evidence.refuse(Obstacle.STATE_PER_EXAMPLE)
        elif self._other_data.differs and any(one.is_repeated and one.is_mixed for one in rows):
            self._other_data.note_false_value("those that it sums up in a tensor")


def _indices(arguments: Any) -> list[Any]:
    parts = [part for argument in arguments for part in (argument if isinstance(argument, tuple) else [argument])]
    return [part for part in parts if isinstance(part, torch.Tensor | np.ndarray | list)]


def _digest(tensor: torch.Tensor) -> torch.Tensor:
    """The second sum tells the same rows in another order apart."""
    if tensor.is_quantized or tensor.is_complex() or (tensor.is_floating_point() and tensor.element_size() == 1):
        return torch.zeros(2)
    return torch.stack([part.sum(dtype=torch.float32) for part in (tensor, tensor[::2])])
