"""The choice between divided and whole batches, when step times are noisy."""

import random

import pytest

from anabranch.workers.member.steps.step_sizes import StepSizes

BATCH, PART, STEPS, WORKERS = 32, 16, 60, 200


def share_with_whole_batches(fixed, noise):
    """`fixed` is the share of a whole step's time that a smaller batch does not save."""
    whole = 0
    for seed in range(WORKERS):
        sizes, draw = StepSizes(1, BATCH, 1, BATCH), random.Random(seed)
        for _ in range(STEPS):
            size = sizes.next(PART)
            sizes.record(size, (fixed + (1 - fixed) * size / BATCH) * draw.lognormvariate(0, noise))
        whole += sizes.capacity.least == BATCH
    return whole / WORKERS


@pytest.mark.slow
@pytest.mark.parametrize(("fixed", "noise"), [(0.3, 0.0), (0.3, 0.3), (0.0, 0.6)])
def test_noise_does_not_make_a_worker_give_up_smaller_steps_that_are_faster(fixed, noise):
    assert share_with_whole_batches(fixed, noise) <= 0.02


@pytest.mark.parametrize("noise", [0.0, 0.15])
def test_a_worker_whose_smaller_steps_are_no_faster_trains_whole_batches(noise):
    assert share_with_whole_batches(1.0, noise) >= 0.95


def test_one_timed_step_ends_a_trial_whose_large_size_is_clearly_slower():
    sizes, made = StepSizes(1, BATCH, 1, BATCH), []
    for _ in range(STEPS):
        made.append(sizes.next(BATCH // 4))
        sizes.record(made[-1], made[-1] / BATCH)
    assert made.count(BATCH) == 2  # The first step of a size is not timed.


@pytest.mark.parametrize("busy_steps", [100, 1500, 6000])
def test_a_worker_soon_forgets_the_step_times_of_a_spell_in_which_its_machine_was_busy(busy_steps):
    sizes = StepSizes(1, BATCH, 1, BATCH)

    def train(steps, fixed_s):
        for _ in range(steps):
            size = sizes.next(PART)
            sizes.record(size, fixed_s + 0.8 * size / BATCH)

    train(busy_steps, fixed_s=3.0)
    assert sizes.capacity.least == BATCH
    train(600, fixed_s=0.2)
    assert sizes.capacity.least < BATCH
    assert sizes.capacity.alone_per_s == pytest.approx(BATCH)
