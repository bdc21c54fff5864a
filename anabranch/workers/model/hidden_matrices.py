"""Finds the hidden matrices that Muon updates.

These are the weights of `nn.Linear`, convolutions and transformers' `Conv1D`, including adapters, except for:

- embeddings (`nn.Embedding`, `nn.EmbeddingBag`) and weights tied to them;
- the output head: `get_output_embeddings()` and modules named in `HEADS`. Without these or a tied head, it is the
  last linear layer with as many outputs as an embedding has rows.

Biases, gains, position tables, recurrent weights and unknown layers are not hidden matrices.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import torch
from torch import nn

from anabranch.workers.model.tensors import local, trainable, unwrapped

HEADS = frozenset({"head", "lm_head", "output_head", "embed_out", "unembed", "unembedding", "classifier", "score"})


def divide(model: nn.Module) -> tuple[list[nn.Parameter], list[nn.Parameter]]:
    """Split `trainable(model)` into hidden matrices and other parameters, preserving the order."""
    trained = [parameter for _, parameter in trainable(model)]
    inner = unwrapped(model)
    embeddings = [m.weight for m in inner.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag)]
    linear = [weight for module in inner.modules() if (weight := _weight_of_layer(module)) is not None]
    tied = {id(weight) for weight in linear if any(_overlap(weight, table) for table in embeddings)}
    heads = {id(parameter) for module in _heads(inner) for parameter in module.parameters()}
    if not heads and not tied:
        heads = _by_size(inner)
    hidden = {id(weight) for weight in linear} - tied - heads - {id(table) for table in embeddings}
    return [p for p in trained if id(p) in hidden], [p for p in trained if id(p) not in hidden]


def _weight_of_layer(module: nn.Module) -> nn.Parameter | None:
    """The layer's matrix; None if it has none, or if its weight is computed from others."""
    kind = type(module)
    transposed = kind.__name__ == "Conv1D" and kind.__module__.startswith("transformers.")
    if transposed or isinstance(module, nn.Linear | nn.modules.conv._ConvNd):
        weight = module._parameters.get("weight")
        if weight is not None and weight.ndim >= 2:
            return weight
        return None
    return None


def _heads(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the model's output layers, which are known by their usual names or by `get_output_embeddings`."""
    for path, module in model.named_modules():
        if path.rpartition(".")[2] in HEADS:
            yield module
        give = getattr(type(module), "get_output_embeddings", None)
        if callable(give):
            with suppress(NotImplementedError):
                head = give(module)
                if isinstance(head, nn.Module):
                    yield head


def _by_size(model: nn.Module) -> set[int]:
    """The last linear layer with one output for each row of an embedding. There may be others of that size."""
    rows = {module.num_embeddings for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)}
    alike = [module for module in model.modules() if isinstance(module, nn.Linear) and module.out_features in rows]
    return {id(parameter) for module in alike[-1:] for parameter in module.parameters()}


def _overlap(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether two tensors share memory: they are the same parameter, or overlapping views of one storage."""
    if one is other:
        return True
    one = local(one)
    other = local(other)
    if one.untyped_storage().data_ptr() != other.untyped_storage().data_ptr() or not one.numel() or not other.numel():
        return False
    begin, end = _extent(one)
    start, stop = _extent(other)
    return begin < stop and start < end


def _extent(tensor: torch.Tensor) -> tuple[int, int]:
    """The tensor's first byte in its storage, and the byte after its last."""
    begin = int(tensor.storage_offset())
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return begin * tensor.element_size(), (begin + int(last) + 1) * tensor.element_size()
