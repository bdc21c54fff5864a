"""Compares a worker's settings and data with those of the job's first worker, before its first step."""

from __future__ import annotations

import hashlib
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from anabranch.errors import DatasetMismatch, UsageError
from anabranch.workers.model.comparison import ALLOW_VARIABLE
from anabranch.workers.model.optimizer_copies import inner

log = logging.getLogger("anabranch.worker")

DEEPEST = 4  # levels of nesting within an example
FLOATS = 256  # tensors and numbers of the sampled examples that are compared
FLOAT_TOLERANCE = 0.01  # of a tensor's mean magnitude, because image and audio decoders differ by platform

_OF_OPTIMIZERS = {"lr": "learning rate", "betas": "betas", "momentum": "momentum"}
_DECISIVE = ("learning rate", "lr_scheduler_type")  # Other settings may suit a machine, as an 8-bit optimizer does.
_REMEDIES = {
    "split": "the training data is another split of the dataset than the job's, so held-out examples would be "
    "trained on: seed the split, as in random_split(..., generator=torch.Generator().manual_seed(0))",
    "values": "the dataset has other values than the job's: every worker needs the same copy and a seeded split",
    "order": "the sampler draws the examples in another order than the job's: use the first worker's sampler and "
    "batch size",
    "stream": "the stream begins with other examples than the job's: every worker needs the same stream, with a "
    "seeded shuffle and as many loader processes",
}


def optimizer_settings(optimizers: Sequence[Any]) -> dict[str, str]:
    """Describe optimizers by their constructors' arguments, which neither a scheduler nor a checkpoint changes."""
    settings = {}
    for number, optimizer in enumerate(map(inner, optimizers), 1):
        suffix, defaults = f" of optimizer {number}" * (len(optimizers) > 1), getattr(optimizer, "defaults", {})
        settings[f"optimizer{suffix and f' {number}'}"] = type(optimizer).__name__
        settings |= {name + suffix: _shown(defaults[key]) for key, name in _OF_OPTIMIZERS.items() if key in defaults}
    return settings


def group_settings(optimizers: Sequence[Any]) -> dict[str, str]:
    """Describe what is usually set for each parameter group. A schedule or a checkpoint may change these values."""
    groups = [group for optimizer in map(inner, optimizers) for group in optimizer.param_groups]
    decays = {_shown(group["weight_decay"]) for group in groups if group.get("weight_decay")}
    rates = dict.fromkeys(_shown(group.get("initial_lr", group.get("lr"))) for group in groups)
    return {"weight decay": ", ".join(sorted(decays)) or "0"} | (
        {"learning rate per group": ", ".join(rates)} if len(rates) > 1 else {}
    )


def _shown(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_shown, value))
    return f"{float(value):.4g}" if isinstance(value, int | float | torch.Tensor) else str(value)


def compare_settings(ours: Mapping[str, str], theirs: Mapping[str, str], *, strict: bool, finished: bool) -> None:
    """Name the differences. A `strict` worker refuses another schedule, and any difference from a `finished` job."""
    names = [name for name in ours if theirs.get(name, ours[name]) != ours[name]]
    if not names:
        return
    problem = "this script differs from the job's: " + "; ".join(
        f"{name} is {ours[name]} here and {theirs[name]} in the job" for name in names
    )
    if strict and (finished or any(name.startswith(_DECISIVE) for name in names)):
        remedy = (
            "The job is already finished, so this script would not train: `anabranch launch --again` starts the next"
            if finished
            else "The job is one experiment: launch this script after it"
        )
        raise UsageError(
            f"{problem}. {remedy}, or start a new run (`anabranch up --dir NEW`). If the difference is intended, set "
            f"{ALLOW_VARIABLE}=1"
        )
    log.warning("%s", problem)


def digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()


def leaves(value: Any, depth: int = DEEPEST) -> Iterator[Any]:
    """Yield the values within an example or a batch, in an order that does not depend on the machine."""
    if not isinstance(value, Mapping | list | tuple):
        yield value
    elif depth:
        for part in [value[key] for key in sorted(value, key=str)] if isinstance(value, Mapping) else value:
            yield from leaves(part, depth - 1)


def _is_float(value: Any) -> bool:
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind == "f"
    return value.is_floating_point() if isinstance(value, torch.Tensor) else isinstance(value, float)


def exact_values(example: Any) -> list[Any]:
    """List an example's integers and text, without local paths."""
    found = []
    for value in leaves(example):
        if isinstance(value, torch.Tensor | np.ndarray | np.generic):
            if not _is_float(value) and (isinstance(value, torch.Tensor) or value.dtype.kind in "iub"):
                found.append(value.reshape(-1)[:4096].tolist())
        elif isinstance(value, int) or (isinstance(value, str) and not {"/", "\\"} & set(value)):
            found.append(value)
    return found


def float_summary(examples: Sequence[Any]) -> list[list[float]]:
    """Return the mean and the mean magnitude of each floating-point value in these examples."""
    summary = []
    for value in [value for example in examples for value in leaves(example) if _is_float(value)][:FLOATS]:
        tensor = value.detach().cpu() if isinstance(value, torch.Tensor) else torch.from_numpy(np.array(value, float))
        finite = tensor.double().nan_to_num(0, 0, 0)
        summary.append([float(finite.mean()), float(finite.abs().mean())] if finite.numel() else [0.0, 0.0])
    return summary


def compare_data(ours: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    """Raise `DatasetMismatch` for the first aspect that differs. A source leaves out what it cannot reproduce."""
    for aspect, value in ours.items():
        if aspect in theirs and not _is_same(value, theirs[aspect]):
            raise DatasetMismatch(f"{_REMEDIES[aspect.split()[0]]}. A site with data of its own passes --own-data")


def _is_same(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, str):
        return bool(ours == theirs)
    return len(ours) == len(theirs) and all(
        math.isclose(a, b, rel_tol=0, abs_tol=FLOAT_TOLERANCE * here[1] + 1e-9)
        for here, there in zip(ours, theirs, strict=True)
        for a, b in zip(here, there, strict=True)
    )
