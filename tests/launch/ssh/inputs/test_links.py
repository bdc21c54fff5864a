"""Without a mount namespace, a worker reaches the user's paths soundly or does not start.

The machine shares this disk, so the paths are in a home, and it gets another one.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from anabranch.hook import marks
from anabranch.hook.machine_paths import is_librarys_name
from anabranch.launch.ssh.inputs import copies
from anabranch.launch.ssh.outputs import results
from anabranch.launch.ssh.remote import links, placing
from tests.support.placed_worker import Worker
from tests.support.planned_launch import write
from tests.support.saving_workers import Job, SavingWorker


@pytest.fixture
def container(home, tmp_path, monkeypatch):
    """The machine's home."""
    arrange = placing.arrange

    def arrange_there(*arguments):
        with monkeypatch.context() as patch:
            patch.setenv("HOME", str(tmp_path / "root"))
            return arrange(*arguments)

    async def find_none(*_):
        return copies.OwnCopies()

    monkeypatch.setattr(placing, "arrange", arrange_there)
    monkeypatch.setattr(copies, "find", find_none)
    write(home, "set/1.txt", "models/notes.txt", text="the user's")
    return tmp_path / "root"


def started(worker, code, *arguments, launch="1", at=""):
    if at:
        worker = Worker(worker.root, Path(worker.place).parents[1] / at)
    write(worker.root, "train.py", text=code)
    worker.start(launch, "train.py", *arguments, trust=True)
    return worker


def test_an_old_copy_matters_only_at_a_path_in_the_code(worker, container):
    write(container, "set/1.txt", text="old")
    assert not started(worker, "", "--data_dir=~/set").refusal()
    assert "differs in 1.txt" in started(worker, 'DATA_DIR = "~/set"', launch="2").refusal()
    write(container, "set/1.txt", text="the user's")
    assert not worker.refusal()


def test_an_output_in_the_code_serves_one_worker_and_one_in_the_command_all(worker, container):
    code = 'OUTPUT_DIR = "~/models"'
    assert not started(worker, code).refusal()
    assert "another worker writes to" in started(worker, code, at="1/gpu2").refusal()
    assert not started(worker, code, "--output_dir=~/models", at="1/gpu3").refusal()


def test_no_link_takes_the_place_of_the_results_on_a_shared_disk(worker, home):
    started(worker, "", f"--output_dir={home}/new")
    there = Path(f"{worker.place}/files{home}/new")
    write(there, "model.pt")
    assert not results.are_equal(there / "model.pt", home / "new/model.pt")
    assert not worker.refusal()
    assert not os.path.lexists(home / "new")
    assert "it shares" in started(worker, f'OUTPUT_DIR = "{home}/new"', launch="2").refusal()


def test_a_launch_borrows_and_inherits_a_link_but_never_takes_it_away(worker, home, container):
    code = 'DATA_DIR = "~/set"'
    started(worker, code)
    second = started(worker, code, launch="2", at="2/gpu1")
    assert (second.refusal(), links.owner_of(container / "set")) == ("", worker.place)
    write(home, "set/2.txt")
    assert "a link of another launch" in started(worker, code, launch="3", at="3/gpu1").refusal()
    placing.remove_links(worker.place)
    assert links.owner_of(container / "set") == second.place
    placing.remove_links(second.place)
    assert not os.path.lexists(container / "set")


@pytest.mark.processes
def test_a_script_may_replace_its_linked_folder_but_not_save_through_anothers_link(worker, container):
    code = 'DATA_DIR = "~/set"'
    path = container / "set"
    started(worker, code)
    worker.run(f"import shutil; shutil.rmtree('{path}'); os.mkdir('new'); os.rename('new', '{path}')")
    assert (links.owner_of(path), os.listdir(path)) == (worker.place, [])
    second = started(worker, code, at="1/gpu2")
    assert list(links.borrowed(second.place)) == ["gpu1"]
    marks.add(worker.place, marks.RUNNING)
    second.join()
    second.run(f"open('{path}/model.pt', 'wb')", status=1)
    assert not os.listdir(path)


def test_results_come_from_behind_a_borrowed_link_and_name_the_users_paths(tmp_path, monkeypatch):
    job = Job(tmp_path, monkeypatch)
    job.launch.record.trees = ["/there/files"]
    owner = SavingWorker(job, "gpu1")
    owner.save("base: /there/files/models/base", "linked/adapter.yaml", "own.yaml")
    owner.exit(0)
    SavingWorker(job, "gpu2").exit(0)
    monkeypatch.setattr(links, "borrowed", lambda _: {"gpu1": [str(job.root / "linked")]})
    assert job.end("gpu2") == {"linked/adapter.yaml": "base: /models/base"}


def test_an_input_with_its_own_link_keeps_its_path(worker, home, container, monkeypatch):
    monkeypatch.setattr(links, "make", lambda *_: "own")
    words = [f"--model_path={home}/set", f"--output_dir={home}/models"]
    replacements = started(worker, "", *words).placing["replaced"]
    assert [placing.replaced(word, replacements) == word for word in words] == [True, False]


@pytest.mark.parametrize("name", ["unsloth_compiled_cache/a.py", "triton_cache/a.json", ".cache/miopen/a.db"])
def test_what_a_library_compiles_for_its_gpu_may_differ(name):
    assert is_librarys_name(name)


def test_code_cannot_save_by_the_projects_full_path_where_that_has_no_link(worker, container, monkeypatch):
    monkeypatch.setattr(placing, "has_own", lambda _: False)
    code = f'OUTPUT_DIR = "{worker.root}/out"'
    assert "Make that path relative" in started(worker, code, "--data_dir=~/set").refusal()


def test_a_users_folder_may_look_like_a_workers(tmp_path):
    write(tmp_path, "projects/lab/2024/me/files/train.py")
    assert not results.has_changed(tmp_path / "projects/lab/2024/me/files/model.pt", None, 0)
