"""`anabranch preview`: shows the tokens that workers would train on."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import Any

import numpy as np

from anabranch.workers.data.conversations import IGNORED, Conversations

_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # a terminal would execute these


def preview_lines(train: Conversations, heldout: Conversations, tokenizer: Any, examples: int) -> Iterator[str]:
    """Yield evenly spaced training examples, then the distribution of their lengths."""
    for index in np.linspace(0, len(train) - 1, min(examples, len(train))).astype(np.int64).tolist():
        inputs, targets = train.items[index]
        trained = [False, *(targets != IGNORED)]
        tokens = [*inputs, targets[-1]] if trained[-1] else list(inputs)
        text = ""
        for marked, run in itertools.groupby(zip(tokens, trained, strict=False), key=lambda pair: pair[1]):
            part = tokenizer.decode([int(token) for token, _ in run], clean_up_tokenization_spaces=False)
            text += f"[[{part}]]" if marked else part
        yield f"--- example {index + 1:,}: {sum(trained):,} of {len(tokens):,} tokens are [[trained on]]"
        yield _CONTROL.sub(lambda found: repr(found[0])[1:-1], text) + "\n"
    lengths = np.array([inputs.size for inputs, _ in train.items])
    total = sum(int((targets != IGNORED).sum()) for _, targets in train.items)
    yield f"{len(train):,} training and {len(heldout):,} held-out conversations; {total:,} trained tokens per epoch"
    yield f"input tokens: shortest {lengths.min():,}, median {np.median(lengths):,.0f}, longest {lengths.max():,}"
    counts, edges = np.histogram(lengths, np.unique(np.linspace(lengths.min(), lengths.max() + 1, 9).astype(int)))
    for count, (low, high) in zip(counts, itertools.pairwise(edges), strict=True):
        yield f"{low:>7,} to {high - 1:<7,}{count:>9,} {'#' * -(-40 * count // counts.max())}".rstrip()
