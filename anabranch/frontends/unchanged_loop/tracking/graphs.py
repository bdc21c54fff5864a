"""Walks the autograd graph behind a few tensors."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch


def nodes_of(tensors: Iterable[torch.Tensor]) -> Iterator[Any]:
    """Yield each node of the graph once. The node of a leaf has that tensor as its `variable`."""
    return nodes_behind([tensor.grad_fn for tensor in tensors if tensor.grad_fn is not None])


def nodes_behind(nodes: Iterable[Any]) -> Iterator[Any]:
    """Yield these nodes, and those that they depend on."""
    waiting = list(nodes)
    seen = set(waiting)
    while waiting:
        node = waiting.pop()
        yield node
        for earlier, _ in node.next_functions:
            if earlier is not None and earlier not in seen:
                seen.add(earlier)
                waiting.append(earlier)


def leaves_of(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return the tensors that a backward pass from these would give a gradient."""
    leaves = [tensor for tensor in tensors if tensor.is_leaf and tensor.requires_grad]
    return leaves + [node.variable for node in nodes_of(tensors) if hasattr(node, "variable")]
