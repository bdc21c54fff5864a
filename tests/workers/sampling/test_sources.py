"""A job's batches come from the script's own loader, and its data is compared with the first worker's."""

import random

import numpy as np
import pytest
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler

from anabranch.errors import UsageError
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.workers.sampling.order import BatchOrder
from anabranch.workers.sampling.sources import DatasetSource
from anabranch.workers.sampling.streams import Epoch, StreamSource

RECIPE = JobRecipe(steps=9, batch=32, epoch_steps=3)


def source_of(loader, least=1):
    order = BatchOrder(loader, 1)
    order.check(0, at_least=1)
    source = DatasetSource(loader, order, 0, 1, None)
    return source, source.begin(RECIPE, least)


def load(source, first, stop):
    source.expect(np.arange(first, stop))
    return [batch.tolist() for batch in source.load()]


def test_the_rest_of_a_lease_is_filled_to_a_known_shape_and_a_refused_shape_to_the_scripts():
    source, _ = source_of(DataLoader(list(range(70)), 32))
    source.expect(np.arange(40, 43), 4)
    source.expect(np.arange(43, 47), 4)
    assert source.load()[0].tolist() == [39, 40, 41, 42]
    assert [source.load_whole()[0].tolist(), source.load()[0].tolist()] == [[*range(11, 43)], [*range(15, 47)]]
    assert [source.is_ragged(position) for position in (32, 64, 96)] == [False, True, False]


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*pin_memory")
def test_a_pinned_loader_does_not_start_as_a_persistent_one_but_keeps_its_processes_for_an_epoch():
    started = []

    class Watched(DataLoader):
        def _get_iterator(self):
            started.append(self.persistent_workers)
            return super()._get_iterator()

    source, _ = source_of(Watched(list(range(70)), 32, num_workers=1, pin_memory=True))
    started.clear()
    for _ in range(2):
        source.begin_epoch()
        assert [load(source, 0, 2), load(source, 5, 7)] == [[[0, 1]], [[5, 6]]]
    source.begin_epoch()
    assert started == [False, False]


def test_a_subclass_that_prefetches_and_changes_its_batches_is_used():
    class Doubling(DataLoader):
        def __iter__(self):
            return iter([2 * batch for batch in super().__iter__()])

    source, _ = source_of(Doubling(list(range(70)), 32))
    assert [load(source, 0, 2), load(source, 5, 7)] == [[[0, 2]], [[10, 12]]]


@pytest.mark.parametrize("batches", [lambda own: [*own, *own], lambda own: own[:1], lambda own: [0] * 9])
def test_a_subclass_that_ignores_its_sampler_is_named(batches):
    class Unusual(DataLoader):
        def __iter__(self):
            return iter(batches(list(super().__iter__())))

    with pytest.raises(UsageError, match=r"Unusual\.__iter__ does not yield one batch for each"):
        source_of(Unusual(list(range(70)), 32))


@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*(fork|worker processes)")
@pytest.mark.parametrize(("persistent", "seen"), [(False, [102]), (True, [2])])
def test_loader_processes_see_a_change_between_epochs_as_they_do_alone(persistent, seen):
    data = list(range(70))
    source, _ = source_of(DataLoader(data, 32, num_workers=1, persistent_workers=persistent))
    source.expect(np.arange(1, 2))
    source.expect(np.arange(2, 3))
    source.load()
    data[2] = 102
    source.begin_epoch()
    assert source.load()[0].tolist() == seen


def test_a_sampler_that_changes_between_epochs_is_drawn_again_and_another_length_is_refused():
    data, order = list(range(70)), list(range(70))
    source, _ = source_of(DataLoader(data, 32, sampler=order))
    source.expect(np.arange(96, 98))
    order.reverse()
    source.begin_epoch()
    assert source.load()[0].tolist() == [69, 68]
    data.append(70)
    with pytest.raises(UsageError, match="had 70 examples when the job began, and has 71 now"):
        source.begin_epoch()


@pytest.mark.parametrize(
    ("first", "stop", "expected"),
    [(30, 32, range(16, 32)), (64, 96, range(64, 70)), (68, 84, range(64, 70)), (0, 20, range(20))],
)
def test_a_micro_batch_is_no_smaller_than_its_floor_or_than_it_is_alone(first, stop, expected):
    source, _ = source_of(DataLoader(list(range(70)), 32), least=16)
    assert load(source, first, stop) == [list(expected)]


def test_a_subclass_of_the_batch_sampler_counts_examples_unless_it_batches_itself():
    class WithEpochs(BatchSampler):
        def set_epoch(self, epoch):
            self.epoch = epoch

    class Reversed(BatchSampler):
        def __iter__(self):
            return reversed(list(super().__iter__()))

    data = list(range(70))
    loaders = [
        DataLoader(data, batch_sampler=kind(SequentialSampler(data), 32, False)) for kind in (WithEpochs, Reversed)
    ]
    assert [BatchOrder(loader, 1).micro for loader in loaders] == [32, 1]


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(random.sample(range(5), 5))


def stream(global_seed):
    random.seed(global_seed)
    source = StreamSource(DataLoader(Shuffled(), None), 1, own_seed=None, limit=None)
    source.begin(JobRecipe(steps=9, batch=2), 1)
    return source


def test_workers_read_one_order_of_a_stream_whose_passes_are_epochs():
    sources, seen = [stream(1), stream(2)], []
    for position in range(12):
        source = sources[position % 2]
        source.expect(np.array([position]))
        seen += source.load()
    assert sorted(seen[:5]) == sorted(seen[5:]) == [0, 1, 2, 3, 4]
    assert seen[:5] != seen[5:]
    epochs = [sources[0].epoch_at(first, first + 2) for first in (2, 4, 6)]
    assert epochs == [Epoch(0, 0), Epoch(0, 0, 6, 5), Epoch(1, 6)]


def test_a_worker_that_lags_keeps_the_batches_that_it_holds_and_no_others():
    lagging, prompt = stream(1), stream(1)
    lagging.held = [(1, 3)]
    lagging.epoch_at(600, 602)
    assert len(lagging._kept) < 16
    for source in (lagging, prompt):
        source.expect(np.array([1, 2]))
    assert lagging.load() == prompt.load()


def test_skipping_the_rest_of_an_epoch_empties_its_positions_and_no_later_ones():
    source, _ = source_of(DataLoader(list(range(70)), 32))
    source.expect(np.arange(32, 64))
    source.expect(np.arange(96, 98))
    source.skip(range(32, 96))
    assert source.is_empty()
    source.drop()
    assert source.load()[0].tolist() == [0, 1]
    assert load(source, 30, 34) == [[30, 31]], "a dead worker's range, leased again"
