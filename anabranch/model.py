"""Conversions between a model's named tensors, its layout and flat fragments."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from anabranch.merge.average import MergeRules
from anabranch.merge.fragments import Layout, TensorSpec, indivisible_groups, plan_layout
from anabranch.merge.merger import Merger
from anabranch.merge.names import BaseCodec, Kind, Rule
from anabranch.merge.outer import OuterOptimizer
from anabranch.spec import RunSpec

Float32 = NDArray[np.float32]


def layout_for(
    spec: RunSpec,
    tensors: Sequence[tuple[str, Sequence[int]]],
    buffers: Mapping[str, Kind] | None = None,
    exact: Collection[str] = (),
    copied: Collection[str] = (),
    base: BaseCodec = "bf16",
) -> Layout:
    """Compute the layout of (name, shape) pairs, independently of their order.

    Tensors are sorted by name, because an `--init` file orders them differently from the model. `buffers` maps buffer
    names to kinds. They come last, after the trained tensors that are `exact`, and end with the `copied` ones.
    Tensors are never split, so there are at most as many fragments as tensors.
    """

    def kind(name: str) -> Kind:
        return (buffers or {}).get(name) or ("embedding" if spec.merge.is_embedding(name) else "weights")

    named = [TensorSpec(name, tuple(shape), kind(name), name in exact, name in copied) for name, shape in tensors]
    named.sort(key=lambda tensor: (tensor.is_buffer, tensor.is_exact, tensor.is_copied, tensor.name))
    return plan_layout(named, min(spec.rounds.fragments, max(1, len(indivisible_groups(named)))), base)


def merger_for(spec: RunSpec, description: Mapping[str, Any] | None = None) -> Merger:
    """Return how this run merges. `description` comes from the worker that supplied version 0, and is not trusted."""
    merge = spec.merge
    about = description or {}
    automatic: Rule = "orthogonal" if about.get("from_scratch") is True else "lift"
    names = about.get("embeddings")
    rules = MergeRules(
        matrix=automatic if merge.matrix == "auto" else merge.matrix,
        embedding=merge.embedding,
        truncated=merge.matrix == "auto",
        embeddings=frozenset(name for name in names if isinstance(name, str))
        if isinstance(names, list)
        else frozenset(),
    )
    return Merger(rules, OuterOptimizer(merge.outer_lr, merge.outer_momentum))


def flatten(arrays: Sequence[NDArray[Any]]) -> Float32:
    """Concatenate a fragment's tensors into one float32 vector."""
    return np.concatenate([np.ascontiguousarray(a, dtype=np.float32).reshape(-1) for a in arrays])


def unflatten(layout: Layout, flats: Sequence[Float32]) -> dict[str, Float32]:
    """Return named tensor views into flat fragments, in layout order."""
    found = {
        tensor.name: flat[start:stop].reshape(tensor.shape)
        for fragment, flat in zip(layout.fragments, flats, strict=True)
        for tensor, start, stop in fragment.segments
    }
    return {tensor.name: found[tensor.name] for tensor in layout.tensors}
