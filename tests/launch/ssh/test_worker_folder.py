"""What a worker's folder on a machine holds at the start of each launch, and what counts as written there."""

from __future__ import annotations

import shutil

import pytest

from anabranch.launch.hook import marks
from anabranch.launch.ssh.outputs import returned
from anabranch.launch.ssh.plan import project
from anabranch.launch.ssh.remote import folder, inventory

LARGE = 2 * project.MAX_COPIED_FILE_BYTES


def write(root, *names, size=1):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"x" * size)


class Worker:
    def __init__(self, root, place):
        self.root = root
        self.place = str(place)
        self.project = place / folder.PROJECT

    def start(self, launch, *arguments, sends_outputs=False, **options):
        """Do what the launcher does, and return the files that cross the link."""
        files = project.choose(self.root, ["python", *arguments]).model_dump()
        if sends_outputs:
            files["placeholders"] = []
        self.found = folder.prepare(self.place, launch, files, **options)
        for name in self.found["needed"]:
            shutil.copy(self.root / name, self.project / name)
        if self.found["is_new"]:
            folder.receive(self.place, files, {})
            folder.seal(self.place, launch)
        else:
            folder.amend(self.place, {name: files["files"][name] for name in self.found["needed"]}, {})
        return self.found["needed"]

    def join(self):
        marks.note_join(self.place)

    def files(self):
        return {str(path.relative_to(self.project)) for path in self.project.rglob("*") if path.is_file()}


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setattr(folder.overlay, "create", lambda *_: None)
    monkeypatch.setattr(folder, "LARGE_DOWNLOAD_BYTES", LARGE)
    write(root := tmp_path / "laptop", "train.py")
    (root / ".gitignore").write_text("data/\ncache/\nout/\n.gitignore\n")
    return Worker(root, tmp_path / "machine" / "gpu0")


def test_a_new_launch_starts_from_exactly_the_projects_files(worker):
    write(worker.root, "edited here", "overwritten there", "lib/removed")
    assert len(worker.start("1")) == 4
    worker.join()
    write(worker.project, "overwritten there", "out/model", "__pycache__/a.pyc", ".venv/pyvenv.cfg", size=2)
    assert inventory.written(worker.place) == {"overwritten there": (2, False), "out/model": (2, False)}
    assert worker.start("1") == []
    assert "out/model" in worker.files(), "a restarted worker keeps its checkpoints"
    shutil.rmtree(worker.root / "lib")
    write(worker.root, "edited here", size=2)
    assert worker.start("2", "../laptop/train.py", "../store") == ["edited here", "overwritten there"]
    assert {one.name for one in worker.project.iterdir()} == {"train.py", "edited here", "overwritten there"}


def test_the_workers_of_a_machine_share_what_has_crossed_the_link(worker):
    write(worker.root, "rows", "log")
    worker.start("1")
    write(worker.project, "log", size=2)
    second = Worker(worker.root, worker.project.parents[1] / "gpu1")
    assert second.start("1") == ["log"]
    assert second.files() == {"train.py", "rows", "log"}


@pytest.mark.parametrize(
    ("change", "kept"),
    [
        (lambda root: None, {"data/large", "cache/small"}),
        (lambda root: shutil.rmtree(root / "cache"), {"data/large"}),
        (lambda root: (root / "cache/small").unlink(), {"data/large"}),
        (lambda root: write(root, "data/other"), {"cache/small"}),
    ],
)
def test_downloads_stay_until_the_user_changes_their_counterpart(worker, change, kept):
    worker.start("1")
    write(worker.project, "data/large", "out/tokenizer", size=LARGE)
    write(worker.project, "cache/small", "unseen/small")
    worker.join()
    write(worker.project, "out/model")
    write(worker.root, "cache/small")
    returned.add(worker.root, ["cache/small"])
    change(worker.root)
    worker.start("2")
    assert worker.files() == {"train.py", *kept}
    assert inventory.written(worker.place) == {}
    worker.start("3", keeps_downloads=False)
    assert worker.files() == {"train.py"}


def test_an_earlier_output_is_a_placeholder_until_it_is_needed(worker):
    write(worker.root, "out/weights", size=LARGE)
    write(worker.root, "out/state.json")
    assert worker.start("1", "--output_dir", "out") == ["out/state.json", "train.py"]
    assert marks.is_placeholder(worker.project / "out/weights")
    shutil.copy(worker.project / "out/weights", worker.project / "backup")
    assert worker.start("1", "--output_dir", "out", sends_outputs=True) == ["out/weights"]
    assert (worker.project / "out/weights").stat().st_size == LARGE
    assert inventory.written(worker.place) == {}


def test_an_output_folder_that_cannot_be_written_is_found(worker, monkeypatch):
    monkeypatch.setattr(folder.os, "access", lambda path, _: path != worker.root.parent)
    worker.start("1", f"--output_dir={worker.root.parent}/runs/first", "--log_dir", "../logs")
    assert worker.found["unwritable"] == [f"{worker.root.parent}/runs/first"]
