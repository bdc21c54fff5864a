"""Workers agree on the order of samplers that are endless, or that keep generators, lists or counters."""

import itertools
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, Sampler

from anabranch.engines.verification import check_order
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling import passes
from anabranch.workers.sampling.order import BatchOrder, is_stream
from anabranch.workers.sampling.streams import StreamSource

SIZE = 24
DATA = list(range(SIZE))
RECIPE = JobRecipe(steps=60, batch=4, epoch_steps=6, seed=7)
UNSEEDED = {
    "numpy": np.random.default_rng,
    "legacy numpy": np.random.RandomState,
    "legacy numpy with a newer algorithm": lambda: np.random.RandomState(np.random.PCG64()),
    "python": random.Random,
}


@pytest.fixture(autouse=True)
def _small_window(monkeypatch):
    monkeypatch.setattr(passes, "KEPT", 256)


class Sized(Sampler):
    def __len__(self):
        return SIZE


class InPlace(Sized):
    def __init__(self, generator, cards):
        self.shuffler = generator
        self.cards = cards

    def __iter__(self):
        self.shuffler.shuffle(self.cards)
        return iter(self.cards)


class WithTorch(Sized):
    def __init__(self):
        self.generators = {"order": torch.Generator().manual_seed(random.SystemRandom().getrandbits(32))}

    def __iter__(self):
        return iter(torch.randperm(SIZE, generator=self.generators["order"]).tolist())


class Counting(Sized):
    """Its third pass and all later ones begin further on."""

    def __init__(self):
        self.made = 0

    def __iter__(self):
        yield from np.roll(DATA, -max(0, self.made - 1)).tolist()
        self.made += 1


class RaisingItsSeed(Sized):
    def __init__(self):
        self.seed = random.SystemRandom().getrandbits(16)

    def __iter__(self):
        self.seed += 1
        return iter(np.random.default_rng(self.seed).permutation(SIZE).tolist())


class InAClosure(Sized):
    def __init__(self, seed=3):
        generator = np.random.default_rng(seed)
        self.draw = lambda: generator.permutation(SIZE).tolist()

    def __iter__(self):
        return iter(self.draw())


SAMPLERS = {
    **{f"{name}, list": lambda kind=kind: InPlace(kind(), list(DATA)) for name, kind in UNSEEDED.items()},
    "numpy, array": lambda: InPlace(np.random.default_rng(), np.arange(SIZE)),
    "global generator": lambda: InPlace(random, list(DATA)),
    "torch": WithTorch,
    "rising seed": RaisingItsSeed,
    "closure": InAClosure,
}


def order_of(sampler, script_seed=0, limit=None):
    order = BatchOrder(DataLoader(DATA, 4, sampler=sampler), 1, limit)
    order.check(script_seed, at_least=1)
    return order


def epoch_of(order, epoch):
    order.forget()
    return [int(item) for item in order.at(RECIPE, RECIPE.seed, np.arange(epoch * SIZE, (epoch + 1) * SIZE))]


@pytest.mark.parametrize("name", SAMPLERS)
def test_a_late_worker_has_the_first_ones_epochs(name):
    first = order_of(SAMPLERS[name](), script_seed=1)
    late = order_of(SAMPLERS[name](), script_seed=2)
    epochs = [epoch_of(first, epoch) for epoch in range(6)]
    assert [epoch_of(late, epoch) for epoch in (4, 5, 2)] == [epochs[4], epochs[5], epochs[2]]
    assert all(sorted(epoch) == DATA for epoch in epochs)
    assert len(set(map(tuple, epochs))) == 6


def test_a_sampler_that_counts_its_passes_makes_those_that_it_makes_alone():
    alone = Counting()
    wanted = [list(alone) for _ in range(5)]
    first = order_of(Counting())
    assert [epoch_of(first, epoch) for epoch in range(5)] == wanted
    assert epoch_of(order_of(Counting()), 4) == wanted[4]
    resumed = order_of(Counting())
    resumed.begin(RECIPE.model_copy(update={"start": 2 * RECIPE.epoch_steps}))
    assert [epoch_of(resumed, epoch) for epoch in (2, 3, 4)] == wanted[:3]


