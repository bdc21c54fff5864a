"""The real launcher spreads data, stops for a missing input and mirrors results, against stand-ins for SSH."""

from __future__ import annotations

import json
import os
import random
from pathlib import Path

import pytest

from anabranch.hook import lookups, marks
from anabranch.launch.ssh.inputs import distribution
from anabranch.launch.ssh.remote import folder
from tests.support.network.stand_in_fleet import EPOCHS, KILLED, Fleet, newest_epoch
from tests.support.planned_launch import write

FILE_BYTES = 100_000


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    return Fleet(tmp_path, monkeypatch, ("gpu1", "gpu2", "gpu3"))


def add_data(fleet, count):
    """Return the paths to send, and a list that gets whether each worker has found exactly that data."""
    data = fleet.project.with_name("set")
    data.mkdir()
    contents = {f"{number}.bin": random.Random(number).randbytes(FILE_BYTES) for number in range(count)}
    for name, content in contents.items():
        (data / name).write_bytes(content)
    found = []
    fleet.before_training = lambda place: found.append(
        {file.name: file.read_bytes() for file in Path(f"{place}/files{data}").iterdir()} == contents
    )
    return [str(data)], found


@pytest.fixture
def empty_machines(monkeypatch):
    """The stand-ins share this disk, but must not take the data from its own path."""
    basis = folder._basis
    monkeypatch.setattr(folder, "_basis", lambda layout, name, *rest: basis(layout, f"absent{name}", *rest))


@pytest.mark.slow
@pytest.mark.usefixtures("empty_machines")
@pytest.mark.parametrize(("reach_each_other", "copies"), [(True, 1), (False, 3)])
def test_data_crosses_the_uplink_once_if_it_can_and_never_again(fleet, monkeypatch, reach_each_other, copies):
    monkeypatch.setattr(distribution, "BATCH_BYTES", 3 * FILE_BYTES)
    sent, found = add_data(fleet, 12)
    fleet.may_host_listen = lambda: fleet.stages["start"] >= 3
    for box in fleet.boxes.values():
        box.reaches_others = reach_each_other
    assert fleet.launch(sent=sent) == 0
    assert found == [True] * 3
    assert fleet.uploaded_bytes == pytest.approx(copies * 12 * FILE_BYTES, rel=0.01)
    fleet.uploaded_bytes = 0
    assert fleet.launch(sent=sent) == 0
    assert fleet.uploaded_bytes < 1000


@pytest.mark.usefixtures("empty_machines")
def test_an_upload_continues_within_a_file(fleet):
    sent, found = add_data(fleet, 2)
    box = fleet.boxes["gpu1"]
    fleet.on_stage = lambda stage: setattr(box, "is_up", stage != "send" or fleet.stages["send"] > 1)
    assert fleet.launch(on=["gpu1"], sent=sent) == 0
    assert (fleet.stages["send"], found) == (2, [True])
    assert fleet.uploaded_bytes == pytest.approx(2 * FILE_BYTES, rel=0.01)


def test_data_that_changes_during_the_launch_is_not_sent(fleet):
    sent, found = add_data(fleet, 1)
    fleet.on_stage = lambda stage: write(Path(sent[0]), "0.bin", text="y" * FILE_BYTES)
    assert (fleet.launch(sent=sent), found) == (2, [])
    assert "0.bin changed after the launch began" in fleet.said


def test_a_machine_cannot_ask_for_a_file_that_stays_here(fleet, monkeypatch):
    write(fleet.project, "runs/best.pt")
    write(fleet.project, ".gitignore", text="runs")
    prepare = folder.prepare
    monkeypatch.setattr(folder, "prepare", lambda **request: prepare(**request) | {"needed": ["runs/best.pt"]})
    assert (fleet.launch(), fleet.uploaded_bytes) == (2, 0)


