"""In lockstep, the workers of an unchanged loop with `--loss` end with the weights of the script alone."""

import signal
from functools import partial

import pytest

from tests.support.tiers import for_release

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]

EQUAL = {"example_s": 0.0004}


@pytest.fixture
def loop_of(fleet_of):
    """An epoch has 20 batches, of which the last is short."""
    options = {"loop": "logs", "batch": 64, "accumulation": 1, "examples": 1250}
    return partial(fleet_of, script="loop_script", declared_loss="mean", **options)


def test_unequal_workers_slice_each_batch_and_log_its_whole_loss(loop_of):
    fleet = loop_of(evaluates=True)
    fleet.start_together(fast=EQUAL, medium=EQUAL, slow=EQUAL)
    fast, _, slow = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    alone = fleet.result("alone")
    assert 0.9 * alone.examples > fast.examples > slow.examples
    for result in (fast, slow):
        assert result.logged("loss") == pytest.approx(alone.logged("loss"), rel=1e-3)
        for step in range(10, 101):
            assert result.logged("training loss")[step] == pytest.approx(
                alone.logged("training loss")[step], rel=1e-3
            )


@pytest.mark.parametrize(
    "options",
    [
        {"declared_loss": "sum", "reduction": "sum"},
        *for_release({"loaders": 2, "rebuilds": True}, {"loop": "accelerate"}),
    ],
    ids=lambda options: ", ".join(f"{name}={value}" for name, value in options.items()),
)
def test_each_example_counts_once(loop_of, options):
    fleet = loop_of(**options)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b")
    assert a.examples + b.examples < 1.6 * fleet.result("alone").examples


@pytest.mark.release
def test_batch_norm_has_the_same_statistics_on_all_workers(loop_of):
    fleet = loop_of(normalizes=True, evaluates=True)
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.expect_the_model_of_the_script_alone("a", "b", within=0.3)
    assert a.statistics == pytest.approx(b.statistics, rel=1e-5)
    assert a.logged("loss") == pytest.approx(b.logged("loss"), rel=1e-4)
    assert a.logged("loss") == pytest.approx(fleet.result("alone").logged("loss"), rel=0.25)


@pytest.mark.release
def test_a_joiner_takes_over_from_a_killed_worker(loop_of):
    fleet = loop_of(overflows_at=[70], epochs=6)
    fleet.start("first", cues={"30": "mark, join late-began", "90": "SIGKILL"}, example_s=0.0006)
    fleet.await_mark("first")
    fleet.start("late", example_s=0.0006)
    assert fleet.status_of("first") == -signal.SIGKILL
    [late] = fleet.expect_the_model_of_the_script_alone("late", within=0.02)
    assert late.made[-50:] == fleet.result("alone").made[-50:]
    assert late.scale == fleet.result("alone").scale


def test_a_wrong_declaration_changes_the_job_to_whole_batches_in_turn(loop_of):
    fleet = loop_of(reduction="sum")
    fleet.start_together(a=EQUAL, b=EQUAL)
    a, b = fleet.result("a"), fleet.result("b")
    assert a.moved == b.moved
    assert "does not behave as --loss says" in a.output
    assert "from now on, the workers make local steps" in a.output
