"""The state that a plain loop's replica gives to a worker that joins: that of its optimizers and gradient scalers."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch

from anabranch.workers.common.patching import replace


class HiddenScalers:
    """Stands in for the script's gradient scalers until `stack` closes. It notices each at its first use."""

    def __init__(self, stack: ExitStack) -> None:
        self._scalers: list[Any] = []
        self._states: list[dict[str, Any]] = []  # of those, and then of the ones that the script has yet to use
        for name in ("scale", "update"):  # An unchanged loop joins its job between the first calls of these two.
            replace(stack, torch.amp.GradScaler, name, self._noticing(getattr(torch.amp.GradScaler, name)))

    def _noticing(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def noticing(scaler: Any, *args: Any, **named: Any) -> Any:
            if not torch.compiler.is_compiling():
                self._notice(scaler)
            return method(scaler, *args, **named)

        return noticing

    def _notice(self, scaler: Any) -> None:
        if scaler in self._scalers or not scaler.is_enabled():
            return
        if len(self._scalers) < len(self._states):
            scaler.load_state_dict(self._states[len(self._scalers)])
        else:
            self._states.append(scaler.state_dict())
        self._scalers.append(scaler)

    def _save(self) -> None:
        self._states[: len(self._scalers)] = [scaler.state_dict() for scaler in self._scalers]

    def _restore(self) -> None:
        for scaler, state in zip(self._scalers, self._states, strict=False):
            scaler.load_state_dict(state)

    def preserved(self) -> Callable[[], None]:
        """Return a function that undoes the scalers' updates from now on."""
        self._save()
        return self._restore

    def state_dict(self) -> dict[str, Any]:
        self._save()
        return {"scalers": self._states}

    def load_state_dict(self, state_dict: dict[str, Any], /) -> None:
        self._states = list(state_dict["scalers"])
        self._restore()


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
