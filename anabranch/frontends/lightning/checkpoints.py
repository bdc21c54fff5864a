"""Keeps what a Lightning checkpoint says about its own step, for the end of the job, when it gets other weights."""

from __future__ import annotations

import copy
from inspect import signature
from typing import Any

import torch
from torch.utils._pytree import tree_map_only

_PROGRESS = ("epoch", "global_step", "loops", "callbacks", "optimizer_states", "lr_schedulers")


def progress_of(trainer: Any, saver: Any) -> dict[str, Any]:
    """Copy the counters and states that `saver` would write now into main memory.

    This is for a worker that has not trained yet, so its optimizers hold next to nothing.
    """
    checkpoint = trainer._checkpoint_connector.dump_checkpoint(saver.save_weights_only)
    progress = {key: checkpoint[key] for key in _PROGRESS if key in checkpoint}
    on_host: dict[str, Any] = tree_map_only(torch.Tensor, lambda tensor: tensor.detach().cpu(), progress)
    return copy.deepcopy(on_host)


def read_checkpoint(trainer: Any, path: str) -> dict[str, Any]:
    """Read a checkpoint that the script itself has saved. Its hyperparameters may be objects of any class."""
    plugin = trainer.strategy.checkpoint_io
    innermost = plugin
    while getattr(innermost, "checkpoint_io", None) is not None:  # A wrapper passes its arguments on.
        innermost = innermost.checkpoint_io
    # Lightning 2.5 has no such argument, and loads objects anyway.
    has_option = "weights_only" in signature(innermost.load_checkpoint).parameters
    options = {"weights_only": False} if has_option else {}
    checkpoint: dict[str, Any] = plugin.load_checkpoint(path, **options)
    return checkpoint
