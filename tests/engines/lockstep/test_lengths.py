import random
from itertools import accumulate, batched, chain, pairwise
from statistics import fmean

import pytest
from torch.utils.data import DataLoader

from anabranch.engines.lockstep.lengths import balanced_order, lengths_of
from anabranch.engines.lockstep.pieces import PieceLoader
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.sampling.sources import DatasetSource


def ranges_of(parts):
    return [range(start, stop) for start, stop in pairwise([0, *accumulate(parts)])]


def test_the_longest_micro_batch_goes_with_the_shortest():
    assert balanced_order([900, 700, 200, 100], [2, 2]) == [0, 3, 1, 2]


def test_equal_lengths_keep_the_order():
    assert balanced_order([5] * 4, [3, 1]) == [0, 1, 2, 3]


@pytest.mark.parametrize("parts", [[4, 4], [2, 2, 2, 2], [5, 2, 1], [8, 8, 0, 8, 8]])
def test_the_last_worker_finishes_sooner(parts):
    draw = random.Random(0)

    def delay(lengths):
        return max(fmean(lengths[one.start : one.stop]) for one in ranges_of(parts) if one) / fmean(lengths) - 1

    steps = [[round(draw.lognormvariate(6, 0.5)) for _ in range(sum(parts))] for _ in range(100)]
    balanced = [[lengths[number] for number in balanced_order(lengths, parts)] for lengths in steps]
    assert fmean(map(delay, balanced)) < 0.6 * fmean(map(delay, steps))


@pytest.mark.parametrize(("micro", "parts"), [(1, [5, 2, 1]), (2, [4, 4]), (2, [3, 0, 5]), (4, [7, 5, 4])])
def test_the_workers_train_each_example_of_a_step_once_and_within_its_own_micro_batch(micro, parts):
    draw = random.Random(1)
    batch = sum(parts)
    rows = [{"input_ids": [number] * draw.randint(1, 50)} for number in range(5 * batch - 1)]
    recipe = JobRecipe(steps=5, batch=batch, epoch_steps=5)

    def pieces_of(part):
        loader = DataLoader(rows, micro, collate_fn=lambda rows: [row["input_ids"][0] for row in rows])
        source = DatasetSource(loader, BatchOrder(loader, 1), 0, 1, None)
        source.begin(recipe, 1)
        pieces = PieceLoader(source, recipe)
        return [pieces.load(step, part, parts) for step in range(5)]

    steps = [list(chain(*pieces)) for pieces in zip(*map(pieces_of, ranges_of(parts)), strict=True)]
    trained = [[number for piece in pieces for number in piece.batch] for pieces in steps]
    assert [tuple(sorted(numbers)) for numbers in trained] == list(batched(range(len(rows)), batch, strict=False))
    assert trained != [sorted(numbers) for numbers in trained]
    for piece in chain(*steps):
        assert {number % batch // micro for number in piece.batch} == {piece.micro_batch}


def test_only_stored_tokens_have_known_lengths():
    import datasets

    rows = [{"input_ids": [1, 2, 3]}, {"input_ids": [4]}, {"input_ids": None}]
    assert lengths_of(rows)([2, 1, 0]) == [0, 1, 3]
    assert lengths_of(datasets.Dataset.from_list(rows).select([2, 1, 0]).with_format("torch"))([2, 1, 0]) == [3, 1, 0]
    assert lengths_of(datasets.Dataset.from_dict({"text": ["a"]})) is None
    assert lengths_of(type("Augmented", (list,), {})(rows)) is None
