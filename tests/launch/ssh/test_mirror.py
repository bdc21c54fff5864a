"""Which of a running script's files count as finished, and in which order they come."""

from __future__ import annotations

import io
import sys
import time

import pytest
import torch
from safetensors.torch import save_file

from anabranch.launch.hook import marks
from anabranch.launch.ssh.outputs import mirror_order, results
from anabranch.launch.ssh.outputs.mirror_order import WrittenFile
from anabranch.launch.ssh.plan.project import Project
from anabranch.launch.ssh.remote import finished_files
from tests.support.planned_launch import write


def order(ages_s, opened=(), here=()):
    files = {name: WrittenFile(20_000_000, 0, age_s, is_open=name in opened) for name, age_s in ages_s.items()}
    return [sorted(group) for group in mirror_order.next_groups(files, files.keys() - here)]


def test_the_newest_checkpoint_comes_first_and_with_all_its_files():
    ages_s = {"epoch_1.pt": 90, "epoch_2.pt": 60, "epoch_3.pt": 30, "optimizer.pt": 29, "state.json": 29, "1.png": 5}
    newest = ["epoch_3.pt", "optimizer.pt", "state.json"]
    assert order(ages_s) == [newest, ["1.png"]]
    assert order(ages_s, here=[*newest, "1.png"]) == [["epoch_2.pt"]]
    assert order(ages_s, opened=["optimizer.pt", "1.png"]) == [["epoch_2.pt"]]


def test_a_checkpoints_folder_waits_until_it_is_quiet_or_the_next_has_begun():
    first = {"out/checkpoint-5/config.json": 3, "out/checkpoint-5/model.safetensors": 2}
    assert order({"out/checkpoint-5/config.json": 30}) == order(first) == []
    assert order(first | {"out/checkpoint-10/config.json": 1}) == order(dict.fromkeys(first, 6)) == [sorted(first)]


def test_files_that_keep_changing_hold_no_checkpoint_back():
    files = {
        "low_temp/last.pt": WrittenFile(10**9, 0, 600),
        "low_temp/log.json": WrittenFile(10, 0, 590, is_open=True),
        "low_temp/losses.pkl": WrittenFile(10, 0, 0),
        "scores/latest.npz": WrittenFile(10, 0, 2),
    }
    assert ["low_temp/last.pt"] in mirror_order.next_groups(files, files)


def test_a_deleted_checkpoint_stays_here_until_a_later_one_of_its_folder_has_arrived():
    times = {"out/checkpoint-1/a.bin": 1, "out/checkpoint-3/a.bin": 3, "scores/latest.npz": 4}
    files = {name: WrittenFile(10, mtime_ns, 100 - mtime_ns) for name, mtime_ns in times.items()}
    deleted = {"out/checkpoint-2/a.bin": 2}
    assert mirror_order.superseded(deleted, files, set(files) - {"out/checkpoint-3/a.bin"}) == []
    assert mirror_order.superseded(deleted, files, set(files)) == list(deleted)


def test_an_open_log_comes_but_no_temporary_file():
    ages_s = {"events.out.tfevents.1": 0, "last.pt.tmp": 9, "last.tmp.pt": 9, "tmp-checkpoint-5/model.bin": 9}
    assert order(ages_s, opened=["events.out.tfevents.1"]) == [["events.out.tfevents.1"]]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the open files")
def test_a_file_is_not_sent_while_it_is_open_or_after_its_script_has_died(tmp_path):
    def is_sent():
        return bool(finished_files.pack(str(tmp_path), {"last.pt": [0, ""]}, io.BytesIO())["files"])

    write(tmp_path, "project/last.pt")
    assert not is_sent()
    marks.add(str(tmp_path), marks.RUNNING)
    assert is_sent()
    with (tmp_path / "project/last.pt").open("a"):
        assert not is_sent()


@pytest.mark.parametrize(("name", "save"), [("last.pt", torch.save), ("model.safetensors", save_file)])
@pytest.mark.parametrize("length", [0, 20, -30, None])
def test_a_half_written_checkpoint_never_replaces_a_whole_one(tmp_path, name, save, length):
    write(tmp_path, f"project/{name}", f"fetched/{name}", text="whole")
    fetched = tmp_path / "fetched" / name
    save({"weight": torch.ones(100)}, fetched)
    fetched.write_bytes(fetched.read_bytes()[:length])
    root = tmp_path / "project"
    results.move_into_project(
        [name], fetched.parent, root, Project(), time.time_ns(), tmp_path / "old", keeps_all=True
    )
    assert ((root / name).read_bytes() == b"whole") == (length is not None)
