"""Reaches a script's gradient scalers, so that a worker that joins can get their state."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch
from torch.autograd.grad_mode import _unsafe_preserve_version_counter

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
            # A loop without a loader may get a snapshot between scaling a loss and its backward pass.
            scales = () if scaler._scale is None else (scaler._scale,)
            with _unsafe_preserve_version_counter(scales):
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
