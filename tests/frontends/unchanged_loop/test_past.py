"""A late worker's script sees the job's earlier weights, or the worker says that it has not."""

import copy
import os
import signal

import pytest
import torch
from torch import nn

from anabranch.frontends.unchanged_loop.past.copies import find_copies
from anabranch.frontends.unchanged_loop.past.exchange import Wanted, best_holders
from anabranch.frontends.unchanged_loop.past.retracing import MAX_S, DownloadBudget
from anabranch.hook import marks
from anabranch.queue.protocol.keys import SYNCHRONIZER

pytestmark = pytest.mark.timeout(300)

EPOCH_BATCHES = 20


def start(machines, name, **quirks):
    (machines.folder / name / "project").mkdir(parents=True)
    machines.options = ["--own-folder", str(machines.folder / name), "--group", "one"]
    machines.start(name, "early_stopping", "", **quirks)


def train_until(machines, name, epoch, **quirks):
    start(machines, name, waits_in_epoch=epoch, **quirks)
    machines.until(lambda: machines.notes(name, "pid"), f"{name} has evaluated epoch {epoch}")
    machines.until(lambda: machines.host.status()["job"]["step"] > epoch * EPOCH_BATCHES, "the host knows that")


def kill(machines, name):
    os.kill(machines.notes(name, "pid")[0], signal.SIGKILL)


def has_gap(machines, name):
    left = marks.read(str(machines.folder / name))
    assert marks.CATCHING_UP not in left
    return marks.MISSED_PAUSES in left


def assert_same_past(machines, first, late, epochs):
    assert machines.notes(late, "error")[:epochs] == machines.notes(first, "error")[:epochs], machines.logs()
    saved = [torch.load(machines.folder / f"{name}.pt") for name in (first, late)]
    torch.testing.assert_close(*saved, rtol=0, atol=0)
    assert not has_gap(machines, late), machines.logs()


def test_the_host_has_the_past_of_a_worker_that_is_gone(machines):
    train_until(machines, "a", 4, pushes=True)
    kill(machines, "a")
    start(machines, "b", pushes=True, slow_steps=[5 * EPOCH_BATCHES - 6, 5 * EPOCH_BATCHES - 2])
    machines.ends("b")
    assert machines.notes("b", "pushed") in ([4, 5, 6, 7], [5, 6, 7]), "the job had not left the pause of epoch 4"
    assert marks.SKIPPED_PUSH not in marks.read(str(machines.folder / "b"))
    assert_same_past(machines, "a", "b", 5)
    errors = machines.notes("b", "error")
    assert len(errors) == 8
    assert errors == sorted(errors, reverse=True)


@pytest.mark.release
def test_a_moving_average_is_handed_from_worker_to_worker(machines):
    train_until(machines, "a", 3, averages=True)
    start(machines, "b", averages=True, waits_in_epoch=5)
    machines.until(lambda: len(machines.notes("b", "error")) > 3, "b has caught up")
    kill(machines, "a")
    machines.until(lambda: machines.notes("b", "pid"), "b has trained two epochs")
    train_until(machines, "c", 5, averages=True)
    assert_same_past(machines, "a", "c", 3)
    assert_same_past(machines, "b", "c", 5)


@pytest.mark.release
def test_a_worker_that_gets_its_turns_just_before_a_pause_that_the_others_have_left_sees_its_weights(machines):
    pause = 2 * EPOCH_BATCHES
    train_until(machines, "a", 1, averages=True)
    start(machines, "b", averages=True, slow_steps=[pause - 8, pause])
    machines.until(lambda: len(machines.notes("b", "rate")) >= pause - 5, "b is close to the pause")
    (machines.folder / "wake").touch()
    machines.until(lambda: len(machines.notes("b", "rate")) > pause + 1, "b has left the pause")
    assert machines.notes("b", "error")[:2] == machines.notes("a", "error")[:2]


@pytest.mark.release
def test_an_average_that_nobody_has_kept_is_close_and_counts_as_a_gap(machines):
    train_until(machines, "a", 4, averages=True)
    kill(machines, "a")
    start(machines, "b", averages=True)
    assert "such as a moving average" in machines.ends("b")
    assert machines.notes("b", "error")[1:4] == pytest.approx(machines.notes("a", "error")[1:4], rel=0.1)
    assert has_gap(machines, "b")


@pytest.mark.release
def test_a_script_that_saves_otherwise_than_the_job_has_a_gap(machines):
    train_until(machines, "a", 4)
    kill(machines, "a")
    start(machines, "b", best_epoch=0)
    assert "saved at other pauses" in machines.ends("b")
    assert has_gap(machines, "b")


@pytest.mark.release
def test_without_any_past_a_false_early_stop_does_not_train_the_job_again(machines):
    train_until(machines, "a", 4)
    kill(machines, "a")
    machines.restart_host(signal.SIGTERM)
    start(machines, "b")
    assert "its own option for resuming" in machines.ends("b", 75)
    assert len(machines.notes("b", "error")) == 2
    assert not (machines.folder / "b.pt").exists()


def test_only_a_copy_whose_parameters_change_is_part_of_a_snapshot():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    teacher = copy.deepcopy(model)
    average = torch.optim.swa_utils.AveragedModel(model)
    modules = [model, teacher, average, average.module, nn.Sequential(nn.Linear(2, 3))]
    copies = find_copies(modules.copy, [model, model], [*model.parameters(), *model.buffers()])
    teacher(torch.randn(4, 2))
    model[0].weight.data += 1
    average.update_parameters(model)
    assert [one.has_changed() for one in copies] == [False, True]
    average.double()
    assert any(tensor is average.module[1].running_var for tensor in copies[1].tensors())


@pytest.mark.parametrize(
    ("worker_bytes", "is_merged", "first"), [(40, True, SYNCHRONIZER), (40, False, "lead"), (80, True, "lead")]
)
def test_the_host_serves_a_snapshot_unless_a_worker_has_a_truer_one(worker_bytes, is_merged, first):
    offers = {"a": {7: worker_bytes}, SYNCHRONIZER: {7: 40}, "of another size": {7: 10**12}, "without it": {}}
    offers["lead"] = offers["a"]
    holders = best_holders(offers, 7, Wanted(worker_bytes, needs_worker=not is_merged), 40, [SYNCHRONIZER, "lead"])
    assert holders[0] == first
    assert len(holders) == 3


@pytest.mark.parametrize(
    ("download_s", "epoch_s", "gets_all"), [(5, 30, True), (40, 30, False), (20, 1e9, True), (120, 1e9, False)]
)
def test_a_worker_that_joins_in_epoch_50_arrives_within_its_budget(download_s, epoch_s, gets_all):
    downloads = DownloadBudget()
    fetched = [0]
    job = 5000
    while pauses := downloads.affordable(fetched[-1], list(range(fetched[-1] + 100, job, 100))):
        advance = round(100 * download_s / epoch_s)
        downloads.spend(download_s)
        downloads.count_download(advance)
        job += advance
        fetched.append(pauses[0])
    assert (len(fetched) - 1) * download_s <= MAX_S
    assert fetched[-1] > 0.9 * job
    assert (fetched == list(range(0, job, 100))) == gets_all
