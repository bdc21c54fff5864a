"""Serializes the whole state of a script's optimizers, schedulers and gradient scaler, without pickle.

The payload is a safetensors file. One of its tensors holds msgpack, which has the state dicts with a reference in
the place of each other tensor.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgpack
import numpy as np
import torch
from safetensors.torch import save

from anabranch.errors import StateUnusable
from anabranch.workers.model.attached_states import Stateful
from anabranch.workers.model.optimizer_state import unpacked
from anabranch.workers.model.state_dtypes import loading_dtypes

_STRUCTURE = "structure"
_TENSOR, _TUPLE, _DTYPE = range(3)  # msgpack's extension types


def pack_states(holders: Sequence[Stateful]) -> memoryview:
    """Copy the states to the host. Raises `StateUnusable` if one has an object that only pickle could send."""
    tensors: dict[str, torch.Tensor] = {}

    def pack(value: object) -> bytes:
        return bytes(msgpack.packb(value, default=simplify, strict_types=True))

    def simplify(value: object) -> object:
        if isinstance(value, torch.Tensor):
            value = value.detach().to("cpu", copy=True)
        if type(value) is torch.Tensor:  # A subclass that is still one on the host has a format of its own.
            name = str(len(tensors))
            tensors[name] = value.to_dense().contiguous()
            return msgpack.ExtType(_TENSOR, pack([name, value.sparse_dim() if value.is_sparse else 0]))
        if isinstance(value, tuple):
            return msgpack.ExtType(_TUPLE, pack(list(value)))
        if isinstance(value, torch.dtype):
            return msgpack.ExtType(_DTYPE, str(value).removeprefix("torch.").encode())
        if isinstance(value, Mapping):
            return dict(value)
        if isinstance(value, np.generic):
            return value.item()
        raise StateUnusable(f"the optimizer's state holds an object of the class {type(value).__name__}")

    structure = pack([holder.state_dict() for holder in holders])
    tensors[_STRUCTURE] = torch.frombuffer(bytearray(structure), dtype=torch.uint8)
    return memoryview(save(tensors))


def load_states(holders: Sequence[Stateful], payload: memoryview) -> None:
    """Load what `pack_states` has returned on another worker. Raises `StateUnusable` if it does not fit."""
    tensors = unpacked(payload)

    def unpack(data: bytes) -> Any:
        return msgpack.unpackb(data, ext_hook=restore, strict_map_key=False)

    def restore(code: int, data: bytes) -> object:
        if code == _TENSOR:
            name, sparse_dimensions = unpack(data)
            return tensors[name].to_sparse(sparse_dimensions) if sparse_dimensions else tensors[name]
        if code == _TUPLE:
            return tuple(unpack(data))
        dtype = getattr(torch, data.decode())
        if not isinstance(dtype, torch.dtype):
            raise ValueError(f"{data!r:.40} is no dtype")
        return dtype

    try:
        for holder, state in zip(holders, unpack(tensors[_STRUCTURE].numpy().tobytes()), strict=True):
            with loading_dtypes(preserve=True):  # A rounded state would take other steps than its source.
                holder.load_state_dict(state)
    except (AttributeError, LookupError, TypeError, ValueError, msgpack.UnpackException) as error:
        raise StateUnusable(
            f"the job's optimizer, scheduler or gradient scaler differs from this script's: {error}"
        ) from error
