"""The default token count of a batch: the labels that contribute to the loss."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from anabranch.errors import UsageError

Count = int | torch.Tensor  # a scalar; reading it waits for the device, so that is left for the end of the step
IGNORED = -100  # a label that the loss ignores


def predictions(model: torch.nn.Module, *, may_fail: bool = True) -> Callable[[Mapping[str, Any]], Count]:
    """Build a function that counts the predictions in this model's named inputs.

    Inputs without a tensor, such as a batch of graphs, raise `UsageError` if it `may_fail`, and otherwise count 0.
    """
    shifted = _shifts_labels(model)

    def count(inputs: Mapping[str, Any]) -> Count:
        labels = inputs.get("shift_labels")
        if isinstance(labels, torch.Tensor):
            return _counted(labels)
        labels = inputs.get("labels")
        if isinstance(labels, torch.Tensor):
            return _counted(labels, skips_first=shifted and labels.ndim > 1)
        mask = inputs.get("attention_mask")
        if isinstance(mask, torch.Tensor) and mask.ndim == 2:
            return mask.sum()
        ids = inputs.get("input_ids")
        if isinstance(ids, torch.Tensor):
            return ids.numel()
        rows = next((len(value) for value in inputs.values() if isinstance(value, torch.Tensor) and value.ndim), None)
        if rows is None and may_fail:
            raise UsageError(
                f"cannot count tokens from the model's inputs ({', '.join(inputs) or 'no arguments'}): pass "
                "tokens=, a function of the model's arguments by name, to AnabranchCallback"
            )
        return rows or 0

    return count


def label_counter(model: torch.nn.Module) -> Callable[[Any], int | None]:
    """Build a function that counts a loader's batch by its labels, and returns None if it has none."""
    count = predictions(next((module for module in model.modules() if hasattr(module, "save_pretrained")), model))

    def count_labels(batch: Any) -> int | None:
        if isinstance(batch, Mapping) and isinstance(batch.get("labels"), torch.Tensor):
            return int(count(batch))
        return None

    return count_labels


def _counted(labels: torch.Tensor, *, skips_first: bool = False) -> Count:
    """On the host, numpy is quicker than torch, and never starts a pool of threads."""
    if type(labels) is torch.Tensor and labels.is_cpu and labels.dtype == torch.int64 and not labels.is_nested:
        values = labels.numpy()
        if skips_first:
            values = values[..., 1:]
        return int(np.count_nonzero(values != IGNORED))
    if skips_first:
        labels = labels[..., 1:]
    return labels.ne(IGNORED).sum()


def is_countable_on_host(batch: Any) -> bool:
    """Whether a loader's batch shows its predictions. Counting them before it moves saves a wait for the device."""
    if not isinstance(batch, Mapping):
        return False
    candidates = (batch.get(name) for name in ("shift_labels", "labels", "attention_mask"))
    return any(isinstance(values, torch.Tensor) and values.is_cpu for values in candidates)


def _shifts_labels(model: torch.nn.Module) -> bool:
    """Whether the model's loss compares each position with the label after it, as the Trainer finds out."""
    if "transformers" not in sys.modules:
        return False
    from transformers.loss.loss_utils import LOSS_MAPPING, ForCausalLMLoss

    wrapped: Any = model
    inner = wrapped.get_base_model() if hasattr(wrapped, "get_base_model") else wrapped  # PEFT
    encoder_decoder = getattr(getattr(inner, "config", None), "is_encoder_decoder", False)
    return LOSS_MAPPING.get(getattr(inner, "loss_type", None)) is ForCausalLMLoss and not encoder_decoder
