"""On which machines the command of --at-end runs, and what comes here before it."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace

import pytest

from anabranch.hook import marks
from anabranch.hook.file_wrappers import FileWrappers
from anabranch.launch.ssh.connection.subprocesses import output_of
from anabranch.launch.ssh.machines import occupation
from tests.support.network.stand_in_fleet import AT_END, EPOCHS, Fleet, newest_epoch


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    return Fleet(tmp_path, monkeypatch)


def test_it_runs_once_on_each_used_machine_and_on_no_other(fleet):
    fleet.boxes["gpu2"].is_full = True
    assert fleet.launch(at_end=AT_END) == 0
    assert fleet.ended == ["gpu1"]
    assert not (fleet.project / ".anabranch/1/host").exists(), "the script was seen to save its model"


def test_a_machine_with_another_launch_keeps_running_and_that_is_no_failure(fleet):
    fleet.boxes["gpu2"].has_other_launch = True
    assert fleet.launch(on=["gpu2"], at_end=AT_END) == 0
    assert not fleet.ended


def test_the_files_of_another_project_keep_a_machine_running_only_while_it_has_them(fleet, monkeypatch):
    fleet.on_stage = lambda stage: fleet.kill_launcher() if stage == "trained" else None
    fleet.launch(on=["gpu1"])
    fleet.on_stage = lambda stage: None
    first = fleet.project
    fleet.project = first.with_name("second")
    fleet.project.mkdir()
    assert fleet.launch(on=["gpu1"], at_end=AT_END) == 0
    assert not fleet.ended
    assert f"{first}/.anabranch/1" in fleet.said
    fleet.boxes["gpu1"].wipe()  # The name now belongs to a new rented machine.
    assert fleet.launch(on=["gpu1"], at_end=AT_END) == 0
    assert fleet.ended == ["gpu1"]


def test_a_model_outside_the_project_stays_there_unless_its_machine_is_given_up(fleet):
    fleet.outside = "scratch"
    assert fleet.launch(on=["gpu1"]) == 0
    assert f"gpu1 still has files outside the project (in {fleet.boxes['gpu1'].path}/scratch)" in fleet.said
    assert newest_epoch(fleet.project, "model.pt") == 0
    assert fleet.launch(on=["gpu2"], at_end=AT_END) == 0
    assert fleet.ended == ["gpu2"]
    assert newest_epoch(fleet.project / ".anabranch/2/outside/gpu2", "model.pt") == EPOCHS
    assert fleet.attach() == 0
    assert newest_epoch(fleet.project / ".anabranch/1/outside/gpu1", "model.pt") == EPOCHS


def test_the_hosts_model_is_kept_if_nobody_has_seen_the_script_save(fleet, monkeypatch):
    monkeypatch.setattr(marks, "add_save_folder", lambda *_: None)
    fleet.outside = "scratch"
    assert fleet.launch(on=["gpu1"], host_on="gpu1", at_end=AT_END) == 0
    assert fleet.ended == ["gpu1"]
    assert newest_epoch(fleet.project / ".anabranch/1/host", "*.host") == EPOCHS


def test_it_waits_for_the_attach_that_fetches_the_results(fleet):
    def fill_disk(stage):
        fleet.is_laptop_full = fleet.is_laptop_full or stage == "fetch"

    fleet.on_stage = fill_disk
    assert fleet.launch(on=["gpu1"], at_end=AT_END) == 2
    assert "this machine has no room" in fleet.said
    assert not fleet.ended
    fleet.on_stage = lambda stage: None
    fleet.is_laptop_full = False
    fleet.boxes["gpu1"].is_full = True
    assert fleet.attach() == 0
    assert fleet.ended == ["gpu1"]
    assert newest_epoch(fleet.project, "model.pt") == EPOCHS


def test_a_wrapped_function_still_shows_its_parameters(tmp_path):
    module = SimpleNamespace(__name__="torch.serialization", load=lambda f, weights_only=True: f)
    FileWrappers(str(tmp_path)).watch_library(module)
    assert module.load.__code__.co_varnames == ("f", "weights_only")


def test_only_saves_since_the_training_are_noted(tmp_path):
    module = SimpleNamespace(__name__="torch.serialization", save=lambda obj, f: obj)
    FileWrappers(str(tmp_path)).watch_library(module)
    module.save(1, tmp_path / "cache/features.pt")
    marks.add(str(tmp_path), marks.JOINED)
    assert module.save(2, tmp_path / "by name/model.pt") == 2
    module.save(3, f=SimpleNamespace(name=f"{tmp_path}/open file/model.pt"))
    module.save(4, object())
    assert marks.read_save_folders(str(tmp_path)) == [f"{tmp_path}/by name", f"{tmp_path}/open file"]


@pytest.mark.filterwarnings("ignore:`torch.jit")
def test_a_saved_torchscript_model_is_noted(tmp_path, monkeypatch):
    import torch

    for kind in (torch.jit.ScriptModule, torch.jit.RecursiveScriptModule):
        monkeypatch.setattr(kind, "save", kind.save)
    FileWrappers(str(tmp_path)).watch_library(torch.jit._script)
    marks.add(str(tmp_path), marks.JOINED)
    # Only older releases of torch offer these as `torch.jit.trace` and `torch.jit.save`.
    traced = torch.jit._trace.trace(torch.nn.Tanh(), torch.ones(1))
    torch.jit._serialization.save(traced, tmp_path / "model.pt")
    assert marks.read_save_folders(str(tmp_path)) == [str(tmp_path)]


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="this needs a host name of its own")
async def test_a_machine_reports_other_launches_but_not_its_own(tmp_path):
    """The test's processes get their own host name, which hides the launches of other tests from them."""
    for name in ("own/worker", "other"):
        (tmp_path / name).mkdir(parents=True)

    async def read(folder):
        async def run(script):
            worker = f"(cd {folder} && exec sh -c 'echo; read line' -m anabranch $VERB -- python)"
            beside = (
                f'VERB=launch; mkfifo pipe; {worker} <>pipe | {{ read started; sh -c "$0"; echo >pipe; }}; rm pipe'
            )
            _, output, _ = await output_of("unshare", "--uts", "sh", "-c", beside, script, cwd=tmp_path)
            return output

        machine = SimpleNamespace(shell=SimpleNamespace(run=run), worker_path=lambda _: f"{tmp_path}/own/")
        return await occupation.read(machine, [f"{tmp_path}/gone", f"{tmp_path}/other"])

    found = await read("own/worker")
    assert (found.has_other_launch, found.existing_paths) == (False, [f"{tmp_path}/other"])
    assert (await read("other")).has_other_launch
