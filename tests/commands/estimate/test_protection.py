"""A brief run changes neither the user's files, nor a service, nor a later launch."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from anabranch.commands.estimate import protection
from anabranch.errors import UsageError
from anabranch.hook.brief.brief_run import BriefRun
from anabranch.hook.options import STARTUP
from anabranch.launch.local import write_limits
from anabranch.launch.ssh.host.host_lookup import newest_launch
from tests.support.planned_launch import planned, write
from tests.support.wait import PATIENCE_S
from tests.support.wandb_server import wandb_server

CHANGES = """
import os, shutil, sqlite3, tempfile
from pathlib import Path

outside = Path("../outside").resolve()
os.symlink(outside / "old.pt", "latest.pt")
os.symlink(outside, "latest")
os.symlink(outside, f"{tempfile.gettempdir()}/link")
for path in ("best.pt", outside / "a.pt", "linked/b.pt", "12:30.pt", "latest.pt", "latest/c.pt",
             f"{tempfile.gettempdir()}/link/d.pt"):
    assert Path(path).read_text() == "x", path
    Path(path).write_text("new")
    assert Path(path).read_text() == "new", path
with open("log.txt", "a") as log:
    log.write("y")
assert Path("log.txt").read_text() == "xy"
shutil.move(tempfile.mkstemp()[1], "log.txt")
os.replace("out/1.pt", "out/2.pt")
shutil.rmtree("out")
os.remove("latest/e.pt")
os.remove("latest")
os.remove("linked")
assert not os.path.lexists("linked") and os.path.islink("latest.pt")
os.makedirs("out/run")
assert os.listdir("out") == ["run"]
os.chdir("out/run")
assert Path("../../kept.txt").read_text() == "x"
Path("../../kept.txt").write_text("new")
sqlite3.connect("study.db").execute("create table trials (loss)")
"""
SERVICES = """
import os, huggingface_hub, mlflow, wandb

wandb.init(project="project", mode="online").log({"loss": 1})
mlflow.set_tracking_uri(os.environ["HF_ENDPOINT"])
mlflow.set_experiment("mine")
with mlflow.start_run():
    mlflow.log_metric("loss", 1)
name = huggingface_hub.create_repo("model", exist_ok=True).repo_id
assert huggingface_hub.upload_folder(repo_id=name, folder_path=".", run_as_future=True).done()
huggingface_hub.HfApi().upload_file(repo_id=name, path_or_fileobj=b"", path_in_repo="a")
"""


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.fixture
def project(tmp_path, monkeypatch):
    write(tmp_path / "user/project", "best.pt", "12:30.pt", "log.txt", "kept.txt", "out/1.pt", "train.py")
    write(tmp_path / "user/outside", "old.pt", *(f"{name}.pt" for name in "abcde"))
    monkeypatch.chdir(tmp_path / "user/project")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return Path.cwd()


def run_without_landlock(code, folder, variables=()):
    folder.mkdir()
    run = BriefRun(str(folder), "", os.getpid(), protection.writable(folder, ""), os.getcwd())
    paths = {"PYTHONPATH": os.pathsep.join([str(STARTUP), *sys.path])}
    environment = os.environ | dict(variables) | protection.variables(folder) | run.as_variables() | paths
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=4 * PATIENCE_S)


@pytest.mark.processes
def test_a_script_sees_its_own_changes_and_the_user_none(project, tmp_path):
    (project / "linked").symlink_to("../outside")
    before = contents(project.parent)
    run_without_landlock(CHANGES, tmp_path / "run")
    assert contents(project.parent) == before


@pytest.mark.release
@pytest.mark.processes
def test_no_service_gets_a_request_although_the_script_insists(project, tmp_path, monkeypatch):
    requests = []
    monkeypatch.setattr("tests.support.wandb_server.Handler.handle", lambda handler: requests.append(handler))
    with wandb_server(tmp_path) as (_, variables):
        local = {
            "HF_ENDPOINT": variables["WANDB_BASE_URL"],
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "HF_HUB_OFFLINE": "0",
        }
        run_without_landlock(SERVICES, tmp_path / "run", variables | local)
    assert not requests


def test_a_cache_that_contains_the_project_is_protected(project, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(project.parent))
    monkeypatch.setenv("TORCH_HOME", str(tmp_path / "models"))
    writable = protection.writable(tmp_path / "run", "")
    assert str(tmp_path / "models") in writable
    assert str(project.parent) not in writable


def test_without_landlock_a_shell_script_needs_a_copy(monkeypatch):
    monkeypatch.setattr(write_limits, "is_available", lambda: False)
    said = []
    with pytest.raises(UsageError, match="--on local"):
        protection.check(["./train.sh"], said.append, has_copy=False)
    protection.check(["./train.sh"], said.append, has_copy=True)
    assert "not from other programs" in said[0]


def test_an_interrupted_launch_continues_after_an_estimate(project):
    planned(project, options=["--estimate"])
    assert not newest_launch(project)
    first = planned(project)
    assert first.folder.path.name == "1"
    first.folder.store(first.plan.model_copy(update={"state": "training"}))
    before = contents(first.folder.path)
    assert planned(project, options=["--estimate"]).plan.place != first.plan.place
    assert contents(first.folder.path) == before
    assert planned(project).plan.id == first.plan.id
