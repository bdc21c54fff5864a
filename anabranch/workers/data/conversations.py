"""Loads chat data for supervised fine-tuning, with the loss on assistant turns only.

`chat_formats` converts the rows, `chat_templates` renders them and `chat_tokens` tokenizes them. This module chooses
the context, truncates, and splits off the held-out part.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray

from anabranch._util.shuffle import Indices
from anabranch.errors import UsageError
from anabranch.workers.data.chat_tokens import ChatSource, tokenize

log = logging.getLogger("anabranch.worker")

_USUAL_CONTEXT = 2048  # the automatic context exceeds this only for the sake of more than 1 % of the data
IGNORED = -100  # the `ignore_index` of torch's cross entropy

Tokens = NDArray[np.int32]


@dataclass(frozen=True, eq=False)
class AnswerBatch:
    """A `Batch` of conversations, padded to the longest."""

    inputs: torch.Tensor  # int64 [B, T]
    targets: torch.Tensor  # int64 [B, T]; `IGNORED` outside answers
    tokens: int  # targets that are not ignored

    def to(self, device: torch.device) -> Self:
        return type(self)(self.inputs.to(device), self.targets.to(device), self.tokens)


class Conversations:
    """A `Shards` dataset with one (inputs, targets) item per conversation."""

    def __init__(self, items: Sequence[tuple[Tokens, Tokens]]) -> None:
        self.items = items
        digest = hashlib.sha256()
        for inputs, targets in items:
            digest.update(np.concatenate([inputs, targets], dtype=np.int64).tobytes())
        self.fingerprint = digest.hexdigest()
        self.largest = max((int(inputs.max()) for inputs, _ in items if inputs.size), default=0)  # token id

    def __len__(self) -> int:
        return len(self.items)

    def longest(self, count: int) -> Indices:
        """Return the items of the batch that needs the most memory, for `--batch auto`."""
        return np.argsort([inputs.size for inputs, _ in self.items])[-count:]

    def batch(self, indices: Indices, epoch: int) -> AnswerBatch:
        """Return these conversations, padded on the right to the longest one."""
        chosen = [self.items[int(index)] for index in indices]
        longest = max(inputs.size for inputs, _ in chosen)
        inputs = np.zeros((len(chosen), longest), np.int64)  # causal attention never sees the padding
        targets = np.full((len(chosen), longest), IGNORED, np.int64)
        for row, (tokens, wanted) in enumerate(chosen):
            inputs[row, : tokens.size] = tokens
            targets[row, : wanted.size] = wanted
        learned = sum(int((wanted != IGNORED).sum()) for _, wanted in chosen)
        return AnswerBatch(torch.from_numpy(inputs), torch.from_numpy(targets), learned)


def load_conversations(
    source: ChatSource, tokenizer: Any, context: int = 0, limit: int | None = None, hold_out: bool = True
) -> tuple[Conversations, Conversations]:
    """Return the training and held-out conversations, truncated to `context` inputs.

    A `context` of 0 is chosen from the data, up to the model's `limit`. Without `hold_out`, the second part is empty.
    """
    found = tokenize(source, tokenizer)
    count = found.lengths.size
    longest = int(found.lengths.max()) - 1
    if not context:
        most = int(np.quantile(found.lengths, 0.99, method="lower")) - 1  # an outlier must not exhaust the memory
        context = min(longest, max(_USUAL_CONTEXT, most), limit or longest)
        log.info("%s: the context is %d tokens, chosen from the data and the model", source.place, context)
    labels = np.where(found.trained, found.ids, IGNORED)
    parts: dict[bool, list[tuple[Tokens, Tokens]]] = {False: [], True: []}
    without = 0
    cut = 0
    for end, length, held in zip(found.lengths.cumsum(), found.lengths, found.heldout, strict=True):
        start = end - length
        stop = min(end, start + context + 1)
        if found.trained[start + 1 : stop].any():
            cut += int(stop < end)
            parts[hold_out and bool(held)].append((found.ids[start : stop - 1], labels[start + 1 : stop]))
        else:
            without += 1
    if context == limit:
        remedy = "shorten them to the model's limit"
    else:
        remedy = "choose a longer task.options.context"
    remedy += f" (the longest has {longest} tokens)"
    late = f"{without} of {count} conversations have no answer in their first {context} tokens: {remedy}"
    train = parts[False]
    heldout = parts[True]
    if hold_out and not (train and heldout):
        everything = train or heldout
        train = everything[:-1]
        heldout = everything[-1:]
    if not train:
        raise UsageError(f"{source.place}: {late if without else f'{count} conversations; at least 2 are needed'}")
    if without:
        log.warning("%s: %s; they are skipped", source.place, late)
    if cut:
        log.warning(
            "%s: %d of %d conversations are truncated to %d tokens and lose their end: %s",
            source.place,
            cut,
            count,
            context,
            remedy,
        )
    return Conversations(train), Conversations(heldout)
