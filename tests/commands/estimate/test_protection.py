"""A brief run changes neither the user's files, nor a service, nor a later launch."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from anabranch.commands.estimate import caches, linked_copy, protection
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
mlflow.MlflowClient().create_registered_model("mine")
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
    for variable in ("HF_HOME", "TORCH_HOME", "XDG_CACHE_HOME", *caches.by_variable()):
        monkeypatch.delenv(variable, raising=False)
    return Path.cwd()


def run_without_landlock(code, folder, variables=()):
    folder.mkdir()
    with protection.surroundings(folder, []) as found:
        run = BriefRun(str(folder), "", os.getpid(), found.writable, os.getcwd())
        paths = {"PYTHONPATH": os.pathsep.join([str(STARTUP), *sys.path])}
        environment = os.environ | dict(variables) | found.variables | run.as_variables() | paths
        command = [sys.executable, "-c", code]
        subprocess.run(command, cwd=found.start, env=environment, check=True, timeout=4 * PATIENCE_S)


@pytest.mark.processes
@pytest.mark.parametrize("limit", ["", "MAX_FILE_BYTES", "MAX_FOLDER_ENTRIES"])
def test_a_script_sees_its_own_changes_and_the_user_none(project, tmp_path, monkeypatch, limit):
    if limit:  # The copy then has links in place of the files, or of the folders.
        monkeypatch.setattr(linked_copy, limit, 0)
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


@pytest.mark.processes
def test_other_programs_and_imports_find_what_the_script_has_written(project, tmp_path):
    code = """
import multiprocessing.connection, os
os.makedirs("cache")
with open("cache/generated.py", "w") as file:
    file.write("VALUE = 7")
from cache.generated import VALUE
assert os.statvfs("cache") and os.system("grep -q 7 cache/generated.py && echo y > log.txt") == 0
assert open("log.txt").read() == "y\\n"
multiprocessing.connection.Listener(family="AF_UNIX").close()
"""
    before = contents(project.parent)
    run_without_landlock(code, tmp_path / ("long" * 20))
    assert contents(project.parent) == before


def is_writable(path, found):
    return any(path.is_relative_to(folder) for folder in found.writable)


@pytest.fixture
def run_folder(tmp_path):
    (tmp_path / "run").mkdir()
    return tmp_path / "run"


@pytest.mark.parametrize("variable", ["HF_HOME", "TORCH_HOME", "XDG_CACHE_HOME", *caches.by_variable()])
def test_a_model_beside_a_cache_is_protected(project, tmp_path, run_folder, monkeypatch, variable):
    scratch = tmp_path / "scratch"
    write(scratch, "runs/first/best.pt")
    before = contents(scratch)
    monkeypatch.setenv(variable, str(scratch))
    with protection.surroundings(run_folder, []) as found:
        assert not is_writable(scratch / "runs/first/best.pt", found)
    assert contents(scratch) == before


def test_only_the_libraries_own_folders_of_the_usual_cache_are_open(project, tmp_path, run_folder):
    cache = tmp_path / "home/.cache"
    names = ["whisper/tiny.pt", "nanochat/model.pt", "huggingface/lerobot/model.pt"]
    write(cache, *names)
    with protection.surroundings(run_folder, []) as found:
        assert [name for name in names if is_writable(cache / name, found)] == ["whisper/tiny.pt"]
        assert is_writable(cache / "huggingface/hub/models--new", found)


@pytest.mark.parametrize(("output", "is_open"), [("elsewhere", True), ("scratch/new", False)])
def test_a_cache_is_copied_if_the_command_writes_into_it(project, tmp_path, run_folder, monkeypatch, output, is_open):
    scratch = tmp_path / "scratch"
    write(scratch, "models--base/model.safetensors")
    monkeypatch.setenv("HF_HUB_CACHE", str(scratch))
    words = ["--model", f"{scratch}/models--base", f"--output_dir={tmp_path / output}"]
    with protection.surroundings(run_folder, words) as found:
        assert is_writable(scratch, found) == is_open
        seen = Path(found.variables.get("HF_HUB_CACHE", scratch))
        assert is_writable(seen, found)
        assert (seen / "models--base/model.safetensors").read_text() == "x"


def test_a_cache_that_contains_the_project_is_protected(project, run_folder, monkeypatch):
    monkeypatch.setenv("HF_DATASETS_CACHE", str(project.parent))
    with protection.surroundings(run_folder, [f"--out={project}/out"]) as found:
        assert not is_writable(project, found)
        assert found.arguments == [f"--out={found.start}/out"]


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
    first.folder.store(first.record.model_copy(update={"state": "training"}))
    before = contents(first.folder.path)
    assert planned(project, options=["--estimate"]).record.place != first.record.place
    assert contents(first.folder.path) == before
    assert planned(project).record.id == first.record.id
