"""The model's layout: its tensors, split into P fragments balanced by bytes."""

from __future__ import annotations

import hashlib
import heapq
import json
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import cast, get_args

from anabranch.errors import MalformedMessage, SpecError
from anabranch.merge.names import BaseCodec, Kind

BYTES_PER_ELEMENT = 4  # float32 everywhere

_FORMAT = "anabranch-layout/1"  # part of the hash: change it with the encoding or with plan_layout's algorithm
_MAX_TENSORS = 1 << 16
_MAX_NAME = 512
_MAX_NDIM = 32
_MAX_ELEMENTS = 1 << 44


@dataclass(frozen=True)
class TensorSpec:
    """One float32 tensor of the model: its name, its shape, and its kind (see `MergeRules`).

    A trained tensor `is_exact` if it is never rounded on the wire. A buffer `is_copied` if a merge takes it from one
    worker (`copied_buffers.py`).
    """

    name: str
    shape: tuple[int, ...]
    kind: Kind = "weights"
    is_exact: bool = False
    is_copied: bool = False

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def is_buffer(self) -> bool:
        """Whether training changes it without a gradient."""
        return self.kind in ("statistic", "counter")


@dataclass(frozen=True)
class Fragment:
    """Whole tensors that are synchronized together, in model order. Its flat vector has three parts:

    ```text
    rounded weights │ exact weights │ buffers
    ├── `rounded` ──┼──────── `exact` ───────┤
    ├────────── `weights` ──────────┤
    ```

    `base` is the form in which workers hold the rounded weights between two differences (`version_parts.py`).
    """

    index: int
    tensors: tuple[TensorSpec, ...]
    base: BaseCodec = "bf16"

    @cached_property
    def size(self) -> int:
        return sum(tensor.size for tensor in self.tensors)

    @cached_property
    def segments(self) -> tuple[tuple[TensorSpec, int, int], ...]:
        """(tensor, start, stop): where each tensor lies in the flat vector (in order, C order)."""
        found = []
        start = 0
        for tensor in self.tensors:
            found.append((tensor, start, start + tensor.size))
            start += tensor.size
        return tuple(found)

    @cached_property
    def buffers(self) -> tuple[tuple[TensorSpec, int, int], ...]:
        return tuple(segment for segment in self.segments if segment[0].is_buffer)

    @cached_property
    def weights(self) -> int:
        """Elements before the first buffer: models have theirs at the end."""
        if self.buffers:
            return self.buffers[0][1]
        return self.size

    @cached_property
    def rounded(self) -> int:
        """Elements that a codec may round."""
        return self.weights - sum(tensor.size for tensor in self.tensors if tensor.is_exact)

    @property
    def exact(self) -> int:
        """Elements that are float32 on the wire. Buffers are, because a variance that was rounded may be negative."""
        return self.size - self.rounded

    @property
    def buffer_size(self) -> int:
        return self.size - self.weights

    @cached_property
    def copied(self) -> slice:
        """The place of the copied buffers, which are the last ones."""
        return slice(self.size - sum(tensor.size for tensor in self.tensors if tensor.is_copied), self.size)


