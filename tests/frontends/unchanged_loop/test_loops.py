"""Two workers train unchanged loops with a real host, and are compared with the script alone."""

import signal

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.orchestrator.replay.archive import replay_merges
from tests.frontends.unchanged_loop.conftest import with_local_steps
from tests.support.tiers import for_release
from tests.support.training.unchanged_loops import BATCH
from tests.support.wait import wait_until_sync

pytestmark = pytest.mark.timeout(300)


def test_workers_split_each_batch_and_evaluate_and_save_one_model(machines, tmp_path):
    machines.together("epochs")
    machines.all_succeed()
    assert machines.notes("a", "rate") == machines.notes("b", "rate") == machines.notes("alone", "rate")
    assert machines.has_learned()
    last_epoch = [number for name in "ab" for numbers in machines.notes(name, "numbers")[-30:] for number in numbers]
    assert len(last_epoch) < 1.2 * 960
    assert len(set(last_epoch)) > 0.9 * 960  # Two independent orders would reach three quarters.
    draws = [{draw for batch in machines.notes(name, "drawn") for draw in batch} for name in "ab"]
    assert len(draws[0] & draws[1]) < 5
    assert machines.notes("a", "evaluated")[:4] == [960] * 4
    assert machines.notes("a", "last_seen")[3] == machines.notes("b", "last_seen")[3]  # by the average
    assert machines.notes("a", "weights")[3] == machines.notes("b", "weights")[3]

    wait_until_sync(lambda: "the job has ended" in machines.host.log.read_text(), "the host has stored the model")
    result = CliRunner().invoke(app, ["export", str(machines.host.directory), str(tmp_path / "exported")])
    assert result.exit_code == 0, result.output
    exported = load_file(tmp_path / "exported/model.safetensors")
    for name in "ab":
        torch.testing.assert_close(torch.load(tmp_path / f"{name}.pt"), exported, rtol=0, atol=0, check_dtype=False)
    assert b"anabranch" not in (tmp_path / "a.whole.pt").read_bytes()


@with_local_steps
def test_sums_over_unequal_slices_of_a_rebuilt_loader_are_scaled_to_the_whole_batch(machines):
    machines.together("summed", "sum", b={"slowness": 3})
    machines.all_succeed()
    assert (machines.sizes("a")[-1], machines.sizes("b")[-1]) == (24, 8)
    assert machines.notes("a", "odometer") == pytest.approx(machines.notes("alone", "odometer"), rel=0.2)
    assert machines.notes("a", "output") == machines.notes("b", "output")  # Only `no_grad` has announced it.
    assert machines.share_of_examples() < 1.3
    replayed = replay_merges(machines.host.directory)
    assert replayed.difference is None
    assert replayed.merges > 0


@pytest.mark.release
@with_local_steps
def test_weights_that_leave_as_arrays_or_lists_are_the_jobs(machines, tmp_path):
    machines.together("exported", "")
    machines.all_succeed()
    wait_until_sync(lambda: "the job has ended" in machines.host.log.read_text(), "the host has stored the model")
    result = CliRunner().invoke(app, ["export", str(machines.host.directory), str(tmp_path / "exported")])
    assert result.exit_code == 0, result.output
    stored = load_file(tmp_path / "exported/model.safetensors")
    for name in "ab":
        assert machines.notes(name, "exported") == [[stored["0.weight"].tolist(), stored["2.weight"].tolist()]]


def test_a_sum_that_is_declared_as_a_mean_gets_whole_batches(machines):
    machines.together("summed", "mean")
    machines.all_succeed()
    assert "does not behave as --loss says" in machines.log("a")
    assert machines.sizes("a")[-10:] == [BATCH] * 10
    assert machines.notes("a", "odometer") == pytest.approx(machines.notes("alone", "odometer"), rel=0.2)


@pytest.mark.parametrize("loop", ["accelerated", *for_release("two_networks")])
def test_other_kinds_of_loop_are_divided(machines, loop):
    machines.together(loop)
    machines.all_succeed()
    assert machines.has_learned()
    assert machines.share_of_examples() < 1.5
    assert machines.notes("a", "weights") == machines.notes("b", "weights")


@pytest.mark.release
def test_a_compiled_model_with_a_gradient_scaler_and_a_plateau_scheduler_gets_whole_batches(machines):
    machines.together("compiled", a={"meets_at": 12}, b={"meets_at": 12})
    machines.all_succeed()
    assert machines.has_learned()
    assert set(machines.sizes("a")) == {BATCH}
    assert machines.notes("a", "weights") == machines.notes("b", "weights")


