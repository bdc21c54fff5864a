"""Which launch folders `anabranch attach` follows, and whose code it runs."""

from __future__ import annotations

import runpy
import shutil
import sys

import numpy as np
import pytest
from typer.testing import CliRunner

from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.launch.ssh import preparation, release
from anabranch.launch.ssh.display import status_page
from anabranch.launch.ssh.holdings import MachineHolding
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.launch.ssh.packaging import local_environment
from anabranch.launch.ssh.packaging.named_paths import Inputs, NamedPath
from tests.support.local_environments import environment

OLD_RELEASE = [("anabranch/__init__.py", b""), ("anabranch/__main__.py", b"print('the old release')")]


class HandedOver(Exception):
    pass


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A project with a detached launch of another release."""
    root = tmp_path / "project"
    root.mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(local_environment, "find", lambda *_: environment())
    monkeypatch.setattr(release, "_files", lambda: OLD_RELEASE)
    plan = LaunchRecord(command=["python", "train.py"], machines={"a": "me@a"}, is_detached=True)
    preparation.begin(root, plan, lambda _: None).unlock()
    monkeypatch.setattr(release, "_files", list)

    def execve(_, command, variables):
        raise HandedOver(command[-3:], variables["PYTHONPATH"].partition(":")[0])

    monkeypatch.setattr(release.os, "execve", execve)
    return root


def attach(monkeypatch, folder, *words):
    monkeypatch.chdir(folder)
    CliRunner().invoke(app, ["attach", *words], catch_exceptions=False)


def test_a_launch_is_handed_over_to_exactly_the_files_of_its_release(project, monkeypatch):
    (planted := project / ".anabranch/1/snapshot/anabranch/sitecustomize.py").parent.mkdir()
    planted.touch()
    with pytest.raises(HandedOver) as raised:
        attach(monkeypatch, project, "--stop")
    arguments, folder = raised.value.args
    assert arguments == ["attach", "1", "--stop"]
    files = [path for path in (project / folder).rglob("*") if path.is_file() and path.stem != "ml_dtypes"]
    assert sorted((str(path.relative_to(folder)), path.read_bytes()) for path in files) == OLD_RELEASE


def test_an_earlier_release_can_import_the_package_that_this_one_no_longer_installs(project, monkeypatch):
    monkeypatch.setitem(sys.modules, "ml_dtypes", None)
    with pytest.raises(HandedOver) as raised:
        attach(monkeypatch, project)
    bfloat16 = runpy.run_path(f"{raised.value.args[1]}/ml_dtypes.py")["bfloat16"]
    with pytest.raises(TypeError):
        np.empty(1, bfloat16)


def test_a_running_launch_comes_before_a_later_one_that_has_only_files_left(project, monkeypatch):
    later = LaunchFolder.create(project)
    left = MachineHolding(kind="outside", machine="a", address="me@a", folder="a", paths=["/scratch/model.pt"])
    later.store(LaunchRecord(command=["python"], state="finished", holdings=[left]))
    later.unlock()
    with pytest.raises(HandedOver) as raised:
        attach(monkeypatch, project, "--stop")
    assert raised.value.args[0] == ["attach", "1", "--stop"]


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
    assert isinstance(add("b").exception, HandedOver), "there is nothing to approve yet"
    [launch] = LaunchFolder.all_in(project)
    launch.store(launch.record().model_copy(update=in_plan))
    launch.store(launch.project().model_copy(update={"inputs": inputs}))
    refused = add("b")
    assert "--trust approves it" in str(refused.exception)
    assert shown in refused.output
    assert isinstance(add("b", "--trust").exception, HandedOver)
    assert isinstance(add("b").exception, HandedOver)
    assert isinstance(add("b,c").exception, UsageError)


def test_a_replaced_archive_is_not_run(project, monkeypatch):
    release.pack(project / ".anabranch/1/snapshot/anabranch.tar")
    with pytest.raises(UsageError, match="not the archive"):
        attach(monkeypatch, project)


def test_a_copied_launch_folder_needs_trust(project, monkeypatch):
    clone = shutil.copytree(project, project.with_name("clone"))
    plan = LaunchFolder.all_in(clone)[0].record()
    # The file system's clock may not have moved since the original was made.
    LaunchFolder.all_in(clone)[0].store(plan.model_copy(update={"began_ns": plan.began_ns - 1}))
    with pytest.raises(UsageError, match=r"has not made .*me@a.*--trust"):
        attach(monkeypatch, clone)
    with pytest.raises(HandedOver):
        attach(monkeypatch, clone, "--trust")


def test_a_launch_stays_the_users_if_its_project_is_renamed_or_its_files_are_touched(project, monkeypatch):
    renamed = project.rename(project.with_name("renamed"))
    with pytest.raises(HandedOver):
        attach(monkeypatch, renamed)
    monkeypatch.chdir(project.parent)
    renamed.rename(project)
    (project / ".anabranch/1/began").unlink()
    with pytest.raises(HandedOver):
        attach(monkeypatch, project)


def test_a_launch_is_found_from_a_subfolder_of_its_repository(project, monkeypatch):
    (project / ".git").mkdir()
    (project / "trainer").mkdir()
    with pytest.raises(HandedOver):
        attach(monkeypatch, project / "trainer")
    assert str(LaunchFolder.all_in(project)[0]) == "../.anabranch/1"


def test_the_host_is_told_the_launchs_folder_from_the_projects_top(project, monkeypatch):
    (project / "trainer").mkdir()
    monkeypatch.chdir(project / "trainer")
    [folder] = LaunchFolder.all_in(project)
    description = status_page.LaunchDescription(folder, folder.record(), list, list, lambda: None)
    assert description.announcement().launch_folder == ".anabranch/1"
