"""Describes the settings of optimizers, trainers and models as text."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from os import PathLike
from typing import Any

import torch

from anabranch.inspection.machine import PATH, is_local, portable, short_digest
from anabranch.workers.model.optimizer_copies import inner

_OF_OPTIMIZERS = {"lr": "learning rate", "betas": "betas", "momentum": "momentum"}
_READABLE = re.compile(r"[-\d., e]{0,60}|([a-zA-Z_, ]|\d(?!\w*\d)){0,30}")  # Anything else may be a secret.
_SECRET = re.compile(r"password|secret|(^|_)(token|key)$", re.IGNORECASE)


def configuration_of(options: Mapping[str, Any], prefix: str = "") -> dict[str, str]:
    """Describe every option that is not the machine's. A path counts by what is loaded from it."""
    described = {}
    for name, value in options.items():
        if name.startswith("_") or is_local(name):
            continue
        text = _text(value)
        if text == PATH:
            continue
        if not _READABLE.fullmatch(text) or _SECRET.search(name):
            text = f"#{short_digest(text)}"
        described[prefix + name] = text
    return described


def _text(value: Any, depth: int = 6) -> str:
    if value is None or isinstance(value, str | int | float | Enum | PathLike | torch.dtype):
        return portable(value)
    if is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name, None) for field in fields(value)}
    if depth and isinstance(value, Mapping):
        entries = (f"{key} {_text(part, depth - 1)}" for key, part in value.items() if not is_local(str(key)))
        return ", ".join(sorted(entries)) or "None"
    if depth and isinstance(value, list | tuple | set | frozenset):
        parts = [_text(part, depth - 1) for part in value]
        return ", ".join(parts if isinstance(value, list | tuple) else sorted(parts))
    return str(getattr(value, "__qualname__", type(value).__name__))


def optimizer_options(optimizers: Sequence[Any]) -> dict[str, str]:
    """Describe the constructors' arguments that `optimizer_settings` leaves out."""
    options: dict[str, str] = {}
    for number, optimizer in enumerate(map(inner, optimizers), 1):
        rest = {key: value for key, value in getattr(optimizer, "defaults", {}).items() if key not in _OF_OPTIMIZERS}
        options |= configuration_of(rest, f"optimizer {number}'s ")
    return options


def optimizer_settings(optimizers: Sequence[Any]) -> dict[str, str]:
    """Describe optimizers by their constructors' arguments, which neither a scheduler nor a checkpoint changes."""
    settings = {}
    for number, optimizer in enumerate(map(inner, optimizers), 1):
        label = "optimizer"
        suffix = ""
        if len(optimizers) > 1:
            label = f"optimizer {number}"
            suffix = f" of {label}"
        defaults = getattr(optimizer, "defaults", {})
        settings[label] = type(optimizer).__name__
        settings |= {name + suffix: _shown(defaults[key]) for key, name in _OF_OPTIMIZERS.items() if key in defaults}
    return settings


def group_settings(optimizers: Sequence[Any], *, with_rates: bool = True) -> dict[str, str]:
    """Describe what is usually set for each parameter group. A schedule or a checkpoint may change these values."""
    groups = [group for optimizer in map(inner, optimizers) for group in optimizer.param_groups]
    decays = {_shown(group["weight_decay"]) for group in groups if group.get("weight_decay")}
    rates = dict.fromkeys(_shown(group.get("initial_lr", group.get("lr"))) for group in groups)
    settings = {"weight decay": ", ".join(sorted(decays)) or "0"}
    if with_rates and len(rates) > 1:
        settings["learning rate per group"] = ", ".join(rates)
    return settings


def _shown(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_shown, value))
    if isinstance(value, int | float | torch.Tensor):
        return f"{float(value):.4g}"
    return str(value)
