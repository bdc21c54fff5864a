"""The forms in which a loop's values are stored: those that Anabranch finds, and those that the script declares."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Container, Iterable, Mapping
from typing import Any, TypeGuard

import numpy as np
import torch

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import FACT_LIMIT, pack

MAX_ITEMS = 32  # A longer list is data.
WORD = re.compile(r"\w{0,40}")
UNSENT: Any = object()  # stands for a value that has no stored form

_SEQUENCES = {"list": list, "tuple": tuple, "set": set}


def encoded(value: Any, depth: int = 3) -> Any:
    """Encode a number, flag or word, or a small container of them. `references.py` then replaces its texts."""
    kind = type(value)
    if value is None or kind in (bool, float) or (kind is int and abs(value) < 2**63):
        return value
    if kind is str:
        if WORD.fullmatch(value):
            return value
        return UNSENT
    if issubclass(kind, np.floating | np.integer | np.bool_):
        return encoded(value.item())
    if kind is torch.Tensor and value.ndim == 0 and _is_plain(value) and not value.requires_grad:
        return ["tensor", value.item(), value.dtype == torch.float64, _DTYPES.index(value.dtype), value.is_cpu]
    if kind in (list, tuple, dict) and depth and len(value) <= MAX_ITEMS:
        items = [kind.__name__]
        entries = value.items() if kind is dict else enumerate(value)
        for key, part in entries:
            item = encoded(part, depth - 1)
            if item is UNSENT or (type(key) is not str and encoded(key) is not key):
                return UNSENT
            if kind is dict:
                items.append(key)
            items.append(item)
        return items
    return UNSENT


# Records have their places in this list, so it can only grow at its end.
_DTYPES = (
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16),
    *(torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8, torch.bool),
)


def _is_plain(tensor: torch.Tensor) -> bool:
    return tensor.dtype in _DTYPES and tensor.layout == torch.strided and not tensor.is_meta


def decoded(value: Any, device: torch.device | None = None) -> Any:
    """A tensor that was on an accelerator is put on `device`."""
    if not isinstance(value, list):
        return value
    kind, *items = (decoded(item, device) for item in value)
    if kind == "tensor" and len(items) > 2:
        return torch.tensor(items[0], dtype=_DTYPES[items[2]], device="cpu" if items[3] else device)
    if kind == "tensor":
        return torch.tensor(items[0], dtype=torch.float64 if items[1] else None)
    if kind == "dict":
        return dict(zip(items[::2], items[1::2], strict=True))
    if kind == "tuple":
        return tuple(items)
    return items


# --- what the script declares ---------------------------------------------------------------------------------


def storable(name: str, value: Any) -> Any:
    """Convert tensors and arrays to numbers and lists. Raises `UsageError` if the run cannot store the result."""
    plain = _plain(value)
    try:
        fits = len(pack(plain)) <= FACT_LIMIT // 2
    except TypeError, ValueError, OverflowError:
        fits = False
    if not fits:
        raise UsageError(
            f"{name}: the run cannot store {value!r:.80}. Use numbers, texts, and lists or dictionaries of them, up "
            f"to {FACT_LIMIT // 2048} KiB"
        )
    return plain


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if hasattr(value, "tolist"):
        return value.tolist()
    return value


def is_stateful(value: Any) -> TypeGuard[Any]:
    """Whether this has torch's `Stateful` interface. A module's tensors are handed over separately."""
    methods = (getattr(type(value), name, None) for name in ("state_dict", "load_state_dict"))
    return all(map(callable, methods)) and not isinstance(value, torch.nn.Module)


def described_state(state: Mapping[str, Any], copies: Mapping[Any, Iterable[torch.Tensor]]) -> Any:
    """Describe a loop's `state=`. `copies` has the tensors that are handed over separately, by their paths."""
    separate = {path[1] for path in copies if path[0] == "state" and len(path) > 1}
    large = {tensor.data_ptr() for path, tensors in copies.items() if path[0] == "state" for tensor in tensors}
    for key, value in state.items():
        if isinstance(value, torch.optim.Optimizer):
            raise UsageError(f"state: {key!r} is an optimizer, whose state stays with each worker: leave it out")
    described = {key: value for key, value in state.items() if key not in separate}
    described |= {key: _packed(item.state_dict(), large) for key, item in state.items() if is_stateful(item)}
    return storable("state", described)


def restore_state(state: dict[str, Any], own: Any, theirs: Any, device: torch.device) -> None:
    """`own` and `theirs` come from `described_state`."""
    for key, value in theirs.items():
        if own.get(key, ()) == value:
            continue
        one = state.get(key)
        if is_stateful(one):
            one.load_state_dict(_unpacked(value, one.state_dict(), device))
        else:
            state[key] = value


def _packed(value: Any, large: Container[int]) -> Any:
    """Encode a `state_dict` with its types. A container of tensors at the `large` addresses is left out."""
    if isinstance(value, torch.Tensor):
        if value.numel() > FACT_LIMIT or not _is_plain(value):
            raise UsageError(f"state: the run cannot store a tensor of {value.numel():,} values in {value.dtype}")
        return ["tensor", value.tolist(), _DTYPES.index(value.dtype), value.is_cpu]
    if isinstance(value, np.ndarray):
        return ["array", value.tolist(), value.dtype.str]
    if not isinstance(value, Mapping | list | tuple | set | deque):
        if isinstance(value, np.generic):
            return value.item()
        return value
    parts = list(value.values() if isinstance(value, Mapping) else value)
    if any(isinstance(part, torch.Tensor) and part.data_ptr() in large for part in parts):
        return ["own"]
    parts = [_packed(part, large) for part in parts]
    if isinstance(value, Mapping):
        return ["dict", [_packed(key, large) for key in value], parts]
    if isinstance(value, deque):
        return ["deque", parts, value.maxlen]
    return [next(name for name, kind in _SEQUENCES.items() if isinstance(value, kind)), parts]


def _unpacked(value: Any, own: Any, device: torch.device) -> Any:
    """`own` is this worker's value, which stays where the other has left something out."""
    match value:
        case ["own"]:
            return own
        case ["tensor", numbers, dtype, is_on_cpu]:
            return torch.tensor(numbers, dtype=_DTYPES[dtype], device="cpu" if is_on_cpu else device)
        case ["array", numbers, dtype]:
            return np.array(numbers, dtype)
        case ["dict", keys, parts]:
            names = [_unpacked(key, None, device) for key in keys]
            owns = own if isinstance(own, Mapping) else {}
            return {name: _unpacked(part, owns.get(name), device) for name, part in zip(names, parts, strict=True)}
        case ["deque", parts, most]:
            return deque((_unpacked(part, None, device) for part in parts), most)
        case [kind, parts]:
            return _SEQUENCES[kind](_unpacked(part, None, device) for part in parts)
    return value
