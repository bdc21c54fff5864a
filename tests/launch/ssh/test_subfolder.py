"""A command that starts in a subfolder finds the rest of its repository."""

from __future__ import annotations

import pytest

from anabranch.cli.approval import Approval
from anabranch.cli.saved_options import with_saved_options
from anabranch.launch.ssh import preparation
from anabranch.launch.ssh.packaging import command, returned
from anabranch.launch.ssh.packaging.project_folders import ProjectFolders
from tests.support.planned_launch import commit, planned, write

USUAL = {".gitignore", "network/model.py", "trainer/train.py", "trainer/new.py"}


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    root = tmp_path / "lab"
    write(root, "network/model.py", "trainer/train.py", "hidden/train.py")
    commit(root)
    (root / "hidden/train.py").unlink()
    write(root, ".gitignore", text="data/\nhidden/\n")
    commit(root)
    write(root, "trainer/new.py", "network/notes.md", "colleague/plan.md", "data/a.csv", "data/b.csv")
    return root


def test_only_tracked_and_named_files_come_from_outside_the_subfolder(root):
    launch = planned(root / "trainer", ["python", "train.py", "--root", "..", f"--top={root}"])
    assert (launch.folder.root, launch.record.subfolder, launch.files) == (root, "trainer", USUAL)
    assert "trainer/, where the script starts, and the tracked files" in launch.said
    assert "left out as untracked: ../colleague/, ../data/" in launch.said
    launch = planned(root / "trainer", ["python", "../data/a.csv", f"{root}/data/b.csv"], sent=["../colleague"])
    assert launch.files == USUAL | {"data/a.csv", "data/b.csv", "colleague/plan.md"}


def test_untracked_files_that_the_code_names_or_a_launch_has_written_are_sent_unless_git_ignores_them(root):
    (root / "trainer/train.py").write_text("defaults = '../rows/train.csv', '../data', '..', '../..'")
    write(root, "rows/train.csv", "rows/private.csv", "checkpoints/last.pt", "checkpoints/other.pt")
    returned.add(root, ["checkpoints/last.pt"])
    assert planned(root / "trainer", ["python"]).files == USUAL | {"rows/train.csv", "checkpoints/last.pt"}


def test_outputs_are_relative_to_the_top_and_those_outside_stay_as_typed(root):
    write(root.parent, "store/rows")
    words = ["python", "--output_dir", "out", "--ckpt_dir", "../ckpt", "--save", "../../far", "../../store"]
    files = planned(root / "trainer", words).folder.project()
    assert (files.outputs, files.outside_outputs) == (["ckpt", "trainer/out"], ["../../far"])
    assert files.outside_outputs_from_top() == ["trainer/../../far"]
    assert files.required == ["../store"]


def test_a_path_through_the_shells_link_is_mapped(root, monkeypatch):
    (link := root.parent / "link").symlink_to(root / "trainer")
    monkeypatch.setenv("PWD", str(link))
    launch = planned(root / "trainer", ["python", f"{link}/train.py"])
    assert command.mapped(launch.record.command[1], launch.folder.project().root_names, "/r") == "/r/trainer/train.py"


def test_some_folders_stay_projects_of_their_own(root, monkeypatch):
    def is_alone(name, is_only_this_folder=False):
        return preparation.locate(root / name, is_only_this_folder=is_only_this_folder) == ProjectFolders(root / name)

    assert is_alone("colleague")
    assert is_alone("data")
    assert is_alone("trainer", is_only_this_folder=True)
    write(root, ".git/info/exclude", text="network/")
    assert is_alone("network")
    with monkeypatch.context() as changed:
        changed.setenv("HOME", str(root))
        launch = planned(root / "trainer")
    assert launch.files == {"train.py", "new.py"}
    assert not is_alone("trainer")
    launch.record.state = "training"
    launch.folder.store(launch.record)
    assert is_alone("trainer"), "its interrupted job can be continued"


def test_the_nearest_list_of_packages_counts(root):
    def wanted(**more):
        return planned(root / "trainer", **more).record.packages.files["requirements.txt"].split()

    write(root, "requirements.txt", text="top")
    write(root, "trainer/pyproject.toml", text="[tool.ruff]")
    assert wanted() == ["top", "torch"]
    write(root, "trainer/requirements.txt", text="near")
    assert wanted() == ["near", "torch"]
    assert wanted(packages="../requirements.txt") == ["top", "torch"]


def test_the_nearest_saved_options_count_and_keep_their_meaning(root):
    def options(name):
        return with_saved_options({}, root / name, Approval(is_trusted=True), has_run=False)

    write(root, "anabranch.toml", text='on = "a"\nsend = "data"\npackages = "list.txt"\nsetup = "make"')
    found = options("trainer")
    assert (found.send, found.packages, found.setup) == (["../data"], "../list.txt", "cd ..\nmake")
    assert options("colleague").on == []
    write(root, "trainer/anabranch.toml", text='on = "b"')
    assert (options("trainer").on, options("trainer").setup) == (["b"], "")
