"""The scripts' examples and loaders. An example carries its number and the edition of its dataset."""

import random

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from tests.frontends.comparison.scripts.options import BATCH

WIDTH = 8  # tokens of a padded example


class Rows(Dataset):
    def __init__(self, size, seed=1):
        self._inputs = torch.randn(size, 4, generator=torch.Generator().manual_seed(seed))
        self.edition = 0

    def __len__(self):
        return len(self._inputs)

    def __getitem__(self, number):
        row, tokens = self._inputs[number], [1] * (1 + 5 * number % WIDTH)
        return {"number": number, "edition": self.edition, "x": row, "labels": row.sum() / 2, "input_ids": tokens}


class Stream(IterableDataset):
    def __init__(self, rows, shuffled):
        self._rows, self._shuffled = rows, shuffled

    def __iter__(self):
        numbers = list(range(len(self._rows)))
        if self._shuffled:
            random.shuffle(numbers)
        return (self._rows[number] for number in numbers)


class MarkingLoader(DataLoader):
    """Changes each batch in `__iter__`, as loaders do that move or augment it."""

    def __iter__(self):
        for batch in super().__iter__():
            yield {**batch, "edition": batch["edition"] + 100}


def collate(rows):
    padded = [torch.tensor(row["input_ids"] + [0] * (WIDTH - len(row["input_ids"]))) for row in rows]
    return default_collate([{**row, "input_ids": tokens} for row, tokens in zip(rows, padded, strict=True)])


def training_data(options):
    rows = Rows(options.size)
    return Stream(rows, options.data == "shuffled_stream") if options.stream else rows


def heldout(which=0):
    """Four batches."""
    return Rows(4 * BATCH, seed=2 + which)


def training_loader(options, data):
    return (MarkingLoader if options.subclass else DataLoader)(
        data,
        BATCH,
        shuffle=options.order != "sequential" and not options.stream,
        generator=torch.Generator().manual_seed(5) if options.order == "generator" else None,
        collate_fn=collate,
        drop_last=options.drop_last,
        num_workers=options.processes,
    )
