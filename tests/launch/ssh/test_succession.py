"""What the next command does after a launch that has not finished. The launcher runs against stand-ins."""

from __future__ import annotations

import json
import os
import time

import pytest

from anabranch.errors import UsageError
from anabranch.hook import marks
from anabranch.launch.ssh.host.host_lookup import host_of
from anabranch.launch.ssh.launch_folder import LaunchFolder
from tests.support.network.stand_in_fleet import EPOCHS, KILLED, Fleet, newest_epoch

ON_GPU1 = {"host_on": "gpu1"}


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    return Fleet(tmp_path, monkeypatch, ["gpu1"])


def interrupt(fleet, how, *arguments, **options):
    """Launch, and call `how` once the second epoch is saved and the launcher has seen the job's progress."""
    fleet.stages.clear()
    fleet.on_stage = lambda stage: how() if stage == "epoch" and fleet.stages[stage] == 2 else None
    status = fleet.launch(*arguments, **options)
    fleet.on_stage = lambda stage: None
    fleet.first_epochs.clear()
    return status


def places(fleet):
    return [int(launch.record().place.rpartition("/")[2]) for launch in reversed(LaunchFolder.all_in(fleet.project))]


def test_the_same_command_continues_despite_its_own_fetched_files_and_an_undone_edit(fleet):
    assert interrupt(fleet, fleet.press_ctrl_c, **ON_GPU1) == 130
    assert newest_epoch(fleet.project, "last.pt") == 2
    (fleet.project / "train.py").write_text("pass")
    assert fleet.launch(**ON_GPU1) == 0
    assert fleet.first_epochs == [2]
    assert newest_epoch(fleet.project, "last.pt") == EPOCHS
    assert places(fleet) == [1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "options", "named"),
    [
        ("notes.md", {}, "notes.md"),
        ("train.py", {}, "train.py"),
        (None, {"setup": "true"}, "--setup"),
        (None, {"variables": {"RATE": "1"}}, "the variable RATE"),
    ],
)
def test_a_change_is_named_and_only_again_gives_the_job_up(fleet, file, options, named):
    interrupt(fleet, fleet.kill_launcher, **ON_GPU1)
    if file:
        (fleet.project / file).write_text("changed")
    assert fleet.launch(**ON_GPU1, **options) == 2
    assert f"has changed: {named}." in fleet.said
    assert "--again" in fleet.said
    assert newest_epoch(fleet.boxes["gpu1"].path, "*.host") == 2
    assert fleet.launch(**ON_GPU1, **options, again=True) == 0
    assert fleet.first_epochs == [0]
    assert places(fleet) == [1, 1]
    assert fleet.attach() is None


def test_another_command_leaves_an_interrupted_job_to_its_own_command(fleet):
    interrupt(fleet, fleet.press_ctrl_c, **ON_GPU1)
    assert fleet.launch("--lr=1", **ON_GPU1) == 0
    assert "stays in .anabranch/1" in fleet.said
    assert fleet.launch(**ON_GPU1) == 0
    assert fleet.first_epochs == [0, 2]
    assert places(fleet) == [1, 1]


def test_another_command_neither_overlooks_nor_deletes_unfetched_files(fleet):
    interrupt(fleet, fleet.kill_launcher, **ON_GPU1)
    assert fleet.launch("--resume", **ON_GPU1) == 2
    assert "`anabranch attach 1`" in fleet.said
    assert fleet.launch("--resume", **ON_GPU1, again=True) == 0
    assert fleet.launch("--third", **ON_GPU1) == 0
    assert places(fleet) == [1, 2, 2]
    assert fleet.attach() == 130
    assert newest_epoch(fleet.project / ".anabranch/1/results", "last.pt") == 2, "the later launches' file stays"


def test_a_continued_launch_does_not_clean_the_folder_that_a_later_one_holds(fleet):
    interrupt(fleet, fleet.press_ctrl_c)
    interrupt(fleet, fleet.kill_launcher, "--lr=1")
    assert fleet.launch() == 0
    assert places(fleet) == [2, 1]


def test_an_unchanged_loop_resumes_from_the_checkpoint_of_a_killed_launcher(fleet):
    fleet.is_unchanged_loop = True
    assert interrupt(fleet, fleet.kill_launcher) == KILLED
    assert fleet.launch("--resume") == 0
    assert fleet.first_epochs == [2]