def test_a_shuffled_list_stays_the_scripts_and_its_change_applies_at_once():
    sampler = InPlace(random.Random(5), list(DATA))
    order = order_of(sampler)
    epoch_of(order, 1)
    assert sampler.cards == DATA
    assert sampler.shuffler.getstate() == random.Random(5).getstate()
    sampler.cards[:] = [0, 1] * 12
    assert set(epoch_of(order, 1)) == {0, 1}


def test_a_worker_stops_if_its_samplers_own_state_gives_another_order():
    stored = {}
    facts = SimpleNamespace(agree=stored.setdefault)
    for seed in (1, 1):
        check_order(facts, order_of(InAClosure(seed)), RECIPE.seed)
    with pytest.raises(UsageError, match="InAClosure cannot be reproduced"):
        check_order(facts, order_of(InAClosure(2)), RECIPE.seed)


class Watched(RandomSampler):
    """Fails instead of filling the memory."""

    def __iter__(self):
        yield from itertools.islice(super().__iter__(), 100_000)
        raise AssertionError("the sampler is read too far")


@pytest.mark.slow
@pytest.mark.parametrize("limit", [None, 10**10 // 4])
def test_a_huge_sampler_is_read_only_as_far_as_the_job_has_come(limit):
    recipe = JobRecipe(steps=5000, batch=4, epoch_steps=10**10 // 4)
    listed = order_of(RandomSampler(DATA, replacement=True, num_samples=64))
    first, late = (order_of(Watched(DATA, replacement=True, num_samples=10**10), limit=limit) for _ in range(2))
    drawn = first.at(recipe, 7, np.arange(20_000))
    assert len(drawn) == 20_000
    assert drawn[:64] == listed.at(recipe, 7, np.arange(64))
    assert late.at(recipe, 7, np.arange(19_000, 19_100)) == drawn[19_000:19_100]
    assert late.at(recipe, 7, np.arange(18_950, 19_000)) == drawn[18_950:19_000]
    assert len(late.at(recipe, 7, np.arange(8))) == 8, "Kept examples replace those that lie too far back."
    assert late._passes.get(7, 0).examples < 2 * passes.KEPT


def test_a_long_pass_ends_without_its_dropped_last_batch():
    loader = DataLoader(DATA, 4, sampler=RandomSampler(DATA, replacement=True, num_samples=1003), drop_last=True)
    recipe = JobRecipe(steps=126, batch=8, epoch_steps=126)
    assert len(BatchOrder(loader, 1).at(recipe, 0, np.arange(1008))) == 1000


class Cycling(Sized):
    """It never ends, and has the length of a nominal epoch."""

    def __iter__(self):
        return (number % 23 for number in itertools.count())


def test_an_endless_sampler_with_a_length_begins_anew_only_where_the_trainer_ends_its_epochs():
    assert epoch_of(order_of(Cycling()), 1)[:3] == [1, 2, 3]
    assert epoch_of(order_of(Cycling(), limit=6), 1)[:3] == [0, 1, 2]


class Lengthless(Sampler):
    def __init__(self):
        self.dice = np.random.default_rng()
        self.epochs = []

    def set_epoch(self, epoch):
        self.epochs.append(epoch)

    def __iter__(self):
        return iter(self.dice.permutation(SIZE).tolist())


def test_a_sampler_without_a_length_is_a_stream_that_all_workers_read_alike():
    read = []
    for _ in range(2):
        loader = DataLoader(DATA, 4, sampler=Lengthless())
        assert is_stream(loader)
        source = StreamSource(loader, 4, own_seed=None, limit=None)
        source.begin(JobRecipe(steps=12, batch=1), 1)
        source.expect(np.arange(12))
        read.append(torch.cat(source.load()).tolist())
    assert read[0] == read[1]
    assert sorted(read[0][:SIZE]) == sorted(read[0][SIZE:]) == DATA
    assert loader.sampler.epochs == [0, 1]
