"""Reads Fashion-MNIST and BANKING77 from the user's folders."""

from __future__ import annotations

import csv
import gzip
import re
from collections import Counter
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import TensorDataset

from benchmarks.full_size.script.small_bert import PADDING, VOCABULARY

TRAINING_PICTURES = 12_800
TOKENS = 16
_UNKNOWN = PADDING + 1


def fashion_mnist(folder: Path) -> tuple[TensorDataset, TensorDataset]:
    """Return the first training pictures, and the test set."""

    def read(part: str, count: int) -> TensorDataset:
        with gzip.open(folder / f"{part}-images-idx3-ubyte.gz") as file:
            pixels = np.frombuffer(file.read(16 + 28 * 28 * count), np.uint8, offset=16)
        with gzip.open(folder / f"{part}-labels-idx1-ubyte.gz") as file:
            labels = np.frombuffer(file.read(8 + count), np.uint8, offset=8)
        return TensorDataset(torch.tensor(pixels).view(-1, 1, 28, 28) / 255, torch.tensor(labels).long())

    return read("train", TRAINING_PICTURES), read("t10k", 10_000)


def banking77(folder: Path) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set and the test set. A token is a word that occurs at least twice in the training set."""
    training = _queries(folder / "banking77_train.csv")
    test = _queries(folder / "banking77_test.csv")
    counts = Counter(word for words, _ in training for word in words)
    known = [word for word, count in counts.most_common(VOCABULARY - _UNKNOWN - 1) if count > 1]
    numbers = {word: number for number, word in enumerate(known, start=_UNKNOWN + 1)}
    intents = sorted({intent for _, intent in training})

    def tokens_of(words: list[str]) -> list[int]:
        tokens = [numbers.get(word, _UNKNOWN) for word in words[:TOKENS]] or [_UNKNOWN]
        return tokens + [PADDING] * (TOKENS - len(tokens))

    def encode(queries: list[tuple[list[str], str]]) -> TensorDataset:
        tokens = torch.tensor([tokens_of(words) for words, _ in queries])
        return TensorDataset(tokens, torch.tensor([intents.index(intent) for _, intent in queries]))

    return encode(training), encode(test)


def _queries(path: Path) -> list[tuple[list[str], str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return [(re.findall(r"\w+", row["text"].lower()), row["category"]) for row in csv.DictReader(file)]