def test_each_stage_of_a_script_is_a_job_that_begins_with_its_weights(machines):
    machines.together("stages")
    machines.all_succeed()
    assert machines.log("a").count("the job is finished") == 3
    assert machines.notes("a", "marker") == machines.notes("b", "marker") == [7.0]
    assert machines.error_ratio("a", 1) < 2  # With the frozen layer, it would be near 4.
    assert "676 trained parameters here" in machines.log("a") + machines.log("b")  # without the earlier model's
    assert machines.notes("a", "weights")[-1] == machines.notes("b", "weights")[-1]


@pytest.mark.release
def test_an_average_that_is_swapped_in_through_state_dicts_does_not_begin_a_new_job(machines):
    machines.together("average_in_a_state_dict", loss="")
    machines.all_succeed()
    assert machines.log("a").count("the job is finished") == 1
    assert machines.notes("a", "weights")[-1] == machines.notes("b", "weights")[-1]


@pytest.mark.release
def test_a_stage_begins_with_the_lead_workers_weights_if_the_scripts_load_different_ones(machines):
    machines.together("goes_back_to_its_own_best", loss="", a={"best": 0}, b={"best": 1})
    machines.all_succeed()
    assert machines.notes("a", "marker") == machines.notes("b", "marker") == [0.0]


def test_a_large_model_is_evaluated_with_its_exact_weights_and_keeps_its_large_bias(machines):
    machines.start("alone", "large_regression")
    machines.start("a", "large_regression", loss="")
    machines.all_succeed()
    assert machines.error_ratio() < 1.2
    assert machines.notes("a", "weights")[0] == machines.notes("a", "saved")[0]
    assert machines.notes("a", "is_rounded") == [False]
    assert machines.notes("a", "own") != machines.notes("a", "weights")


def test_a_single_worker_evaluates_its_own_weights_instead_of_waiting_for_a_slow_link(machines):
    machines.start("alone", "large_regression")
    machines.start("a", "large_regression", loss="", has_slow_link=True)
    machines.all_succeed()
    assert machines.error_ratio() < 1.2
    assert machines.notes("a", "own") == machines.notes("a", "weights")
    assert machines.log("a").count("saves its own weights") == 1


def test_the_workers_hold_one_float32_base_that_survives_the_host_and_keeps_unchanged_weights(machines):
    machines.together("partly_frozen", loss="", a={"at": 25, "does": "hang"}, b={"at": 25, "does": "hang"})
    machines.until(lambda: min(len(machines.sizes(name)) for name in "ab") >= 20, "both have trained")
    machines.restart_host(signal.SIGKILL)
    (machines.folder / "wake").touch()
    machines.all_succeed()
    assert machines.notes("a", "is_unchanged") == machines.notes("b", "is_unchanged") == [True]
    assert machines.notes("a", "weights")[-1] == machines.notes("b", "weights")[-1]
    assert "digest mismatch" not in machines.logs()
    assert replay_merges(machines.host.directory).difference is None


def test_an_average_that_the_script_swaps_in_is_neither_replaced_nor_merged(machines):
    machines.together("swapped_average")
    machines.all_succeed()
    for name in "ab":
        assert machines.notes(name, "weights")[:3] == machines.notes(name, "averaged")
        assert machines.notes(name, "marker") == [0.0]
    assert machines.has_learned()
    assert machines.log("a").count("the job is finished") == 1


@pytest.mark.release
def test_zipped_loaders_stay_whole_and_their_steps_are_dealt_out(machines):
    machines.together("zipped")
    machines.all_succeed()
    assert set(machines.sizes("a")) == {BATCH}
    assert "whole batches in turn" in machines.host.log.read_text()
    assert machines.has_learned()


@pytest.mark.parametrize(
    ("loop", "remedy"),
    [
        pytest.param("skips_short_batches", "drop_last=True", marks=pytest.mark.release),
        ("warms_up_by_examples", "Let it count steps"),
    ],
)
def test_a_script_that_depends_on_the_size_of_its_batches_is_stopped(machines, loop, remedy):
    machines.together(loop)
    assert remedy in machines.ends("a", 1)
    assert remedy in machines.ends("b", 1)


def test_a_loop_with_another_kind_of_optimizer_is_stopped_in_its_first_steps(machines):
    machines.start("a", "own_optimizer", loss="")
    assert "without an optimizer from torch.optim" in machines.ends("a", 1)
    assert len(machines.sizes("a")) < 25
