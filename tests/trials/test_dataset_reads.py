"""A dataset whose reads choose its examples is recognized, and neither that trial nor its outline advances it."""

import io
import itertools
import multiprocessing
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Subset, get_worker_info

from anabranch.identity.outline import outline_of
from anabranch.identity.script import Script
from anabranch.trials import dataset_reads
from anabranch.trials.dataset_reads import is_stateful
from tests.support.training.stateful_datasets import Numbers, next_place, popped


class Batched(Numbers):
    def __getitems__(self, indices):
        return [(next_place(self, index), torch.ones(4)) for index in indices]


def in_a_closure(state, choose):
    return Numbers(lambda *_: choose(state))


def lazily_seeded(data, _index):
    if not hasattr(data, "draws"):
        data.draws = random.Random(3)
    return data.draws.random()


def by_class(data, index):
    data.places[index % 2] += 1
    return int(data.places[index % 2])


def shared_place(data, _index):
    data.shared.value += 1
    return data.shared.value


def begun_lines():
    """A text file cannot tell its position while it is iterated."""
    file = io.TextIOWrapper(io.BytesIO("\n".join(map(str, range(99))).encode()), "ascii")
    next(file)
    return Numbers(lambda data, _: int(next(data.file)), file=file)


STATEFUL = {
    "cursor": lambda: Numbers(next_place, place=0),
    "short list": lambda: Numbers(popped, 6, left=list(range(6))),
    "long list": lambda: Numbers(popped, left=list(range(1000))),
    "random": lambda: Numbers(lambda data, _: data.draws.random(), draws=random.Random(1)),
    "numpy": lambda: Numbers(lambda data, _: data.draws.random(), draws=np.random.default_rng(1)),
    "torch": lambda: Numbers(lambda data, _: torch.rand((), generator=data.draws), draws=torch.Generator()),
    "drawn by class": lambda: Numbers(lambda data, index: index % 3 + data.draws.random(), draws=random.Random(1)),
    "lazy generator": lambda: Numbers(lazily_seeded),
    "generator in a closure": lambda: in_a_closure(random.Random(1), random.Random.random),
    "iterator in a closure": lambda: in_a_closure(iter(range(99)), next),
    "iterator": lambda: Numbers(lambda data, _: next(data.rest), rest=(number for number in range(99))),
    "count": lambda: Numbers(lambda data, _: next(data.rest), rest=itertools.count()),
    "file": lambda: Numbers(lambda data, _: data.file.read(1)[0], file=io.BytesIO(bytes(range(99)))),
    "lines": begun_lines,
    "tensor": lambda: Numbers(by_class, places=torch.tensor([0, 100])),
    "shared value": lambda: Numbers(shared_place, shared=multiprocessing.Value("i")),
    "nested": lambda: Numbers(lambda data, _: next_place(data.parts[0], 0), parts=[SimpleNamespace(place=0)]),
    "subset": lambda: Subset(Numbers(next_place, place=0), range(8)),
    "small part": lambda: ConcatDataset([[(0, torch.ones(4))], Numbers(next_place, 5, place=0), range(999)]),
    "__getitems__": lambda: Batched(lambda _, index: index, place=0),
}


def first_numbers(dataset):
    return next(iter(DataLoader(dataset, 6)))[0].tolist()


@pytest.mark.parametrize("name", STATEFUL)
def test_a_stateful_dataset_is_recognized_without_a_change(name):
    dataset = STATEFUL[name]()
    assert is_stateful(dataset)
    assert first_numbers(dataset) == first_numbers(STATEFUL[name]())


@pytest.mark.parametrize("name", ["iterator", "file"])
def test_the_outline_leaves_it_unchanged(name):
    dataset = STATEFUL[name]()
    model = torch.nn.Linear(4, 1)
    script = Script(DataLoader(dataset, 2), 1, is_unchanged_loop=True, loss=lambda batch: model(batch[1]).sum())
    outline_of(script, model, [])
    assert first_numbers(dataset) == list(range(6))


def test_a_dataset_that_works_only_in_a_loaders_process_is_tried_too():
    assert is_stateful(Numbers(lambda data, _: get_worker_info().id + next_place(data, 0), place=0))
    assert get_worker_info() is None


def test_a_new_attribute_is_removed_although_the_script_has_other_threads(monkeypatch):
    monkeypatch.setattr(dataset_reads, "has_other_threads", lambda: True)
    dataset = Numbers(lazily_seeded)
    assert is_stateful(dataset)
    assert not hasattr(dataset, "draws")


def counted(data, index):
    next(data.reads)
    next_place(data, index)
    return index


def from_a_lazy_file(data, index):
    data.file = data.file or io.BytesIO(bytes(range(99)))
    data.file.seek(index)
    return data.file.read(1)


ORDINARY = {
    "global augmentation": lambda: Numbers(lambda _, index: index + random.random()),
    "own augmentation": lambda: Numbers(lambda data, index: index + data.draws.random(), draws=random.Random(1)),
    "lazy augmentation": lambda: Numbers(lambda data, index: index + lazily_seeded(data, index)),
    "unseeded augmentation": lambda: Numbers(lambda _, index: index + np.random.default_rng().random()),
    "cache": lambda: Numbers(lambda data, index: data.cache.setdefault(index, index), cache={}),
    "read counters": lambda: Numbers(counted, place=0, reads=itertools.count()),
    "lazy file": lambda: Numbers(from_a_lazy_file, file=None),
    "unused iterator": lambda: Numbers(lambda _, index: index, rows=iter([])),
    "other keys": lambda: Numbers(lambda _, key: key[0]),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_dataset_is_not_stateful(name):
    assert not is_stateful(ORDINARY[name]())
