"""A loop whose recipe local steps would change gets its own steps, with default settings."""

import pytest

pytestmark = pytest.mark.timeout(300)


def expect_the_weights_of_the_script_alone(machines):
    machines.all_succeed()
    for name in "ab":
        assert machines.notes(name, "weights")[-1] == pytest.approx(machines.notes("alone", "weights")[-1], rel=1e-5)


def test_a_loop_that_begins_to_prune_starts_again_in_lockstep(machines):
    machines.together("pruned", loss="")
    expect_the_weights_of_the_script_alone(machines)
    assert machines.notes("a", "zeros") == machines.notes("b", "zeros") == [256]
    assert "starting the program again" in machines.log("b")


def test_another_optimizer_gets_lockstep_although_its_steps_stay_whole(machines):
    machines.together("with_rmsprop", loss="", a={"meets_at": 2}, b={"meets_at": 2})
    expect_the_weights_of_the_script_alone(machines)
    assert "it trains with RMSprop" in machines.log("a")
    assert "starting the program again" not in machines.log("a")


def expect_one_model_after_a_second_start(machines):
    machines.all_succeed()
    assert "starting the program again" in machines.log("b")
    assert machines.notes("a", "weights")[-1] == machines.notes("b", "weights")[-1]


@pytest.mark.release
def test_a_loop_without_a_loader_that_prunes_at_random_has_one_mask(machines):
    machines.together("pruned_without_loader", loss="")
    expect_one_model_after_a_second_start(machines)
    assert machines.notes("a", "zeros") == machines.notes("b", "zeros") == [256]


def test_workers_whose_rollouts_end_at_other_steps_start_again_and_agree(machines):
    machines.together("repeats_rollouts", loss="")
    expect_one_model_after_a_second_start(machines)
    assert machines.has_learned()
    assert "trains in lockstep from step 2 on" in machines.host.log.read_text()


def test_an_accumulating_loop_that_stops_by_its_loss_sees_whole_steps(machines):
    machines.together("stops_at_a_low_loss", loss="", a={"meets_at": 3}, b={"meets_at": 3})
    expect_one_model_after_a_second_start(machines)
    first, second = machines.notes("a", "losses")[-1]
    assert first != second
    assert machines.notes("b", "losses")[-1] == [first, second]


@pytest.mark.parametrize("machines", [["--set=job.exact_epochs=true"]], indirect=True)
def test_every_worker_computes_a_pass_without_steps(machines):
    machines.together("sums_squared_gradients", loss="")
    machines.all_succeed()
    for name in "ab":
        assert len(machines.sizes(name)) > 100 + 90 + 30
        assert machines.notes(name, "importance")[-1] > 90
