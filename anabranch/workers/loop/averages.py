"""A script's moving averages of its weights. Each worker keeps its own, and all end with the most complete one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from anabranch.errors import UsageError
from anabranch.workers.job.share import Share
from anabranch.workers.model.tensors import is_sharded, local

Pairs = list[tuple[torch.Tensor, torch.Tensor]]  # the average's tensor, and the model's

SAMPLED = 8  # tensors of an average that show whether it has changed
_COUNTERS = ("n_averaged", "optimization_step", "num_updates", "cur_decay_value")  # of torch, diffusers and torch_ema


def pairs(average: Any, model: torch.nn.Module) -> Pairs:
    """Match the average's tensors with the model's. Returns nothing if it is no average of this model."""
    parameters: list[torch.Tensor] = list(model.parameters())
    if isinstance(average, torch.nn.Module):
        own, buffers = list(average.buffers()), list(model.buffers())
        tensors = [*average.parameters(), *own[len(own) - len(buffers) :]]  # A wrapper's own buffers come first.
        candidates = [parameters + buffers]
    else:
        tensors = list(getattr(average, "shadow_params", ()))
        candidates = [parameters, [one for one in parameters if one.requires_grad]]
    for candidate in candidates:
        if [one.shape for one in tensors] == [one.shape for one in candidate]:
            return [pair for pair in zip(tensors, candidate, strict=True) if pair[0] is not pair[1]]
    return []


def preserved(tensors: Iterable[torch.Tensor]) -> Callable[[], None]:
    """Copy these tensors to the host, and return a function that restores them."""
    copies = [(one, local(one).detach().to("cpu", copy=True)) for one in tensors]
    return lambda: _copy((local(one), values) for one, values in copies)


def _copy(targets_and_sources: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    for target, source in targets_and_sources:
        target.data.copy_(source.detach())


class Averages:
    def __init__(self, averages: Sequence[Any], model: torch.nn.Module) -> None:
        """Construct it before joining, while a new average still equals the model."""
        self._averages, self._model = averages, model
        if averages and any(map(is_sharded, model.parameters())):
            raise UsageError("ema: workers cannot exchange the average of a sharded model, so use DDP or no average")
        for average in averages:
            if not pairs(average, model):
                raise UsageError(
                    f"ema: the tensors of {type(average).__name__} do not match the model's: pass the averaged copy "
                    "of the model, or an object with shadow_params"
                )
        self._new = [
            average
            for average in averages
            if all(torch.equal(own, weights.to(own)) for own, weights in pairs(average, model))
        ]

    def begin(self) -> None:
        """Start from the run's weights, instead of those with which this worker built its model."""
        for average in self._new:
            _copy(pairs(average, self._model))

    def preserved(self) -> Callable[[], None]:
        tensors = preserved(own for average in self._averages for own, _ in pairs(average, self._model))
        counters = [_counters(average) for average in self._averages]

        def restore() -> None:
            tensors()
            for average, values in zip(self._averages, counters, strict=True):
                _set_counters(average, values)

        return restore

    def checksum(self) -> list[str]:
        """Identify the averages by a few tensors. As text, a sum that is not a number equals itself."""
        sampled = (own for average in self._averages for own, _ in pairs(average, self._model)[:SAMPLED])
        return [repr(own.detach().sum(dtype=torch.float32).item()) for own in sampled]

    def unify(self, share: Share, name: str = "average") -> None:
        """Exchange the averages of a finished job. They pass through the model, whose tensors the run can store."""
        for number, average in enumerate(self._averages):
            both = pairs(average, self._model)
            restore = preserved(weights for _, weights in both)
            _copy((weights, own) for own, weights in both)
            _set_counters(average, share.exchange_weights(f"{name} {number}", _counters(average)))
            _copy(both)
            share.reload_final()  # This also reaches the optimizer's copies of the parameters.
            restore()


def _counters(average: Any) -> dict[str, Any]:
    values = {name: getattr(average, name) for name in _COUNTERS if hasattr(average, name)}
    return {name: value.item() if hasattr(value, "item") else value for name, value in values.items()}


def _set_counters(average: Any, values: dict[str, Any]) -> None:
    for name, value in values.items():
        if isinstance(own := getattr(average, name, None), torch.Tensor):
            own.fill_(value)
        else:
            setattr(average, name, value)
