"""Which launch folders `anabranch attach` follows."""

from __future__ import annotations

import shutil

import pytest
from typer.testing import CliRunner

from anabranch._version import VERSION
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.launch.ssh import controller, preparation, release
from anabranch.launch.ssh.display import status_page
from anabranch.launch.ssh.holdings import MachineHolding
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import local_environment
from anabranch.launch.ssh.packaging.named_paths import Inputs, NamedPath
from tests.support.local_environments import environment


class Attached(Exception):
    pass


def files_of(version):
    return [("anabranch/_version.py", f'"""The version."""\n\nVERSION = "{version}"\n'.encode())]


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A project with a detached launch."""
    root = tmp_path / "project"
    root.mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(local_environment, "find", lambda *_: environment())
    monkeypatch.setattr(release, "_files", lambda: files_of(VERSION))
    plan = LaunchRecord(command=["python", "train.py"], machines={"a": "me@a"}, is_detached=True)
    preparation.begin(root, plan, lambda _: None).unlock()

    def run(launch_folder, *_, **__):
        launch_folder.unlock()
        raise Attached(launch_folder.path.name)

    monkeypatch.setattr(controller, "run", run)
    return root


def attach(monkeypatch, folder, *words):
    monkeypatch.chdir(folder)
    CliRunner().invoke(app, ["attach", *words], catch_exceptions=False)


def start_with(release_files, project, monkeypatch):
    """Make it seem that these files of Anabranch have started the project's launch."""
    [launch] = LaunchFolder.all_in(project)
    with monkeypatch.context() as patch:
        patch.setattr(release, "_files", lambda: release_files)
        launch.store(launch.record().model_copy(update={"release": release.pack(launch.archive)}))
    return launch


@pytest.mark.parametrize("words", [[], ["--stop"], ["--add", "b"], ["--remove", "a"]])
def test_a_launch_that_another_release_runs_is_refused_and_left_as_it_is(project, monkeypatch, words):
    record = start_with(files_of("0.20.2"), project, monkeypatch).path / "launch.json"
    before = record.read_bytes()
    with pytest.raises(UsageError, match=r"^Anabranch 0\.20\.2 is running the launch in \.anabranch/1, and this is"):
        attach(monkeypatch, project, *words)
    assert record.read_bytes() == before


def test_a_launch_whose_release_is_unknown_is_refused(project, monkeypatch):
    start_with(files_of("0.20.2"), project, monkeypatch).archive.write_bytes(b"damaged")
    with pytest.raises(UsageError, match="another release of Anabranch is running"):
        attach(monkeypatch, project)


def test_another_checkout_of_the_same_release_attaches(project, monkeypatch):
    start_with([*files_of(VERSION), ("anabranch/edited.py", b"")], project, monkeypatch)
    with pytest.raises(Attached):
        attach(monkeypatch, project)


def test_an_archive_names_the_release_that_has_packed_it(tmp_path):
    release.pack(tmp_path / "anabranch.tar")
    assert release.version_in(tmp_path / "anabranch.tar") == VERSION


def test_a_running_launch_comes_before_a_later_one_that_has_only_files_left(project, monkeypatch):
    later = LaunchFolder.create(project)
    left = MachineHolding(kind="outside", machine="a", address="me@a", folder="a", paths=["/scratch/model.pt"])
    later.store(LaunchRecord(command=["python"], state="finished", holdings=[left]))
    later.unlock()
    with pytest.raises(Attached) as raised:
        attach(monkeypatch, project, "--stop")
    assert raised.value.args == ("1",)


@pytest.mark.parametrize(
    ("in_plan", "inputs", "shown"),
    [
        ({}, Inputs(paths=[NamedPath(path="/data/patients", origin="job.json", is_approved=True)]), "/data/patients"),
        ({"variables": {"SITE": "north"}}, Inputs(variables=["SITE"]), "SITE=north"),
        ({"variables": {"HF_TOKEN": None}}, Inputs(), "the secret HF_TOKEN"),
        ({"sent_paths": ["/project/.env"]}, Inputs(), "/project/.env"),
        ({"machines": {"local": "local"}}, Inputs(), "any secrets"),
    ],
)
def test_each_added_machine_needs_its_own_approval(project, monkeypatch, in_plan, inputs, shown):
    def add(*words):
        return CliRunner().invoke(app, ["attach", "--add", *words])

    monkeypatch.chdir(project)
    assert isinstance(add("b").exception, Attached), "there is nothing to approve yet"
    [launch] = LaunchFolder.all_in(project)
    launch.store(launch.record().model_copy(update=in_plan))
    launch.store(launch.project().model_copy(update={"inputs": inputs}))
    refused = add("b")
    assert "--trust approves it" in str(refused.exception)
    assert shown in refused.output
    assert isinstance(add("b", "--trust").exception, Attached)
    assert isinstance(add("b").exception, Attached)
    assert isinstance(add("b,c").exception, UsageError)


def test_a_copied_launch_folder_needs_trust(project, monkeypatch):
    clone = shutil.copytree(project, project.with_name("clone"))
    plan = LaunchFolder.all_in(clone)[0].record()
    # The file system's clock may not have moved since the original was made.
    LaunchFolder.all_in(clone)[0].store(plan.model_copy(update={"began_ns": plan.began_ns - 1}))
    with pytest.raises(UsageError, match=r"has not made .*me@a.*--trust"):
        attach(monkeypatch, clone)
    with pytest.raises(Attached):
        attach(monkeypatch, clone, "--trust")


def test_a_launch_stays_the_users_if_its_project_is_renamed_or_its_files_are_touched(project, monkeypatch):
    renamed = project.rename(project.with_name("renamed"))
    with pytest.raises(Attached):
        attach(monkeypatch, renamed)
    monkeypatch.chdir(project.parent)
    renamed.rename(project)
    (project / ".anabranch/1/began").unlink()
    with pytest.raises(Attached):
        attach(monkeypatch, project)


def test_a_launch_is_found_from_a_subfolder_of_its_repository(project, monkeypatch):
    (project / ".git").mkdir()
    (project / "trainer").mkdir()
    with pytest.raises(Attached):
        attach(monkeypatch, project / "trainer")
    assert str(LaunchFolder.all_in(project)[0]) == "../.anabranch/1"


def test_the_host_is_told_the_launchs_folder_from_the_projects_top(project, monkeypatch):
    (project / "trainer").mkdir()
    monkeypatch.chdir(project / "trainer")
    [folder] = LaunchFolder.all_in(project)
    description = status_page.LaunchDescription(folder, folder.record(), list, list, lambda: None)
    assert description.announcement().launch_folder == ".anabranch/1"
