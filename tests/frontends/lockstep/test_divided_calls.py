"""A loop that needs its own steps and whole batches divides the calls of its model, with default settings."""

import signal
from functools import partial

import pytest

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

EQUAL = {"example_s": 0.0004}
WHOLE = "every worker computes the whole batch from now on"


@pytest.fixture
def loop_of(fleet_of):
    """An epoch has 20 batches, of which the last is short."""
    options = {"loop": "logs", "optimizer": "Adagrad", "batch": 64, "accumulation": 1, "examples": 1250}
    return partial(fleet_of, script="loop_script", **options)


def test_unequal_workers_see_the_whole_contrastive_loss_and_its_whole_gradient(loop_of):
    fleet = loop_of(loop="measures", is_contrastive=True, evaluates=True, loaders=1, epochs=3)
    fleet.start_together(fast=EQUAL, medium=EQUAL, slow=EQUAL)
    fast, _, slow = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    alone = fleet.result("alone")
    assert 0.9 * alone.examples > fast.examples > slow.examples
    for result in (fast, slow):
        for name in ("loss", "training loss"):
            assert result.logged(name) == pytest.approx(alone.logged(name), rel=1e-4)


def test_batch_norm_has_the_same_statistics_on_all_workers(loop_of):
    fleet = loop_of(loop="measures", normalizes=True, evaluates=True, epochs=3)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b", within=0.3)
    assert a.examples + b.examples < 1.6 * fleet.result("alone").examples
    assert a.statistics == pytest.approx(b.statistics, rel=1e-5)
    assert a.logged("loss") == pytest.approx(fleet.result("alone").logged("loss"), rel=0.25)


def test_a_model_that_mixes_its_examples_keeps_them_together(loop_of):
    fleet = loop_of(mixes=True, epochs=2)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert f"{WHOLE}, which gains no time, because the model's outputs for one example depend" in a.output + b.output
    assert a.examples == b.examples == fleet.result("alone").examples


def test_workers_with_other_augmentations_divide_from_their_second_epoch_on(loop_of):
    fleet = loop_of(augments=True, loaders=1)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b", within=0.05)
    assert a.examples + b.examples < 1.7 * fleet.result("alone").examples
    assert WHOLE not in a.output + b.output


def test_a_killed_worker_costs_only_its_part_of_one_step(loop_of):
    fleet = loop_of(overflows_at=[70], epochs=3)
    fleet.start_together(a=EQUAL, b=EQUAL | {"cues": {"batch 30": "SIGKILL"}})
    assert fleet.status_of("b") == -signal.SIGKILL
    [a] = fleet.expect_the_model_of_the_script_alone("a", within=0.02)
    assert a.made == fleet.result("alone").made
    assert a.scale == fleet.result("alone").scale


def test_a_late_worker_passes_its_missed_steps_with_few_examples(loop_of):
    fleet = loop_of(evaluates=True)
    later = list(map(str, range(51, 70)))
    fleet.start("first", cues={"50": "mark, join late-began"} | dict.fromkeys(later, "dawdle made"), **EQUAL)
    fleet.await_mark("first")
    fleet.start("late", cues=dict.fromkeys(later, "mark made"), **EQUAL)
    first, late = fleet.expect_the_model_of_the_script_alone("first", "late")
    assert late.made[-25:] == first.made[-25:]
    sizes = (fleet.folder / "late/examples.jsonl").read_text().split()
    assert sizes[20:39] == ["2"] * 19
