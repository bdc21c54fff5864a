"""Loads a model from a checkpoint and generates text.

A custom task needs a method `sample(model, prompt, length, temperature, seed) -> str` that returns the continuation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from anabranch.checkpoints.reading import read_checkpoint
from anabranch.errors import CheckpointError, UsageError
from anabranch.model import Float32, unflatten
from anabranch.spec import parse_spec
from anabranch.workers.model.revision import with_revision
from anabranch.workers.model.selection import follow
from anabranch.workers.model.tensors import Buffer, Selection, buffers_of, trainable
from anabranch.workers.model.unsynchronized import warn_of_staying
from anabranch.workers.tasks.base import Task
from anabranch.workers.tasks.named import BUILT_IN, load_task


def load_checkpoint_model(
    where: str | Path, task: str | None = None, options: Mapping[str, Any] | None = None
) -> tuple[Any, torch.nn.Module]:
    """Load the task and model of a checkpoint. `task` and `options` override the run's settings.

    Raises `CheckpointError` for a missing, damaged or unsupported checkpoint, and `SpecError` for unknown options.
    """
    restored = read_checkpoint(where, keeps="weights")
    whole = parse_spec(restored.manifest["spec"])
    spec = whole.task
    if task is None and ":" not in spec.name and spec.name not in BUILT_IN:
        raise CheckpointError(f"{restored.location}: spec.task.name is {spec.name!r}, which has no model to load")
    if (task or spec.name) == "hf":
        options = {**_adapters_of(restored.description.get("adapters")), **(options or {})}
    loaded = load_task(spec, task, with_revision(spec, task, options or {}, restored.description))
    model = loaded.build_model()
    selection = Selection(model)
    follow(selection, restored.layout, restored.description)
    buffers = buffers_of(selection, whole.merge, copies=bool(restored.layout.copied_names))
    _fill(selection, buffers, unflatten(restored.layout, restored.thetas), restored.location)
    warn_of_staying(selection, buffers, trains=False)
    return loaded, model.eval()


def _adapters_of(kept: object) -> dict[str, Any]:
    """Derive `hf` options from the stored adapter config, whose scale may differ from the run's options."""
    if isinstance(kept, dict):
        config = next(iter(kept.values()), None)
    else:
        config = None
    if not isinstance(config, dict):
        return {}
    found = {"lora_r": config.get("r"), "lora_alpha": config.get("lora_alpha")}
    return {"lora": True, **{name: value for name, value in found.items() if type(value) is int}}


def sample_checkpoint(
    where: str | Path,
    prompt: str,
    length: int,
    temperature: float,
    seed: int,
    *,
    task: str | None = None,
    options: Mapping[str, Any] | None = None,
) -> str:
    """Return the prompt followed by the checkpoint's continuation."""
    loaded, model = load_checkpoint_model(where, task, options)
    return prompt + continue_text(loaded, model, prompt, length, temperature, seed)


def continue_text(
    task: Task, model: torch.nn.Module, prompt: str, length: int, temperature: float = 0.8, seed: int = 0
) -> str:
    """Generate a continuation. Raises `UsageError` if the task has no `sample` method."""
    sample: Callable[..., str] | None = getattr(task, "sample", None)
    if sample is None:
        raise UsageError(
            f"{type(task).__name__} cannot be sampled: give it a method `sample(model, prompt, length, temperature, "
            "seed) -> str`"
        )
    training = model.training
    model.eval()
    try:
        return sample(model, prompt, length, temperature, seed)
    finally:
        model.train(training)


def _fill(model: torch.nn.Module, buffers: Mapping[str, Buffer], tensors: dict[str, Float32], location: str) -> None:
    """Copy every tensor into the parameter or buffer of its name, in the dtype that it has there."""
    wanted: dict[str, torch.nn.Parameter | Buffer] = {**dict(trainable(model)), **buffers}
    differing = sorted(wanted.keys() ^ tensors.keys())
    if differing:
        where = "lacks" if differing[0] in wanted else "has the unknown"
        raise CheckpointError(f"{location} {where} tensor {differing[0]!r} (one of {len(differing)})")
    with torch.no_grad():
        for name, target in wanted.items():
            found = torch.from_numpy(tensors[name])
            if found.shape != target.shape:
                raise CheckpointError(
                    f"{location}: {name} has shape {tuple(found.shape)}, the model needs {tuple(target.shape)}"
                )
            if isinstance(target, Buffer):
                target.put(found)
            else:
                target.copy_(found)
