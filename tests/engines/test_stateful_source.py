"""The workers of a job together train each example of a stateful dataset once."""

import numpy as np
import pytest
from torch.utils.data import DataLoader

from anabranch.engines.job_worker.stateful_source import StatefulSource, refuse_if_stateful
from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from tests.support.training.stateful_datasets import Numbers, next_place, popped

SIZE = 6


def source_of(dataset):
    source = StatefulSource(DataLoader(dataset), 1, own_seed=None, limit=SIZE)
    source.begin(JobRecipe(steps=9, batch=2), 1)
    return source


def load(source, *positions):
    source.expect(np.array(positions))
    return [int(numbers) for numbers, _ in source.load()]


def test_nothing_is_read_before_a_step_begins():
    dataset = Numbers(next_place, SIZE, place=0)
    source = source_of(dataset)
    source.expect(np.array([2, 3]))
    assert source.count() == 2
    assert dataset.place == 0


def test_a_worker_that_is_ahead_of_its_scripts_epoch_repeats_the_pass_and_then_follows_the_rewound_dataset():
    dataset = Numbers(popped, SIZE, left=list(range(SIZE)))
    source = source_of(dataset)
    assert load(source, 2, 3) == [2, 3]
    assert load(source, 7) == [1]
    dataset.left = list(range(10, 10 + SIZE))
    source.begin_epoch()
    assert load(source, 8, 11) == [12, 15]


def test_a_pass_continues_if_the_script_changes_something_else():
    dataset = Numbers(next_place, SIZE, place=0, epoch=0)
    source = source_of(dataset)
    assert load(source, 7) == [7]
    dataset.epoch = 1
    source.begin_epoch()
    assert load(source, 9) == [9]


@pytest.mark.parametrize(("examples", "problem"), [(SIZE, "is exhausted"), (SIZE - 2, "ended before its length")])
def test_a_worker_stops_if_an_iterator_has_no_examples_left(examples, problem):
    source = source_of(Numbers(lambda data, _: next(data.rest), SIZE, rest=iter(range(examples))))
    with pytest.raises(UsageError, match=problem):
        load(source, 7)


def test_a_dataset_is_refused_if_its_state_shows_only_after_the_job_has_begun():
    dataset = Numbers(popped, SIZE, left=[])
    refuse_if_stateful(dataset)
    dataset.left = list(range(SIZE))
    with pytest.raises(UsageError, match="depend on its earlier reads"):
        refuse_if_stateful(dataset)
