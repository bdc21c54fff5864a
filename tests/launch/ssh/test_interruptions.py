"""Whatever interrupts a launch at whichever stage, no checkpoint is lost. The launcher runs against stand-ins."""

from __future__ import annotations

import math
import random
import re

import pytest

from anabranch.launch.hook import marks
from anabranch.launch.ssh import controller
from anabranch.launch.ssh.remote import keeper
from tests.support.network.stand_in_fleet import AT_END, EPOCHS, KILLED, STAGES, Fleet, newest_epoch

FAULTS = ("killed launcher", "lost machine", "full disk", "Ctrl-C", "two Ctrl-C")
HOST = "*.host"


class Trial:
    """One interrupted launch, of which a seed chooses everything but the stage and the fault."""

    def __init__(self, tmp_path, monkeypatch, stage, fault, seed):
        self.random = random.Random(f"{stage} {fault} {seed}")
        names = ("gpu1", "gpu2")[: 2 if stage == "pull" else self.random.choice([1, 2])]
        self.fleet = Fleet(tmp_path, monkeypatch, names)
        self.fleet.is_unchanged_loop = self.random.random() < 0.5
        self.fleet.fails_after_training = stage == "host copy" or self.random.random() < 0.25
        if (
            stage == "deliver" and not self.fleet.is_unchanged_loop
        ):  # A failed script's files would not go to the project.
            self.fleet.fails_after_training = False
        host_on = "gpu1" if stage == "host copy" else self.random.choice(["", "gpu1"])
        self.options = {"host_on": host_on, "at_end": AT_END}
        self.has_struck = False
        self.losses = []
        self._stage = stage
        self._fault = fault
        self._count = self.random.randint(1, EPOCHS - 1) if stage == "epoch" else 1
        self._victim = self.fleet.boxes[self.random.choice(names)]
        if stage in ("check", "survey", "mirror") or (stage != "fetch" and seed % 2):
            self.fleet.watch_closely()
        self.fleet.on_stage = self._strike
        self.fleet.before_deleting = self._check_deletion

    def _strike(self, stage):
        fleet = self.fleet
        if self.has_struck:
            if self._fault == "two Ctrl-C" and stage in ("inventory", "fetch", "host copy"):
                fleet.kill_launcher()  # A second signal ends the process at once.
            return
        if stage != self._stage or fleet.stages[stage] < self._count:
            return
        self.has_struck = True
        fleet.waits_for_mirror = False
        if self._fault == "killed launcher":
            fleet.kill_launcher()
        elif self._fault == "lost machine":
            self._victim.is_up = False
        elif self._fault == "full disk" and self.random.random() < 0.5:
            self._victim.is_full = True
        elif self._fault == "full disk":
            fleet.is_laptop_full = True
        else:
            fleet.press_ctrl_c()

    def _check_deletion(self, folder):
        """The launcher would take an exception for a failure of the machine, so a loss is noted instead."""
        here = newest_epoch(self.fleet.project)
        if newest_epoch(folder) > here:
            self.losses.append(f"the only checkpoint of epoch {newest_epoch(folder)} was deleted in {folder}")
        if newest_epoch(folder, HOST) > max(here, newest_epoch(self.fleet.project, HOST)):
            self.losses.append(f"the host's only model was deleted in {folder}")

    def repair(self, *, machine_returns):
        self.fleet.on_stage = lambda stage: None
        self.fleet.is_laptop_full = False
        self._victim.is_full = False
        self._victim.is_up = self._victim.is_up or machine_returns

    def check(self, status):
        """The newest checkpoint is here, or else the user has been told where it is."""
        fleet = self.fleet
        assert not self.losses, fleet.said
        if status == 0:
            assert newest_epoch(fleet.project, "model.pt") == EPOCHS, fleet.said
        if status == KILLED:
            return
        for name, box in fleet.boxes.items():
            if newest_epoch(box.path) > newest_epoch(fleet.project):
                assert re.search(f"{name} still has .*/{name}/project", fleet.said), fleet.said
                assert name not in fleet.ended