@dataclass(frozen=True)
class Layout:
    """A model's synchronized tensors, and their division into fragments by `plan_layout`."""

    tensors: tuple[TensorSpec, ...]
    fragments: tuple[Fragment, ...]

    @cached_property
    def size(self) -> int:
        return sum(tensor.size for tensor in self.tensors)

    @cached_property
    def hash(self) -> str:
        """SHA-256, hex, of names, shapes, kinds and P: equal where members fit together."""
        text = json.dumps([_FORMAT, self.to_wire()], sort_keys=True, separators=(",", ":"))
        return hashlib.sha256(text.encode("ascii")).hexdigest()

    def to_wire(self) -> dict[str, object]:
        """For msgpack: `{"tensors": [[name, [dim, ...], kind], ...], "fragments": P}`.

        A layout with exact tensors also has `"exact"`, the list of their names, and likewise `"copied"`. One with
        a float32 base has `"base"`.
        """
        tensors = [[tensor.name, list(tensor.shape), tensor.kind] for tensor in self.tensors]
        wire: dict[str, object] = {"tensors": tensors, "fragments": len(self.fragments)}
        if self.exact_names:
            wire["exact"] = sorted(self.exact_names)
        if self.copied_names:
            wire["copied"] = sorted(self.copied_names)
        if self.base != "bf16":
            wire["base"] = self.base
        return wire

    @property
    def base(self) -> BaseCodec:
        return self.fragments[0].base

    @cached_property
    def copied_names(self) -> frozenset[str]:
        return frozenset(tensor.name for tensor in self.tensors if tensor.is_copied)

    @cached_property
    def exact_names(self) -> frozenset[str]:
        return frozenset(tensor.name for tensor in self.tensors if tensor.is_exact)

    @staticmethod
    def from_wire(obj: object) -> Layout:
        """Validate the output of `to_wire` and plan its fragments. Raise MalformedMessage for the first problem."""
        if not isinstance(obj, dict) or set(obj) - {"exact", "copied", "base"} != {"tensors", "fragments"}:
            raise MalformedMessage(
                "layout: must be a map with the keys 'tensors', 'fragments' and perhaps 'exact', 'copied' and 'base'"
            )
        rows = obj["tensors"]
        fragments = obj["fragments"]
        if not isinstance(rows, list | tuple) or len(rows) > _MAX_TENSORS:
            raise MalformedMessage(f"layout: 'tensors' must be a list of at most {_MAX_TENSORS} tensors")
        if type(fragments) is not int:
            raise MalformedMessage(f"layout: 'fragments' must be an integer, not {type(fragments).__name__}")
        base = obj.get("base", "bf16")
        if base not in get_args(BaseCodec):
            raise MalformedMessage(f"layout: 'base' must be one of {', '.join(get_args(BaseCodec))}")
        tensors = [_tensor_from_wire(position, row) for position, row in enumerate(rows)]
        if "exact" in obj:
            tensors = _with_exact(tensors, obj["exact"])
        if "copied" in obj:
            tensors = _with_copied(tensors, obj["copied"])
        if sum(tensor.size for tensor in tensors) > _MAX_ELEMENTS:
            raise MalformedMessage(f"layout: the model has more than {_MAX_ELEMENTS} elements")
        try:
            return plan_layout(tensors, fragments, base)
        except SpecError as error:
            raise MalformedMessage(f"layout: {error}") from error

    def first_difference(self, other: Layout) -> str | None:
        """Describe the first difference from the run's layout. Order is ignored; `model.layout_for` fixes it."""
        there = {tensor.name: tensor for tensor in other.tensors}
        for ours in self.tensors:
            theirs = there.pop(ours.name, None)
            if theirs is None:
                difference = f"tensor {ours.name!r} exists here but not in the run"
                if "experts" in ours.name:
                    difference += "; transformers 4 and 5 store experts differently"
                    difference += ": install the same version everywhere"
                return difference
            if ours.shape != theirs.shape:
                return f"tensor {ours.name!r} has shape {ours.shape} here, {theirs.shape} in the run"
            if ours.kind != theirs.kind:
                return f"tensor {ours.name!r} is of the kind {ours.kind!r} here, {theirs.kind!r} in the run"
            if ours.is_exact != theirs.is_exact:
                return f"tensor {ours.name!r} is rounded to bfloat16 either here or in the run"
            if ours.is_copied != theirs.is_copied:
                return f"buffer {ours.name!r} is copied from one worker either here or in the run"
        if there:
            return f"tensor {next(iter(there))!r} of the run does not exist here"
        if len(self.fragments) != len(other.fragments):
            here = len(self.fragments)
            count = len(other.fragments)
            return f"the model is split into {here} fragments here, {count} in the run"
        if self.base != other.base:
            return f"the base weights are {self.base} here, {other.base} in the run"
        return None


def plan_layout(tensors: Sequence[TensorSpec], fragments: int, base: BaseCodec = "bf16") -> Layout:
    """Split the model into `fragments` fragments of nearly equal bytes.

    Whole tensors, largest first (ties: model order), each into the lightest fragment so far (ties: lowest
    index); inside a fragment they stand in model order. The heaviest fragment is at most 4/3 of the best
    possible (Graham 1969). The copied buffers count as one tensor. Raises SpecError where that cannot be done.
    """
    _check_plan(tensors, fragments)
    sized = [(sum(tensors[position].size for position in group), group) for group in indivisible_groups(tensors)]
    members: list[list[int]] = [[] for _ in range(fragments)]
    loads = [(0, index) for index in range(fragments)]  # a heap: lightest first, then lowest index
    for size, group in sorted(sized, key=lambda pair: -pair[0]):
        load, index = loads[0]
        members[index] += group
        heapq.heapreplace(loads, (load + BYTES_PER_ELEMENT * size, index))
    return Layout(
        tensors=tuple(tensors),
        fragments=tuple(
            Fragment(index, tuple(tensors[position] for position in sorted(positions)), base)
            for index, positions in enumerate(members)
        ),
    )