@pytest.mark.parametrize("noticed", ["during the job", "at its end", "by attach"])
def test_a_job_without_an_input_leaves_no_model_and_is_not_continued(fleet, noticed):
    write(fleet.project, "labels/1.txt")
    write(fleet.project, ".gitignore", text="labels")
    note = json.dumps([lookups.LISTED, str(fleet.project / "labels"), "", 0])
    fleet.before_training = lambda place: write(
        place, marks.LOOKUPS, text=note.replace('"/', f'"{place}/files/') + "\n"
    )
    if noticed == "during the job":
        fleet.watch_closely()
    if noticed == "by attach":
        fleet.on_stage = lambda stage: stage == "exit" and fleet.kill_launcher()
        assert fleet.launch(on=["gpu1"]) == KILLED
        fleet.on_stage = lambda stage: None
    assert (fleet.attach() if noticed == "by attach" else fleet.launch(on=["gpu1"])) == 2
    assert "Add `--send labels`" in fleet.said
    assert not list(fleet.project.glob("*.pt"))
    assert newest_epoch(fleet.project / ".anabranch/1/results") == (1 if noticed == "during the job" else EPOCHS)
    assert fleet.launch(on=["gpu1"], sent=["labels"]) == 0
    assert fleet.first_epochs == [0, 0]


def test_results_go_only_to_approved_paths_and_replace_nothing_for_good(fleet):
    top = fleet.project.parent
    write(top, "run/model", text="earlier")
    names = ["run/model", "run/.ssh/authorized_keys", "elsewhere/model"]
    fleet.before_training = lambda place: write(Path(f"{place}/files{top}"), *names, text="new")
    assert fleet.launch(f"--output_dir={top}/run", on=["gpu1"], trust=True) == 0
    assert [(top / name).exists() for name in names] == [True, False, False]
    assert (top / "run/model").read_text() == "new"
    kept = {path.parent.name: path.read_text() for path in (fleet.project / ".anabranch/1").rglob("model")}
    assert kept == {"run": "earlier", "elsewhere": "new"}


def test_a_script_resumes_on_a_new_machine_after_all_have_vanished(fleet):
    def vanish(stage):
        if stage == "epoch" and fleet.stages["epoch"] == EPOCHS - 1:
            fleet.boxes["gpu1"].is_up = False
            [shown] = fleet._controller._mirror.checkpoints()
            assert (shown.name, shown.has_arrived) == ("last.pt", True)

    fleet.is_unchanged_loop = True
    fleet.watch_closely()
    fleet.on_stage = vanish
    assert fleet.launch(on=["gpu1"]) == 2
    assert "arrived here is last.pt" in fleet.said
    assert fleet.launch(on=["gpu2"], again=True) == 0
    assert fleet.first_epochs == [0, EPOCHS - 1]


def test_the_mirror_appends_to_logs_follows_deletions_and_spares_the_users_edit(fleet):
    places = []
    inodes = set()

    def save(stage):
        epoch = fleet.stages["epoch"]
        if stage != "epoch" or epoch == EPOCHS:
            return
        there = places[0] / "project"
        write(there, f"epoch_{epoch}.pt", "notes.json", text=str(epoch))
        for name in (f"epoch_{epoch}.pt", "notes.json"):
            os.utime(there / name, (epoch, epoch))
        (there / f"epoch_{epoch - 1}.pt").unlink(missing_ok=True)
        if epoch == 2:
            assert (fleet.project / "epoch_1.pt").exists()
            write(fleet.project, "notes.json", text="the user's")
        with (there / "train.log").open("a") as log:
            log.write(f"{epoch}")
        if epoch > 1:
            inodes.add((fleet.project / "train.log").stat().st_ino)

    fleet.before_training = lambda place: places.append(place) or write(place, "project/train.log", text="0")
    fleet.watch_closely()
    fleet.on_stage = save

    def has_all_files():
        log = fleet.project / "train.log"
        return log.exists() and log.read_text() == (places[0] / "project/train.log").read_text()

    fleet.has_mirrored_enough = has_all_files  # The log comes last in each round.
    assert fleet.launch(on=["gpu1"]) == 2
    assert [path.name for path in fleet.project.glob("epoch_*")] == [f"epoch_{EPOCHS - 1}.pt"]
    assert ((fleet.project / "train.log").read_text(), len(inodes)) == ("0123", 1)
    assert (fleet.project / "notes.json").read_text() == "the user's"
