"""A checkpoint comes home whole or not at all, during the job and after it."""

from __future__ import annotations

import itertools
import os
import shutil
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save_file

from anabranch.hook import marks, save_tracker
from anabranch.launch.ssh import ending, room
from anabranch.launch.ssh.outputs import mirror, mirror_order, swap
from anabranch.launch.ssh.remote import finished_files
from anabranch.launch.ssh.remote.written_files import WrittenFile
from tests.support.saving_workers import Job, SavingWorker

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows the open files")

SHARDS = ["best/part-1.bin", "best/part-2.bin", "best/part-3.bin", "best/index.json"]


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setattr(save_tracker, "COMPANION_S", 1000.0)
    return Job(tmp_path, monkeypatch)


@pytest.fixture
def worker(job):
    return SavingWorker(job, "gpu1")


def shards(text):
    return dict.fromkeys(SHARDS, text)


def test_the_newest_checkpoint_comes_first_and_the_oldest_is_not_starved():
    saves = {"best.pt": 1, "epoch_2.pt": 2, "epoch_3.pt": 3, "optimizer": 3, "1.png": 4}
    files = {name: WrittenFile(20_000_000, 0, 0, save_ns) for name, save_ns in saves.items()}
    assert mirror_order.next_groups(files, files) == [["epoch_3.pt", "optimizer"], ["best.pt"], ["1.png"]]


def test_neither_the_beginning_of_a_save_nor_the_rest_of_the_one_before_arrives(job, worker):
    worker.save("0", *SHARDS)
    job.look(worker)
    worker.save("1", *SHARDS)
    for name in SHARDS:
        worker.write("2", name)
        assert job.look(worker) == shards("0")
    worker.step()
    assert job.look(worker) == shards("2")
    ending.report(job.launch)
    assert "arrived here is best." in job.said


@pytest.mark.slow
@pytest.mark.parametrize("written", [1, 2, 3, 4])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_save_that_a_kill_has_interrupted_gets_no_place(job, worker, written, restarts):
    worker.save("0", *SHARDS)
    job.look(worker)
    worker.save("1", *SHARDS)
    worker.write("2", *SHARDS[:written])
    is_whole = written == len(SHARDS)
    if restarts:
        worker.start()
        job.look(worker)
    worker.exit(-9)
    assert job.end() == shards("2" if is_whole else "0")
    assert job.files("incomplete/gpu1").keys() == (set() if is_whole else set(SHARDS))


def test_an_interrupted_new_folder_does_not_keep_the_one_before_it_away(job, worker):
    worker.save("5", "at-5/model.bin", "at-5/optimizer.pt")
    worker.write("10", "at-10/model.bin")
    worker.exit(-9)
    assert job.end() == {"at-5/model.bin": "5", "at-5/optimizer.pt": "5"}


def test_a_last_save_may_be_as_short_as_an_earlier_one(job, worker):
    worker.save("0", "last.pt")
    worker.save("1", "last.pt", "best.pt")
    worker.write("2", "last.pt")
    worker.exit(-9)
    assert job.end() == {"last.pt": "2", "best.pt": "1"}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "save"), [("last.pt", torch.save), ("model.safetensors", save_file)])
@pytest.mark.parametrize("length", [0, 20, -30, None])
def test_a_half_written_file_never_replaces_a_whole_one(job, worker, name, save, length):
    worker.save("whole", name)
    job.look(worker)
    path = worker.project / name
    save({"weight": torch.ones(100)}, path)
    path.write_bytes(path.read_bytes()[:length])
    worker.exit(-9)
    assert (job.end()[name] == "whole") == (length is not None)


def test_steps_do_not_divide_what_another_thread_saves(job, worker, monkeypatch):
    for name in SHARDS[:3]:
        monkeypatch.setattr(save_tracker, "BACKGROUND_PAUSE_S", 0.0 if name == SHARDS[2] else 1000.0)
        assert not job.look(worker)
        thread = threading.Thread(target=worker.write, args=("0", name))
        thread.start()
        thread.join()
        worker.step()
    assert len(job.look(worker)) == 3