def indivisible_groups(tensors: Sequence[TensorSpec]) -> list[list[int]]:
    """Group the positions of the tensors that must share a fragment."""
    groups = [[position] for position, tensor in enumerate(tensors) if not tensor.is_copied]
    copied = [position for position, tensor in enumerate(tensors) if tensor.is_copied]
    if copied:
        groups.append(copied)
    return groups


def _check_plan(tensors: Sequence[TensorSpec], fragments: int) -> None:
    if not tensors:
        raise SpecError("model: has no tensors; at least one is needed: pass the model's trainable parameters")
    most = len(indivisible_groups(tensors))
    if fragments < 1:
        raise SpecError(f"fragments = {fragments}: must be 1 to {most}; 24 is a good start")
    if most < fragments:
        raise SpecError(
            f"fragments = {fragments}: this model has {len(tensors)} tensors and a fragment holds whole "
            f"tensors, so 1 to {most} are allowed; set fragments to {most} or fewer"
        )
    name, times = Counter(tensor.name for tensor in tensors).most_common(1)[0]
    if times > 1:
        raise SpecError(f"tensor {name!r}: appears {times} times; names must be unique: list shared weights once")
    late = _weights_after_buffers(tensors)
    if late is not None:
        raise SpecError(f"tensor {late.name!r}: comes after a buffer; buffers must be the last ones")
    trained = [tensor.is_exact for tensor in tensors if not tensor.is_buffer]
    if trained != sorted(trained):
        raise SpecError("model: exact tensors must come after the rounded ones")
    copied = [tensor.is_copied for tensor in tensors]
    if copied != sorted(copied):
        raise SpecError("model: copied buffers must come after the other ones")
    for tensor in tensors:
        if any(dim < 1 for dim in tensor.shape):
            raise SpecError(
                f"tensor {tensor.name!r}: shape {tensor.shape} has no elements; dimensions must be 1 or "
                "more: leave empty tensors out"
            )


def _weights_after_buffers(tensors: Sequence[TensorSpec]) -> TensorSpec | None:
    first = next((position for position, tensor in enumerate(tensors) if tensor.is_buffer), len(tensors))
    return next((tensor for tensor in tensors[first:] if not tensor.is_buffer), None)


def _with_exact(tensors: list[TensorSpec], names: object) -> list[TensorSpec]:
    trained = {tensor.name for tensor in tensors if not tensor.is_buffer}
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) and name in trained for name in names):
        raise MalformedMessage("layout: 'exact' must be a list with names of its trained tensors")
    exact = set(names)
    return [replace(tensor, is_exact=tensor.name in exact) for tensor in tensors]


def _with_copied(tensors: list[TensorSpec], names: object) -> list[TensorSpec]:
    buffers = {tensor.name for tensor in tensors if tensor.is_buffer}
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) and name in buffers for name in names):
        raise MalformedMessage("layout: 'copied' must be a list with names of its buffers")
    copied = set(names)
    return [replace(tensor, is_copied=tensor.name in copied) for tensor in tensors]


def _tensor_from_wire(position: int, row: object) -> TensorSpec:
    where = f"layout: tensor number {position + 1}"
    if not isinstance(row, list | tuple) or len(row) != 3:
        raise MalformedMessage(f"{where} must be [name, shape, kind]")
    name, shape, kind = cast("Sequence[object]", row)
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME:
        raise MalformedMessage(f"{where}: its name must be a string of 1 to {_MAX_NAME} characters")
    if not isinstance(shape, list | tuple) or len(shape) > _MAX_NDIM:
        raise MalformedMessage(f"{where} ({name!r}): its shape must be a list of at most {_MAX_NDIM} dimensions")
    if any(type(dim) is not int or not 1 <= dim <= _MAX_ELEMENTS for dim in shape):
        raise MalformedMessage(f"{where} ({name!r}): its dimensions must be integers from 1 to {_MAX_ELEMENTS}")
    if kind not in get_args(Kind):
        raise MalformedMessage(f"{where} ({name!r}): its kind must be one of {', '.join(get_args(Kind))}")
    return TensorSpec(name, tuple(shape), cast("Kind", kind))
