"""Whatever interrupts a launch at whichever stage, no checkpoint is lost. The launcher runs against stand-ins."""

from __future__ import annotations

import asyncio
import math
import random
import re

import pytest

from anabranch.hook import marks
from anabranch.launch.ssh import controller
from anabranch.launch.ssh.remote import keeper
from tests.support.network.elastic_fleet import TICK_S, ElasticFleet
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


@pytest.mark.slow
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


def test_a_spare_that_has_uploaded_an_earlier_epoch_fails_the_launch(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch)
    fleet.slow_spares = ["gpu2"]
    fleet.before_training = lambda place: place.name == "gpu2" and marks.add(str(place), marks.REPEATED_UPLOAD)
    assert fleet.launch() == 2
    assert "gpu2 has repeated the upload of an earlier epoch" in fleet.said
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
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.release) for seed in (2, 3, 4))])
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


class ChangingJob:
    """One job that meets every kind of event, in an order and at moments that a seed chooses."""

    APPROVED = "a key that the user has sent"
    UNAPPROVED = "an ignored remark"

    def __init__(self, fleet, seed):
        self.fleet = fleet
        self.random = random.Random(seed)
        self._strangers = []  # the machines that were offered without an approval
        self._delivered = 0
        self._faults = []
        (fleet.project / ".gitignore").write_text("notes.txt")
        (fleet.project / "notes.txt").write_text(self.UNAPPROVED)
        (fleet.project / ".env").write_text(self.APPROVED)
        fleet.on_stage = self._check_checkpoint

    async def play(self):
        events = [self.break_connections, self.leave_with_the_laptop, self.add_without_approval]
        events += [self.remove_a_worker, self.remove_the_host, self.kill_a_worker, self.kill_the_host]
        await self.fleet.await_copy()
        for event in self.random.sample(events, len(events)):
            await event()
            await self.fleet.until(self._have_all_joined, f"all scripts train after {event.__name__}")
            await self.fleet.advance()
            self.check()

    def _have_all_joined(self):
        fleet = self.fleet
        hosts = [script.host for name, script in fleet.scripts.items() if fleet.boxes[name].is_up]
        return hosts == 2 * [fleet._host_run] and fleet.boxes[fleet.record.host_on].is_up

    def _check_checkpoint(self, stage=""):
        """This runs at every stage, where the launcher would take an exception for a failure of the machine."""
        epochs = self.fleet.epochs_here()
        if len(set(epochs)) > 1 or epochs[0] < self._delivered:
            self._faults.append(f"at {stage}, the checkpoint of epoch {self._delivered} has become {epochs}")
        self._delivered = epochs[0]

    def check(self):
        fleet = self.fleet
        self._check_checkpoint()
        assert not self._faults, fleet.said
        for name, box in fleet.boxes.items():
            assert not box.holds(self.UNAPPROVED)
            for path in box.files_with(self.APPROVED):
                assert name not in self._strangers
                folders = [folder for folder in path.parents if box.path in folder.parents]
                assert any(not folder.stat().st_mode & 0o077 for folder in folders), f"others can read {path}"
        if fleet.is_unchanged_loop:
            assert fleet.stages["start"] == len(fleet.boxes) - len(self._strangers), "no script has started twice"

    async def _begin_save(self):
        self.fleet.epoch += 1
        await asyncio.sleep(self.random.uniform(0, 5 * TICK_S))

    async def break_connections(self, failed_attempts=0):
        fleet = self.fleet
        before = (fleet.stages["start"], fleet.record.last_host_number)
        await self._begin_save()
        await fleet.reconnect(failed_attempts)
        await fleet.advance()
        assert (fleet.stages["start"], fleet.record.last_host_number) == before, fleet.said

    async def leave_with_the_laptop(self):
        await self.break_connections(failed_attempts=200)

    async def add_without_approval(self):
        self._strangers.append(self.fleet.rent())
        assert await self.fleet.type_attach(add=self._strangers[-1]) == 2

    def _other_machine(self):
        [name] = self.fleet.scripts.keys() - {self.fleet.record.host_on}
        return name

    async def remove_a_worker(self):
        await self._remove(self._other_machine())

    async def remove_the_host(self):
        await self._remove(self.fleet.record.host_on)

    async def kill_a_worker(self):
        await self._kill(self._other_machine())

    async def kill_the_host(self):
        await self._kill(self.fleet.record.host_on)

    async def _remove(self, name):
        fleet = self.fleet
        trained = fleet.epoch
        fleet.first_epochs.clear()
        await fleet.add(trust=True)
        await self._begin_save()
        assert await fleet.type_attach(remove=name, delete_data=True) == 0, fleet.said
        assert name in fleet.drained
        assert not fleet.boxes[name].holds(self.APPROVED)
        fleet.boxes[name].is_up = False
        await fleet.until(self._have_all_joined, "the job goes on")
        assert min(fleet.first_epochs) >= trained, "no training is lost"

    async def _kill(self, name):
        await self._begin_save()
        self.fleet.boxes[name].is_up = False
        await self.fleet.add(trust=True)


@pytest.mark.processes
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 6))])
@pytest.mark.parametrize("has_namespaces", [True, False], ids=["namespaces", "containers"])
@pytest.mark.parametrize("is_unchanged_loop", [True, False], ids=["loop", "trainer"])
def test_whole_checkpoints_keep_arriving_while_machines_come_and_go(
    tmp_path, monkeypatch, is_unchanged_loop, has_namespaces, seed
):
    fleet = ElasticFleet(tmp_path, monkeypatch, has_namespaces=has_namespaces)
    fleet.is_unchanged_loop = is_unchanged_loop
    job = ChangingJob(fleet, f"{is_unchanged_loop} {has_namespaces} {seed}")
    assert fleet.run(job.play, host_on="gpu1", sent=[".env"]) == 0, fleet.said
    job.check()
    assert newest_epoch(fleet.project, "model.pt") == fleet.epoch