@pytest.mark.slow
def test_a_launcher_that_dies_at_any_rename_leaves_no_mixture(job, worker, monkeypatch):
    class Killed(BaseException):
        pass

    def replace(path, target):
        if next(renames) == fatal:
            raise Killed
        os.replace(path, target)

    worker.save("first", *SHARDS)
    job.look(worker)
    for fatal in itertools.count():
        worker.save(str(fatal), *SHARDS)
        renames = itertools.count()
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", replace)
            try:
                job.look(worker)
                break
            except Killed:
                assert len({text for name, text in job.files().items() if name in SHARDS}) <= 1
        swap.finish(job.launch.folder)
        assert job.files() in (shards("first"), shards(str(fatal)))
    assert fatal > 2 * len(SHARDS)
    assert job.files() == shards(str(fatal))


def test_a_file_that_is_overwritten_during_each_transfer_comes_as_a_copy(job, worker, monkeypatch):
    monkeypatch.setattr(finished_files, "LARGE_BYTES", 1)
    epochs = itertools.count()
    job.on_read = lambda: worker.save(str(next(epochs)), *SHARDS)
    job.on_read()
    assert [job.look(worker), job.look(worker)] == [{}, shards("1")]


def test_open_logs_come_but_no_other_open_file_and_nothing_of_a_dead_script(job, worker):
    names = ["metrics.csv", "progress", "state.json", "table.bin"]
    files = [(worker.project / name).open("w") for name in names]
    for count in (1, 2):
        for file in files:
            print("row", file=file, flush=True)
        worker.step()
        assert job.look(worker) == dict.fromkeys(names[:2], "row\n" * count)
    for file in files:
        file.close()
    worker.exit(-9)
    assert len(job.look(worker)) == 2


def test_a_file_that_changes_in_every_step_holds_no_checkpoint_back(job, worker, monkeypatch):
    worker.save("0", "last.pt")
    worker.write("0", "losses.pkl")
    monkeypatch.setattr(finished_files, "STEP_WAIT_S", 100.0)
    monkeypatch.setattr(finished_files.time, "sleep", lambda _: (worker.step(), worker.write("1", "losses.pkl")))
    assert job.look(worker) == {"last.pt": "0"}


def test_a_deleted_checkpoint_stays_here_until_its_successor_has_arrived(job, worker):
    worker.save("1", "out/at-1/a.bin")
    job.look(worker)
    job.attach()
    shutil.rmtree(worker.project / "out/at-1")
    worker.save("1", "scores/latest.npz")
    job.look(worker)
    assert "out/at-1/a.bin" in job.look(worker)
    worker.save("2", "out/at-2/a.bin")
    assert job.look(worker).keys() == {"out/at-2/a.bin", "scores/latest.npz"}


@pytest.mark.parametrize("change", [Path.touch, lambda path: path.chmod(0o664)])
def test_new_metadata_does_not_stop_a_file(job, worker, change):
    for epoch in "01":
        worker.save(epoch, "last.pt")
        assert job.look(worker) == {"last.pt": epoch}
        worker.tick()
        change(job.root / "last.pt")
    worker.write("2", "last.pt")
    worker.exit(0)
    assert (job.end("gpu1"), job.files("replaced")) == ({"last.pt": "2"}, {})


def test_an_edited_shard_keeps_its_checkpoint_and_the_user_is_told_at_once(job, worker):
    worker.save("0", *SHARDS)
    job.look(worker)
    worker.save("1", *SHARDS)
    (job.root / SHARDS[0]).write_text("x")
    assert job.look(worker) == shards("0") | {SHARDS[0]: "x"}
    assert f"{SHARDS[0]} changed here" in job.said


def test_results_for_a_large_disk_need_no_room_on_the_projects(job, worker, monkeypatch):
    large = job.root / "best"
    large.mkdir()
    monkeypatch.setattr(room, "_disk_of", lambda path: int(path.is_relative_to(large)))
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1e12 * path.is_relative_to(large)))
    worker.save("0", *SHARDS)
    assert job.look(worker) == shards("0")
    worker.save("1", *SHARDS)
    worker.exit(-9)
    assert (job.end(), job.files("replaced")) == (shards("1"), shards("0"))
    assert (job.ours / "replaced" / SHARDS[0]).resolve().is_relative_to(large)


def test_the_mirror_says_when_it_stands_still_and_when_it_goes_on(job, worker, monkeypatch):
    monkeypatch.setattr(mirror, "STALLED_S", 0.0)
    worker.mark(marks.CATCHING_UP)
    job.look(worker)
    job.look(worker)
    worker.mark(marks.CAUGHT_UP)
    job.look(worker)
    stalled, resumed = job.lines
    assert ("is catching up" in stalled, "arrive here again" in resumed) == (True, True)
