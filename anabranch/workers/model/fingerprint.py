"""Compares frozen weights and vocabularies through small samples, at a cost that does not grow with the model.

Samples are values rather than hashes, so that rounding can be told from another model. Quantized tensors are left
out: the embeddings and normalization layers, which stay in floating point, identify the base model.
"""

from __future__ import annotations

import base64
import hashlib
import json
import math
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch.spec import is_running
from anabranch.workers.model.samples import distance, unequal
from anabranch.workers.model.tensors import is_sharded, local, persistent_buffers, plain_name, share_in, unwrapped

MAX_TENSORS = 256
_VALUES = 32  # sampled per tensor
_UNRELATED = 0.5  # relative distance: 4 bits give about 0.1, and independent values about 1.4
_GOLDEN = (math.sqrt(5) - 1) / 2  # Its multiples spread evenly over rows and columns of any length.
_TOKENS = 48  # tokens that are stored from all over a vocabulary, and again from its end
_BLOCKS = 64  # digests of a vocabulary, at most

Samples = NDArray[np.float32]  # NaN stands for a value in another rank's shard.


def is_readable(tensor: torch.Tensor) -> bool:
    """Whether the tensor holds plain floating-point values, unlike a quantized, offloaded or lazy one."""
    plain = type(tensor) in (torch.nn.Parameter, torch.Tensor) or is_sharded(tensor)
    if not plain or tensor.is_meta or tensor.layout != torch.strided:
        return False
    return tensor.is_floating_point() and tensor.element_size() > 1 and tensor.numel() > 0


def frozen_tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the frozen parameters that should be equal on all workers.

    This excludes PEFT's inactive adapters and replaced modules, and copies of trained parameters, such as a moving
    average or the target network of self-supervised learning.
    """
    inner = unwrapped(model)
    named = {plain_name(name): p for name, p in inner.named_parameters() if is_readable(p)}
    adapters = set[str]().union(*(vars(module).get("peft_config") or () for module in inner.modules()))
    inactive = adapters.difference(*(name.split(".") for name, p in named.items() if p.requires_grad))
    unused = {"original_module", *inactive}
    frozen = {n: p for n, p in named.items() if not p.requires_grad and unused.isdisjoint(n.split("."))}
    shapes = {parameter.shape for parameter in frozen.values()}
    trained = {_identity(p) for p in named.values() if p.requires_grad and p.shape in shapes} - {None}
    return {name: p for name, p in frozen.items() if not trained or _identity(p) not in trained}


def _identity(tensor: torch.Tensor) -> tuple[torch.Size, bytes] | None:
    """Return None for a constant tensor, which equals others by chance."""
    values = sample(tensor)
    if len(np.unique(values[~np.isnan(values)])) > 1:
        return (tensor.shape, values.tobytes())
    return None


def constant_buffers(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the saved buffers of a partly frozen model, which a run does not synchronize by default."""
    if all(parameter.requires_grad for parameter in model.parameters()):
        return {}
    return {
        name: there for name, _, there in persistent_buffers(model) if is_readable(there) and not is_running(name)
    }


@torch.no_grad()
def sample(tensor: torch.Tensor) -> Samples:
    """Read values at positions that depend only on the shape. Half are near the start, which rank 0 holds."""
    spread = (np.arange(1, _VALUES + 1) * _GOLDEN) % 1
    spread[: _VALUES // 2] /= 16
    shape = tuple(tensor.shape) or (1,)
    share = local(tensor).detach()
    index = np.stack(np.unravel_index((spread * tensor.numel()).astype(np.int64), shape))  # [dimensions, values]
    if tensor.ndim == 0:
        share = share[None]
    else:
        index -= np.array([part.start or 0 for part in share_in(tensor)])[:, None]
    here = ((index >= 0) & (index < np.array(share.shape)[:, None])).all(axis=0)
    values = np.full(_VALUES, np.nan, np.float32)
    values[here] = share[tuple(torch.from_numpy(index[:, here]).to(share.device))].float().cpu().numpy()
    return values


def fingerprint(tensors: Mapping[str, torch.Tensor], most: int = MAX_TENSORS) -> dict[str, list[Any]]:
    """Map at most `most` names, evenly spread and with the first and the last, to their shapes and samples."""
    names = list(tensors)
    chosen = [names[place] for place in np.linspace(0, len(names) - 1, min(most, len(names))).round().astype(int)]
    return {
        name: [list(tensors[name].shape), base64.b64encode(sample(tensors[name]).astype("<f4").tobytes()).decode()]
        for name in chosen
    }


def distances(tensors: Mapping[str, torch.Tensor], theirs: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield the relative distance of each tensor that differs from a fingerprint by more than rounding."""
    readable = {name: tensors[name] for name in theirs if name in tensors and is_readable(tensors[name])}
    for name, ours, first in unequal(fingerprint(readable), theirs):
        yield name, distance(ours, first)


def beyond_quantization(tensor: torch.Tensor, distance: float) -> bool:
    """Whether quantizing and restoring a model cannot explain the distance. Quantizers leave vectors alone."""
    return tensor.ndim < 2 or distance > _UNRELATED


def vocabulary_of(processor: object) -> dict[str, Any]:
    """Summarize the vocabulary of a tokenizer or of a processor's tokenizer. Returns {} if there is none."""
    tokenizer: Any = processor if hasattr(processor, "get_vocab") else getattr(processor, "tokenizer", None)
    if not hasattr(tokenizer, "get_vocab"):
        return {}
    tokens = {number: str(token) for token, number in sorted(tokenizer.get_vocab().items())}
    size = max(tokens, default=-1) + 1
    block = 1 << max(4, math.ceil(math.log2(max(1, size / _BLOCKS))))
    shown: Collection[int] = {*range(0, size, max(1, size // _TOKENS)), *range(max(0, size - _TOKENS), size)}
    parts = ([tokens.get(n) for n in range(start, min(size, start + block))] for start in range(0, size, block))
    return {
        "size": size,
        "block": block,
        "digests": [hashlib.sha256(json.dumps(part).encode()).hexdigest()[:8] for part in parts],
        "tokens": {str(number): tokens[number][:64] for number in sorted(shown) if number in tokens},
    }


def other_tokens(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> str | None:
    """Name the first id that stands for different tokens. A vocabulary that only extends the other is accepted."""
    if not ours or not theirs:
        return None
    for number, token in ours["tokens"].items():
        if theirs["tokens"].get(number, token) != token:
            return f"token {number} is {token!r} here, {theirs['tokens'][number]!r} in the run"
    block = ours["block"]
    if block == theirs["block"]:
        if ours["size"] == theirs["size"]:
            complete = None
        else:
            complete = min(ours["size"], theirs["size"]) // block
        for place, (own_digest, other) in enumerate(zip(ours["digests"][:complete], theirs["digests"], strict=False)):
            if own_digest != other:
                return f"the tokens with ids {place * block} to {(place + 1) * block - 1} are not the run's"
    return None
