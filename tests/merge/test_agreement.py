"""Whether a contribution goes the way of what was merged lately, on a sample of its elements."""

import numpy as np
import pytest

from anabranch.merge.agreement import (
    DIRECTION_SMOOTHING,
    MIN_FRAGMENT_ELEMENTS,
    SAMPLE_ELEMENTS,
    SENDERS_KEPT,
    RecentDirection,
)
from anabranch.merge.fragments import Fragment, TensorSpec


def fragment_of(*sizes, buffer=0):
    tensors = [TensorSpec(f"t{number}", (size,)) for number, size in enumerate(sizes)]
    return Fragment(0, (*tensors, *([TensorSpec("mean", (buffer,), "statistic")] if buffer else ())))


def directions(count, size=MIN_FRAGMENT_ELEMENTS):
    """At right angles to each other, but for rounding."""
    made, _ = np.linalg.qr(np.random.default_rng(5).standard_normal((size, count)))
    return [column.astype(np.float32) for column in made.T]


def test_a_contribution_is_compared_with_what_was_merged():
    course, (one, other, third) = RecentDirection(fragment_of(MIN_FRAGMENT_ELEMENTS), 7), directions(3)
    first = course.sample(one)
    assert course.agreement("a", first) is None, "nothing was merged"
    course.merged([("a", first, 3.0), ("b", course.sample(other), 4.0), ("c", None, 9.0)])
    found = [course.agreement("new", course.sample(delta)) for delta in (one, other, third, -other)]
    assert found == pytest.approx([0.6, 0.8, 0.0, -0.8], abs=1e-5), "each by its weight"
    assert course.agreement("new", None) is None
    course.merged([("a", course.sample(third), 1.0)])
    length = np.hypot(1 - DIRECTION_SMOOTHING, DIRECTION_SMOOTHING)
    found = [course.agreement("new", course.sample(delta)) for delta in (one, third)]
    assert found == pytest.approx(
        [0.6 * (1 - DIRECTION_SMOOTHING) / length, DIRECTION_SMOOTHING / length], abs=1e-5
    ), "the newest counts little"


def test_what_cancels_leads_nowhere():
    course, (one, other) = RecentDirection(fragment_of(MIN_FRAGMENT_ELEMENTS), 7), directions(2)
    course.merged([("a", course.sample(one), 1.0), ("b", course.sample(-one), 1.0)])
    assert course.agreement("new", course.sample(one)) is None
    course.merged([("a", course.sample(other), 1.0)])
    course.merged([("a", course.sample(one), 1.0), ("b", course.sample(-one), 1.0)])
    course.merged([])
    assert course.agreement("new", course.sample(other)) == pytest.approx(1.0)


def test_who_repeats_itself_has_nothing_new_until_that_is_forgotten():
    """Unless the whole model goes on that way."""
    one, other = directions(2)
    straight, course = (RecentDirection(fragment_of(MIN_FRAGMENT_ELEMENTS), 7) for _ in range(2))
    first, second, both = (course.sample(delta) for delta in (one, other, one + other))
    straight.merged([("a", first, 1.0)])
    assert straight.agreement("a", first) == pytest.approx(1.0)
    course.merged([("a", first, 1.0), ("b", second, 1.0)])
    assert course.agreement("new", first) == pytest.approx(0.5**0.5, abs=1e-5)
    course.merged([(str(number), both, 1.0) for number in range(SENDERS_KEPT - 2)])
    assert course.agreement("a", first) == 0.0
    course.merged([("last", both, 1.0)])
    assert course.agreement("a", first) == pytest.approx(0.5**0.5, abs=1e-5)


def test_tensors_count_by_their_size_and_buffers_do_not():
    fragment = fragment_of(768, 256, buffer=100)
    delta = np.ones(fragment.size, np.float32)
    delta[768:1024], delta[1024:] = 1e6, 1e9
    sample = RecentDirection(fragment, 7).sample(delta)
    np.testing.assert_allclose(sample, np.full(1024, 1 / 32), rtol=1e-5)


@pytest.mark.parametrize(
    ("size", "value"),
    [
        (MIN_FRAGMENT_ELEMENTS - 1, 1.0),
        (MIN_FRAGMENT_ELEMENTS, 0.0),
        (MIN_FRAGMENT_ELEMENTS, np.nan),
        (MIN_FRAGMENT_ELEMENTS, np.inf),
    ],
)
def test_what_says_nothing_has_no_sample(size, value):
    assert RecentDirection(fragment_of(size), 7).sample(np.full(size, value, np.float32)) is None


def test_of_much_a_part_is_looked_at_that_only_the_seed_tells():
    fragment = fragment_of(3 * SAMPLE_ELEMENTS, SAMPLE_ELEMENTS + 5)
    delta = np.arange(1, fragment.size + 1, dtype=np.float32)
    one, again, other = (RecentDirection(fragment, seed).sample(delta) for seed in (7, 7, 8))
    assert (one.size, one.dtype) == (SAMPLE_ELEMENTS, np.float32)
    np.testing.assert_array_equal(one, again)
    assert not np.array_equal(one, other)
    assert np.linalg.norm(one) == pytest.approx(1.0, rel=1e-5)
