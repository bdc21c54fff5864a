"""Workers that run one script with one seed train on different batches."""

import pickle
import random
from unittest.mock import Mock

import datasets
import numpy as np
import pytest
import torch
from accelerate import Accelerator
from accelerate.data_loader import prepare_data_loader
from accelerate.utils import set_seed
from torch.utils.data import DataLoader, DistributedSampler, Sampler, SubsetRandomSampler

from anabranch.workers.data_order import reseed
from tests.support.training.snippets import snippet

ROWS = list(range(64))


def stream():
    return datasets.Dataset.from_dict({"row": ROWS}).to_iterable_dataset(num_shards=4)


def split(rank, loader, **options):
    Accelerator(cpu=True)
    return prepare_data_loader(loader, num_processes=2, process_index=rank, **options)


def order(make, data_seed, rank=0):
    set_seed(42)
    loader = make(rank)
    if data_seed is not None:
        reseed(loader, data_seed)
    return torch.cat([batch["row"] if isinstance(batch, dict) else batch for batch in loader]).tolist()


class Own(Sampler):
    """Draws its order with `draw(self)`, and keeps a seed whether it uses it or not."""

    def __init__(self, draw, **fields):
        vars(self).update(fields, seed=0, draw=draw)

    def __iter__(self):
        return iter([int(row) for row in self.draw(self)])


def own(draw, **fields):
    return DataLoader(ROWS, 4, sampler=Own(draw, **fields))


OWN = {
    "numpy": lambda rank: own(lambda self: self.rng.permutation(64), rng=np.random.default_rng(0)),
    "old numpy": lambda rank: own(lambda self: self.rng.permutation(64), rng=np.random.RandomState(0)),
    "python": lambda rank: own(lambda self: self.rng.sample(ROWS, 64), rng=random.Random(0)),
    "torch": lambda rank: own(lambda self: torch.randperm(64, generator=self.g), g=torch.Generator()),
    "in a list": lambda rank: own(lambda self: self.rngs[0].permutation(64), rngs=[np.random.default_rng(0)]),
    "global": lambda rank: own(lambda self: np.random.permutation(64)),
}
SHUFFLED = {
    "random": lambda rank: split(rank, DataLoader(ROWS, 4, shuffle=True)),
    "seedable": lambda rank: split(rank, DataLoader(ROWS, 4, shuffle=True), use_seedable_sampler=True, data_seed=1),
    "generator": lambda rank: split(rank, DataLoader(ROWS, 4, sampler=SubsetRandomSampler(ROWS, torch.Generator()))),
    "distributed": lambda rank: DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 2, rank)),
    "stream": lambda rank: split(rank, DataLoader(stream().shuffle(seed=1).map(dict), 4)),
}
FIXED = {
    "sequential": lambda rank: DataLoader(ROWS, 4),
    "distributed": lambda rank: DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 2, rank, shuffle=False)),
    "stream": lambda rank: DataLoader(stream(), 4),
    "split of a stream": lambda rank: DataLoader(stream().shuffle(seed=1).skip(8), 4),
    "shuffled once": lambda rank: own(lambda self: self.rows, rows=np.random.default_rng(0).permutation(64)),
    "constant seed": lambda rank: own(lambda self: np.random.default_rng(0).permutation(64)),
    "list": lambda rank: [torch.tensor(ROWS)],
}


@pytest.mark.parametrize("make", SHUFFLED.values(), ids=SHUFFLED)
def test_workers_differ_and_the_ranks_of_one_partition_the_data(make, caplog):
    assert order(make, 1) != order(make, 2)
    assert sorted(order(make, 1, rank=0) + order(make, 1, rank=1)) == ROWS
    assert "identical batches" not in caplog.text


@pytest.mark.parametrize("make", OWN.values(), ids=OWN)
def test_a_sampler_with_its_own_generator_is_reseeded(make, caplog):
    assert order(make, 1) == order(make, 1) != order(make, 2)
    assert "identical batches" not in caplog.text


@pytest.mark.parametrize("make", FIXED.values(), ids=FIXED)
def test_a_fixed_order_is_kept_with_a_warning(make, caplog):
    assert order(make, 1) == order(make, None)
    assert "identical batches. Use a random sampler" in caplog.text


CONTAINERS = {
    "list": (list, list),
    "tuple": (tuple, list),
    "dictionary": (lambda parts: dict(enumerate(parts)), dict.values),
    "weighted pairs": (lambda parts: [(0.5, part) for part in parts], lambda pairs: [part for _, part in pairs]),
}


@pytest.mark.parametrize(("pack", "unpack"), CONTAINERS.values(), ids=CONTAINERS)
def test_samplers_in_a_container_are_reseeded(pack, unpack):
    def rows(self):
        """The choice of a source is random, which must not pass for a new order within the sources."""
        parts = [iter(part) for part in unpack(self.parts)]
        return [next(parts[source]) for source in np.random.permutation([0, 1] * 32)]

    def make(rank):
        halves = ROWS[:32], ROWS[32:]
        return own(rows, parts=pack(SubsetRandomSampler(half, torch.Generator().manual_seed(0)) for half in halves))

    first, second = ([row for row in order(make, data_seed) if row < 32] for data_seed in (1, 2))
    assert first != second
    assert order(make, 1) == order(make, 1)


def test_a_reseeded_stream_can_be_sent_to_a_subprocess():
    rows = stream().shuffle(seed=1)
    reseed(DataLoader(rows), 1)
    assert list(pickle.loads(pickle.dumps(rows))) == list(rows)  # noqa: S301


def test_global_generators_depend_on_the_scripts_seed_and_on_the_workers():
    def draws(seed, data_seed):
        set_seed(seed)
        reseed([], data_seed)
        return {random.random(), np.random.random(), torch.rand(()).item()}

    assert draws(0, 1) == draws(0, 1)
    assert len(draws(0, 1) | draws(0, 2) | draws(1, 1)) == 9


def test_the_documented_accelerate_loop_has_its_own_order_and_counts_all_micro_batches():
    class Model(torch.nn.Linear):
        def forward(self, row, attention_mask):
            seen.extend(row.tolist())
            return Mock(loss=self.weight.sum())

    seen, rows = [], [{"row": row, "attention_mask": torch.ones(5)} for row in ROWS]
    for data_seed in (1, 2):
        set_seed(42)
        accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=4), Model(1, 1)
        prepared = accelerator.prepare(model, torch.optim.SGD(model.parameters()), DataLoader(rows, 2, shuffle=True))
        names = dict(zip(("model", "optimizer", "loader"), prepared, strict=True), accelerator=accelerator, url="")
        session = Mock(batches=iter, data_seed=data_seed)
        exec(snippet("accelerator"), {**names, "anabranch": Mock(join=Mock(return_value=session))})  # noqa: S102
        assert [call.kwargs["tokens"] for call in session.step.call_args_list] == [4 * 2 * 5] * 8
    assert seen[:64] != seen[64:]
