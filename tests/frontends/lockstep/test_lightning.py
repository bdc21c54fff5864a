"""In lockstep, Lightning's workers end with the weights and the log of the script alone."""

import pytest

pytestmark = [pytest.mark.timeout(300), pytest.mark.long]


def test_unequal_workers_log_the_loss_of_the_whole_batch(fleet_of):
    fleet = fleet_of("lightning_script", optimizer="sgd", batch=8, accumulation=1, steps=60)
    fleet.start_together(**{name: {"example_s": 0.01} for name in ("fast", "medium", "slow")})
    fast, _, slow = results = fleet.expect_the_model_of_the_script_alone("fast", "medium", "slow")
    assert fleet.result("alone").examples > fast.examples > slow.examples
    for result in results:
        for name in ("loss", "eval_loss"):
            assert result.logged(name) == pytest.approx(fleet.result("alone").logged(name), rel=1e-3)


def test_a_worker_without_a_part_keeps_its_place_when_its_check_of_the_loss_fails(fleet_of):
    fleet = fleet_of("lightning_script", batch=2, accumulation=1, steps=25, fails_check_at=20)
    fleet.start_together(fast={"example_s": 0.002}, slow={"example_s": 0.2})
    fast, slow = fleet.expect_the_model_of_the_script_alone("fast", "slow")
    assert "from step 20 on, the job no longer divides its micro-batches" in fast.output + slow.output
    assert slow.made[-10:] == list(range(16, 26))


def test_a_step_is_dealt_again_after_a_death_and_a_joiner_gets_the_scaler(fleet_of):
    fleet = fleet_of("lightning_script", accumulation=3, overflows_at=[5, 140], arguments={"val_check_interval": 20})
    fleet.start_together(
        a={"cues": {"40": "join late-began"}, "example_s": 0.003}, b={"cues": {"25": "SIGKILL"}, "example_s": 0.003}
    )
    fleet.await_mark("b")
    fleet.start("late", example_s=0.003)
    _, late = fleet.expect_the_model_of_the_script_alone("a", "late")
    assert late.made[-40:] == list(range(61, 101))
    assert 20 not in late.made
    assert late.scale == fleet.result("alone").scale
