"""A restarted trainer finds the files of its first start, and gets its own back once it has rejoined its job."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from anabranch.hook import earlier_files, marks, timeline
from anabranch.launch.ssh.packaging import project
from anabranch.launch.ssh.remote import folder, inventory, restart
from tests.support.placed_worker import Worker

LARGE = 2 * project.MAX_COPIED_FILE_BYTES


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def tree(worker):
    """Return the text of each file, and None for each folder."""
    paths = (worker.project / "").rglob("*")
    return {str(path.relative_to(worker.project)): path.read_bytes() if path.is_file() else None for path in paths}


def join(worker, index=0):
    earlier_files.note_needs(worker.place, needs_own_files=False)
    earlier_files.put_back_for_job(worker.place, index)
    worker.join()


def begin_afresh(worker, has_peer=False):
    return restart.begin_afresh(worker.place, worker.store, has_peer=has_peer)


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setattr(folder.overlay, "create", lambda *_: None)
    monkeypatch.setattr(folder, "LARGE_DOWNLOAD_BYTES", LARGE)
    earlier = {"out/checkpoint-2/state": "2", "out/last.ckpt": "2", "out/large.pt": "x" * LARGE}
    write(tmp_path / "laptop", {"train.py": "", **earlier})
    made = Worker(tmp_path / "laptop", tmp_path / "machine" / "gpu0")
    made.start("1", "--output_dir", "out")
    assert marks.is_placeholder(made.project / "out/large.pt")
    return made


def train(worker):
    write(worker.project, {"runs/version_0/settings": "first"})
    (worker.project / "empty").mkdir()
    join(worker)
    shutil.rmtree(worker.project / "out/checkpoint-2")
    (worker.project / "out/large.pt").unlink()
    saves = {"out/checkpoint-4/state": "4", "out/last.ckpt": "4 and more", "out/large.pt": "4"}
    write(worker.project, saves | {"runs/version_0/metrics.csv": "4"})


def test_it_starts_as_it_did_the_first_time_and_then_continues_under_its_own_names(worker):
    first = tree(worker)
    train(worker)
    for _ in range(2):  # The second start ends before it has joined.
        begin_afresh(worker)
        assert tree(worker) == first
        write(worker.project, {"runs/version_0/settings": "again"})
    join(worker)
    now = tree(worker)
    assert [now[f"out/{name}"] for name in ("checkpoint-4/state", "last.ckpt", "large.pt")] == [
        b"4",
        b"4 and more",
        b"4",
    ]
    assert now["runs/version_0/settings"] == b"again"
    assert "runs/version_0/metrics.csv" not in now, "the script writes its logs again"


@pytest.mark.parametrize("renames", range(8))
def test_every_file_comes_home_wherever_the_restart_is_cut_off(worker, monkeypatch, renames):
    train(worker)
    written = {name: text for name, text in tree(worker).items() if text is not None}
    left = iter(range(renames))

    def until_killed(rename):
        def rename_or_die(*paths):
            if next(left, None) is None:
                raise KeyboardInterrupt
            rename(*paths)

        return rename_or_die

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", until_killed(os.replace))
        patch.setattr(os, "renames", until_killed(os.renames))
        with pytest.raises(KeyboardInterrupt):
            begin_afresh(worker)
    assert inventory.take(worker.place, "1", "", [])["files"].keys() == written.keys() - {"train.py"}
    assert tree(worker).items() >= written.items()


def test_a_large_download_and_the_setup_commands_files_stay(worker):
    write(worker.project, {"built/tool": "setup"})
    (worker.project / "logs").mkdir()
    folder.seal(worker.place, "1")
    write(worker.project, {"data/rows": "x" * LARGE})
    first = tree(worker)
    join(worker)
    write(worker.project, {"logs/train.log": "1", "data/predictions": "1"})
    begin_afresh(worker)
    assert tree(worker) == first


def test_a_loop_keeps_the_checkpoint_from_which_it_resumes(worker):
    train(worker)
    earlier_files.note_needs(worker.place, needs_own_files=True)
    written = tree(worker)
    assert not begin_afresh(worker, has_peer=True)
    assert tree(worker) == written


def test_a_loop_with_a_loader_resumes_only_if_no_other_worker_has_the_job(worker):
    first = tree(worker)
    train(worker)
    earlier_files.note_needs(worker.place, needs_own_files=True, only_without_peer=True)
    written = tree(worker)
    assert not begin_afresh(worker)
    assert tree(worker) == written
    assert begin_afresh(worker, has_peer=True)
    assert tree(worker) == first


def test_a_file_stays_if_its_original_cannot_be_had(worker):
    train(worker)
    shutil.rmtree(worker.store)
    begin_afresh(worker)
    assert tree(worker)["out/last.ckpt"] == b"4 and more"


def test_a_later_stage_does_not_find_its_outputs_either(worker):
    train(worker)
    earlier_files.note_finished_job(worker.place, 0)
    write(worker.project, {"second/checkpoint": "1"})
    os.utime(worker.project / "second/checkpoint", (2**31, 2**31))
    begin_afresh(worker)
    join(worker)
    assert "out/checkpoint-4/state" in tree(worker)
    assert "second" not in tree(worker)
    join(worker, index=1)
    assert "second/checkpoint" in tree(worker)


def test_a_new_launch_gets_nothing_that_was_set_aside(worker):
    train(worker)
    begin_afresh(worker)
    worker.start("2")
    join(worker)
    assert not list(Path(worker.place).rglob("checkpoint-4"))


@pytest.mark.parametrize(
    ("earlier", "later", "result"),
    [
        ("20,0.9\n40,0.8\n60,0.", "60,0.7\n", "20,0.9\n40,0.8\n60,0.7\n"),
        ("step,top1\n20,0.9\n", "step,top1\n40,0.8\n", "step,top1\n20,0.9\n40,0.8\n"),
        ("2027-01-01 10:00:00,20\n", "2027-01-01 10:05:00,20\n2027-01-01 10:06:00,40\n", None),
        ("step,loss\n20,0.9\n", "step,loss,error\n20,0.9,\n", None),
    ],
    ids=["rows", "header", "written anew", "other columns"],
)
def test_a_table_keeps_the_rows_that_the_script_does_not_append_again(worker, earlier, later, result):
    join(worker)
    write(worker.project, {"out/table.csv": earlier, "out/rewritten.csv": earlier})
    timeline.add(worker.place, timeline.APPENDED, "out/table.csv")
    begin_afresh(worker)
    join(worker)
    write(worker.project, {"out/table.csv": later, "out/rewritten.csv": later})
    earlier_files.put_back(worker.place)
    assert (worker.project / "out/table.csv").read_text() == (result or later)
    assert (worker.project / "out/rewritten.csv").read_text() == later
