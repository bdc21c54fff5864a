"""What a worker's folder on a machine holds at the start of each launch, and what counts as written there."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from anabranch.hook import guards, marks
from anabranch.hook.file_stamps import stamp
from anabranch.launch.ssh.packaging import project, returned
from anabranch.launch.ssh.remote import folder, inventory
from tests.support.placed_worker import Worker

LARGE = 2 * project.MAX_COPIED_FILE_BYTES


def write(root, *names, size=1):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(b"x" * size)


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
    assert worker.written() == {"overwritten there": (2, False), "out/model": (2, False)}
    assert worker.start("1") == []
    assert "out/model" in worker.files(), "a restarted worker keeps its checkpoints"
    shutil.rmtree(worker.root / "lib")
    write(worker.root, "edited here", size=2)
    assert worker.start("2", "../laptop/train.py", "../store") == ["edited here"]
    assert (worker.project / "overwritten there").read_bytes() == b"x"
    assert {one.name for one in worker.project.iterdir()} == {"train.py", "edited here", "overwritten there"}


def test_the_workers_of_a_machine_share_what_has_crossed_the_link(worker):
    write(worker.root, "log")
    write(worker.root, "rows", size=LARGE)
    worker.start("1")
    write(worker.project, "log", size=2)
    second = Worker(worker.root, worker.project.parents[1] / "gpu1")
    assert second.start("1") == []
    assert (second.project / "log").read_bytes() == b"x"
    assert (second.project / "rows").samefile(worker.project / "rows")
    assert worker.written().keys() == {"log"}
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
    assert worker.written() == {}
    worker.start("3", keeps_downloads=False)
    assert worker.files() == {"train.py"}


@pytest.mark.parametrize("arguments", [(), ("--length=64",)], ids=["other data", "other command"])
def test_a_cache_that_only_the_machine_has_is_made_again_after_a_change(worker, arguments):
    write(worker.root, "data/both", "cache/other")
    worker.start("1")
    write(worker.project, "data/both", "cache/features", size=LARGE)
    worker.join()
    worker.start("2")
    assert {"data/both", "cache/features"} <= worker.files()
    write(worker.root, *([] if arguments else ["rows.csv"]))
    worker.start("3", *arguments)
    assert worker.files() - {"rows.csv"} == {"train.py", "data/both"}
    assert (worker.project / "cache").is_dir()


def test_an_earlier_output_is_a_placeholder_until_it_is_needed(worker):
    write(worker.root, "out/weights", size=LARGE)
    write(worker.root, "out/state.json")
    assert worker.start("1", "--output_dir", "out") == ["out/state.json", "train.py"]
    assert marks.is_placeholder(worker.project / "out/weights")
    shutil.copy(worker.project / "out/weights", worker.project / "backup")
    assert worker.start("1", "--output_dir", "out", sends_outputs=True) == ["out/weights"]
    assert (worker.project / "out/weights").stat().st_size == LARGE
    assert worker.written() == {}


def test_a_model_card_that_stays_at_home_can_be_rewritten(tmp_path, monkeypatch):
    halts = []
    monkeypatch.setattr(guards, "_halt", lambda _folder, mark, _reason: halts.append(mark))
    for name, expected in (("README.md", []), ("adapter_model.bin", [marks.NEEDS_OUTPUTS])):
        (tmp_path / name).write_bytes(marks.NAME_ONLY)
        guards.check_file(str(tmp_path), tmp_path / name, "r")
        assert halts == expected
    assert (tmp_path / "README.md").read_text() == ""


def test_an_output_folder_that_cannot_be_written_is_found(worker, monkeypatch):
    monkeypatch.setattr(folder.os, "access", lambda path, _: path != worker.root.parent)
    worker.start("1", f"--output_dir={worker.root.parent}/runs/first", "--log_dir", "../logs")
    assert worker.found["unwritable"] == [f"{worker.root.parent}/runs/first"]


def test_a_shared_file_that_compiled_code_has_changed_is_sent_again(worker):
    write(worker.root, "rows", size=LARGE)
    worker.start("1")
    (worker.project / "rows").write_bytes(b"y" * LARGE)
    assert worker.start("2") == ["rows"]
    assert (worker.project / "rows").read_bytes() == b"x" * LARGE


def test_only_the_new_end_of_a_file_crosses_the_link_and_the_store_drops_what_the_project_has(worker):
    write(worker.root, "rows", "private", size=LARGE)
    worker.start("1")
    write(worker.root, "rows", size=LARGE + 5)
    (worker.root / "private").unlink()
    worker.start("2")
    assert worker.uploaded_bytes < 1000
    assert (worker.project / "rows").read_bytes() == (worker.root / "rows").read_bytes()
    assert sum(path.stat().st_size >= LARGE for path in Path(worker.store).rglob("*")) == 1
    (worker.root / "rows").write_bytes(b"y" * LARGE)
    worker.start("3")
    assert (worker.project / "rows").read_bytes() == b"y" * LARGE


def test_the_folder_of_an_earlier_release_gives_its_results_and_keeps_its_data(worker):
    write(worker.root, "rows", size=LARGE)
    write(worker.project, "rows", "model", size=LARGE)
    stamps = [stamp((top / "rows").stat()) for top in (worker.root, worker.project)]
    state = {"launch": "1", "files": {"rows": stamps}, "baseline": {"rows": stamps[1]}, "sealed_ns": 1}
    Path(worker.place, folder.SENT).write_text(json.dumps(state))
    assert inventory.take(worker.place, "1", "", [])["files"].keys() == {"model"}
    assert worker.start("2") == ["train.py"]
    assert worker.files() == {"train.py", "rows"}
