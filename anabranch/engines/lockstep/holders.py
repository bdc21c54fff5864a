"""The state of a plain loop's optimizers, which a replica gives to a worker that joins."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import torch


class LoopOptimizer:
    """Stands in for an optimizer whose rates a loop may change between two steps, as at the end of an epoch.

    Two workers can be on different sides of such a change, although both have made the same steps. The one that
    loads the state then keeps its own settings, which would otherwise miss the change or get it twice.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, place: Callable[[], str], tuned: Collection[str]) -> None:
        """`place` says where the script is between two steps. The optimizer itself changes the `tuned` settings."""
        self._optimizer = optimizer
        self._place = place
        self._tuned = tuned

    @property
    def state(self) -> Any:
        return self._optimizer.state

    def state_dict(self) -> dict[str, Any]:
        return {"optimizer": self._optimizer.state_dict(), "place": self._place(), "tuned": sorted(self._tuned)}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        optimizer = self._optimizer
        groups = optimizer.param_groups
        kept: list[dict[str, Any]] = [{} for _ in groups]
        if state_dict["place"] != self._place():
            kept = [_settings(group, state_dict["tuned"]) for group in groups]
        optimizer.load_state_dict(state_dict["optimizer"])
        for group, loaded, settings in zip(groups, optimizer.param_groups, kept, strict=True):
            group.update(loaded | settings)
        optimizer.param_groups = groups  # Torch creates new ones, but the script may refer to these.


def _settings(group: dict[str, Any], tuned: Collection[str]) -> dict[str, Any]:
    """Return what a script or a scheduler may have set. An integer is usually the optimizer's own counter."""
    return {
        name: value
        for name, value in group.items()
        if name not in tuned and (name == "lr" or isinstance(value, float | tuple))
    }