def interrupt(tmp_path, monkeypatch, stage, fault, seed):
    trial = Trial(tmp_path, monkeypatch, stage, fault, seed)
    fleet = trial.fleet
    trial.check(fleet.launch(**trial.options))
    assert trial.has_struck, fleet.said
    assert not (fleet.ended and "Ctrl-C" in fault and stage != "deliver"), fleet.said
    is_complete = newest_epoch(fleet.project, "model.pt") == EPOCHS
    saved = max(newest_epoch(path) for path in [fleet.project, *(box.path for box in fleet.boxes.values())])

    trial.repair(machine_returns=trial.random.random() < 0.7)
    are_all_up = all(box.is_up for box in fleet.boxes.values())
    fleet.first_epochs.clear()
    if trial.random.random() < 0.5:
        status = fleet.attach()
        trial.check(KILLED if status is None else status)
    elif not is_complete:
        fleet.fails_after_training = False
        status = fleet.launch(**trial.options)
        trial.check(status)
        if fleet.is_unchanged_loop:
            assert set(fleet.first_epochs) <= {saved}, fleet.said
        if status and are_all_up:  # Only the files of a finished job make the same command stop.
            assert "`anabranch attach 1` fetches that" in fleet.said
            trial.check(fleet.attach())
    if are_all_up:
        assert newest_epoch(fleet.project) >= saved, fleet.said


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("stage", STAGES)
def test_the_newest_checkpoint_comes_here_or_is_named_before_anything_is_deleted(tmp_path, monkeypatch, stage, fault):
    interrupt(tmp_path, monkeypatch, stage, fault, seed=0)


def test_a_spare_that_still_downloads_does_not_delay_the_results(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch)
    monkeypatch.setattr(controller, "LATE_WORKERS_S", math.inf)
    fleet.slow_spares = ["gpu2"]
    assert fleet.launch() == 0
    assert fleet.stopped_spares == [keeper.KILL]
    assert "no longer waiting for gpu2" in fleet.said
    assert newest_epoch(fleet.project, "model.pt") == EPOCHS


def test_a_lost_machine_neither_delays_the_results_nor_hides_the_other_workers_output(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch)
    monkeypatch.setattr(controller, "LATE_WORKERS_S", math.inf)
    shown = []

    def lose_the_shown_machine(stage):
        if stage == "epoch" and not shown:
            shown.append(re.search(r"output of (\w+)", fleet.said)[1])
        if stage == "epoch" and fleet.stages["start"] == 2 and fleet.stages["epoch"] >= 4:
            fleet.boxes[shown[0]].is_up = False

    fleet.on_stage = lose_the_shown_machine
    fleet.waits_for_machines = True
    assert fleet.launch() == 0
    assert f"epoch {EPOCHS}" in fleet.said


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("stage", STAGES)
def test_that_holds_for_further_seeds(tmp_path, monkeypatch, stage, fault, seed):
    interrupt(tmp_path, monkeypatch, stage, fault, seed)


@pytest.mark.parametrize("host_on", ["", "gpu1"])
def test_a_host_that_cannot_save_does_not_hold_up_a_launch_whose_results_are_here(tmp_path, monkeypatch, host_on):
    monkeypatch.setattr(controller, "UNNEEDED_HOST_S", 0.0)
    fleet = Fleet(tmp_path, monkeypatch)
    fleet.host_saves_s = math.inf
    assert fleet.launch(host_on=host_on) == 0
    assert fleet.was_host_killed
    assert newest_epoch(fleet.project, "model.pt") == EPOCHS


@pytest.mark.parametrize("script_fails", [False, True])
def test_a_host_gets_its_time_to_save_if_the_results_may_lack_the_model(tmp_path, monkeypatch, script_fails):
    monkeypatch.setattr(controller, "UNNEEDED_HOST_S", 0.0)
    monkeypatch.setattr(marks, "add_save_folder", lambda *_: None)  # Nobody sees the script save.
    fleet = Fleet(tmp_path, monkeypatch)
    fleet.fails_after_training = script_fails
    fleet.host_saves_s = 0.2
    assert fleet.launch(host_on="gpu1", at_end=AT_END) == int(script_fails)
    assert not fleet.was_host_killed
    assert newest_epoch(fleet.project, HOST) == EPOCHS


def test_a_script_that_starts_just_after_its_connection_has_ended_gets_its_url_later(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch, ["gpu1"])

    def end_first_connection(stage):
        if stage == "start" and fleet.stages["start"] == 1:
            fleet._controller._machines["gpu1"].shell.has_connected = False

    fleet.on_stage = end_first_connection
    assert fleet.launch() == 0
    assert fleet.stages["start"] == 1