def test_it_resumes_also_if_a_later_launch_has_finished_meanwhile(fleet):
    fleet.is_unchanged_loop = True
    interrupt(fleet, fleet.kill_launcher)
    [first] = LaunchFolder.all_in(fleet.project)
    second = LaunchFolder.create(fleet.project)
    second.store(first.record().model_copy(update={"state": "finished", "holdings": []}))
    second.unlock()
    assert fleet.launch("--resume") == 0
    assert fleet.first_epochs == [2]


def test_a_detached_launch_does_not_pretend_to_continue_a_job_that_its_machine_has_lost(fleet):
    interrupt(fleet, fleet.press_ctrl_c, **ON_GPU1)
    fleet.boxes["gpu1"].wipe()
    assert fleet.launch(**ON_GPU1, is_detached=True) == 2
    assert fleet.launch(**ON_GPU1) == 0
    assert fleet.first_epochs == [2]


def test_an_unchanged_loop_does_not_start_over_while_its_checkpoint_cannot_be_fetched(fleet):
    fleet.is_unchanged_loop = True
    interrupt(fleet, fleet.kill_launcher)
    fleet.boxes["gpu1"].is_up = False
    assert fleet.launch("--resume", on=["gpu2"]) == 2
    assert "gpu1 still has the files" in fleet.said
    assert places(fleet) == [1]


def test_a_newer_checkpoint_is_kept_although_another_worker_has_written_last(tmp_path, monkeypatch):
    fleet = Fleet(tmp_path, monkeypatch)
    fleet.on_stage = lambda stage: fleet.kill_launcher() if fleet.stages["start"] == 2 else None
    fleet.launch()
    fleet.on_stage = lambda stage: None
    for machine, name, epoch, age_s in (
        ("gpu1", "last.pt", 1, 600),
        ("gpu1", "log", 0, 0),
        ("gpu2", "last.pt", 3, 60),
    ):
        [project] = fleet.boxes[machine].path.glob("projects/*/*/*/project")
        (project / name).write_text(str(epoch))
        os.utime(project / name, (time.time() - age_s,) * 2)
        marks.note_join(str(project.parent))
    fleet.attach()
    assert newest_epoch(fleet.project / ".anabranch/1/others/gpu2") == 3


def test_a_wiped_machine_is_named_once_and_then_holds_nothing(fleet):
    interrupt(fleet, fleet.kill_launcher)
    fleet.boxes["gpu1"].wipe()
    assert fleet.attach() == 130
    assert "the files of gpu1 are gone" in fleet.said
    assert fleet.attach() is None


def test_a_trained_model_is_exported_from_the_copy_only_once_that_is_the_newest(fleet):
    fleet.fails_after_training = True
    fleet.on_stage = lambda stage: fleet.kill_launcher() if stage == "host copy" else None
    assert fleet.launch(**ON_GPU1) == KILLED
    with pytest.raises(UsageError, match="anabranch attach"):
        host_of(fleet.project / ".anabranch/1", accepts_copy=True)
    fleet.on_stage = lambda stage: None
    assert fleet.attach() == 1
    assert (
        newest_epoch(fleet.project / host_of(fleet.project / ".anabranch/1", accepts_copy=True), "*.host") == EPOCHS
    )
    (fleet.project / "train.py").write_text("corrected")
    assert fleet.launch(**ON_GPU1) == 2
    assert "`anabranch export`" in fleet.said


def test_a_script_that_has_failed_in_its_training_can_be_corrected_without_an_option(fleet):
    def fail():
        fleet.fails_now = True

    assert interrupt(fleet, fail) == 1
    fleet.fails_now = False
    (fleet.project / "train.py").write_text("corrected")
    assert fleet.launch() == 0
    assert "because of train.py" in fleet.said
    assert newest_epoch(fleet.project / ".anabranch/1/results") == 2


def test_the_checkpoint_of_a_killed_launcher_of_format_2_is_fetched(fleet):
    fleet.is_unchanged_loop = True
    interrupt(fleet, fleet.kill_launcher, options=["--loss=mean"])
    file = fleet.project / ".anabranch/1/launch.json"
    stored = json.loads(file.read_text())
    kept = "command options machines python remote_dir id key release place started workers began_ns wait_s"
    file.write_text(json.dumps({name: stored[name] for name in kept.split()} | {"format": 2, "state": "training"}))
    assert fleet.launch("--resume") == 0
    assert fleet.first_epochs == [2]
