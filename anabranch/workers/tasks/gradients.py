"""Computes the gradients of one step, in micro-batches where a task supports them."""

from __future__ import annotations

from typing import Any

import torch

from anabranch.workers.data.conversations import IGNORED, AnswerBatch
from anabranch.workers.tasks.base import Task, TokenBatch


def compute_gradients(task: Task, model: torch.nn.Module, batch: Any) -> torch.Tensor:
    """Backpropagate the batch's mean loss and return it, with the task's `accumulate_gradients` if it has one."""
    if hasattr(task, "accumulate_gradients"):
        loss: torch.Tensor = task.accumulate_gradients(model, batch)
    else:
        loss = task.loss(model, batch)
        loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach()


def micro_batches(batch: TokenBatch | AnswerBatch, most_tokens: int) -> list[TokenBatch | AnswerBatch]:
    """Split a batch into parts of at most `most_tokens` inputs, or of one sequence, without needless padding."""
    count, length = batch.inputs.shape
    rows = max(1, most_tokens // length)
    if count <= rows:
        return [batch]
    trained = batch.targets.cpu() != IGNORED  # [B, T]
    parts: list[TokenBatch | AnswerBatch] = []
    for start in range(0, count, rows):
        chosen = slice(start, start + rows)
        tokens = int(trained[chosen].sum())
        if tokens:
            end = int(trained[chosen].any(0).nonzero().max()) + 1
            parts.append(AnswerBatch(batch.inputs[chosen, :end], batch.targets[chosen, :end], tokens))
    return parts
