"""A worker trains with a few shapes, and the fleet is balanced by the number of steps."""

import random
from types import SimpleNamespace

import pytest

from anabranch.queue.protocol.messages import JobRecipe, JobStatus, Lease
from anabranch.workers.member.steps.chooser import StepChooser
from anabranch.workers.member.steps.data_ranges import DataFeed, JobRequest
from anabranch.workers.member.steps.step_sizes import StepSizes
from tests.support.core.job_fleet import Fleet


@pytest.mark.slow
@pytest.mark.parametrize("batch", [128, 50, 13])
def test_three_unequal_noisy_workers_use_three_shapes_and_keep_their_throughput(batch):
    fleet, speeds = Fleet(steps=300, batch=batch), {"a": 1, "b": 2 / 3, "c": 1 / 3}
    for name, speed in speeds.items():
        fleet.join(name, speed, noise=0.3)
        fleet.world.engine.elapse(2)
    assert fleet.finish() > 0.9 * sum(speeds.values())
    assert fleet.trained == list(range(300 * batch))
    assert max(len({size for size, _ in script.steps}) for script in fleet.scripts.values()) <= 3


@pytest.mark.parametrize("grain", [1, 2])
def test_whatever_its_parts_a_worker_fills_each_micro_batch_with_at_most_three_shapes(grain):
    for micro in range(grain, 70 * grain, grain):
        sizes, draw, position, shapes = StepSizes(grain, 4 * micro, grain, micro), random.Random(micro), 0, {micro}
        for part in [draw.randint(1, draw.choice([micro, 4 * micro])) for _ in range(10)]:
            for _ in range(10):
                size = sizes.next(part, room := micro - position % micro)
                assert size % grain == 0
                assert size <= room or (room == micro and size % micro == 0)
                sizes.record(size, draw.uniform(1, 1 + size))
                shapes.add(min(size, micro))
                position += size
        assert len(shapes) <= 3


def train(sizes, part, steps=20):
    for _ in range(steps):
        sizes.record(size := sizes.next(part), size / 100)
    return size


def test_a_worker_without_a_shape_to_spare_tells_the_run_and_a_larger_fleet_allows_one_more():
    sizes = StepSizes(1, 32, 1, 32)
    assert [train(sizes, part) for part in (16, 8, 4)] == [16, 8, 8]
    assert sizes.capacity.least == 8
    sizes.shapes.workers = 8
    assert (sizes.capacity.least, train(sizes, 4, 30)) == (1, 4)


@pytest.mark.parametrize(("size", "seconds"), [(16, 0.5), (32, 45)])
def test_neither_the_first_step_of_a_shape_nor_a_later_compilation_changes_the_speed(size, seconds):
    sizes = StepSizes(1, 32, 1, 32)
    train(sizes, 32)
    sizes.record(size, seconds)
    assert sizes.capacity.items_per_s == pytest.approx(100)


def test_a_lasting_slowdown_changes_the_speed():
    sizes = StepSizes(1, 32, 1, 32)
    train(sizes, 32)
    for _ in range(5):
        sizes.record(32, 3.2)
    assert sizes.capacity.items_per_s < 50


def test_the_rest_of_a_departed_worker_gets_a_known_shape_and_a_short_last_batch_stays_whole():
    recipe, sizes = JobRecipe(steps=9, batch=8), StepSizes(1, 8, 1, 8)
    status = JobStatus(recipe=recipe, done=0.0, incarnations=[1], batches=[4], gains=[2.0])
    feed = DataFeed(1, "", 0, SimpleNamespace(lease=bool), lambda: None, JobRequest(recipe, sizes.capacity))
    feed.take([Lease(number=1, epoch=0, range=0, first=0, start=5, stop=24)])
    chooser = StepChooser(feed, sizes, lambda: status, lambda: 1)
    chooser.is_ragged = lambda position: position == 16
    steps = [chooser.reserve(0) for _ in range(4)]
    assert [(items.indices.size, items.shape) for items in steps] == [(3, 4), (4, 4), (4, 4), (8, 8)]


@pytest.mark.parametrize(("part", "size"), [(18, 8), (28, 32), (1, 4)])
def test_a_part_between_two_shapes_never_gets_a_much_larger_one(part, size):
    shapes = StepSizes(1, 32, 1, 32).shapes
    shapes.add(4)
    shapes.add(8)
    assert [shapes.size_for(part, 1) for _ in range(10)][-1] == size
