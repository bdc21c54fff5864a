"""Takes the sample by which the host compares a replica with the others (`core/lockstep/comparison.py`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from anabranch.engines.lockstep.statistics import running_statistics
from anabranch.queue.protocol.messages import MAX_SAMPLED_WEIGHTS, ModelSample
from anabranch.workers.model.tensors import Buffer


@torch.no_grad()
def sample_of(parameters: Sequence[torch.Tensor], buffers: Sequence[Buffer]) -> ModelSample:
    """Read weights from all over the model, always the same ones, and sum its buffers. This waits for the device."""
    chosen = parameters[:: -(-len(parameters) // MAX_SAMPLED_WEIGHTS)]
    each = MAX_SAMPLED_WEIGHTS // len(chosen)
    device = chosen[0].device
    # An odd stride visits different columns of a matrix.
    weights = [one.reshape(-1)[:: one.numel() // each | 1][:each].to(device) for one in chosen]
    statistics = _checksum((one.value for one in running_statistics(buffers)), device)
    others = _checksum((one.value for one in buffers if one.is_copied), device)
    values = torch.cat([*weights, statistics, others]).float().nan_to_num_(0.0, 0.0, 0.0).tolist()
    spacing = max(torch.finfo(dtype).eps for dtype in {one.dtype for one in chosen} | {torch.float32})
    return ModelSample(weights=values[:-2], spacing=spacing, statistics=values[-2], buffers=values[-1])


def _checksum(tensors: Iterable[torch.Tensor | None], device: torch.device) -> torch.Tensor:
    """Return the sum of all magnitudes, as a vector with one element."""
    total = torch.zeros(1, dtype=torch.float32, device=device)
    for tensor in tensors:
        if tensor is not None:
            total += torch.linalg.vector_norm(tensor.float(), 1).to(device)
    return total
