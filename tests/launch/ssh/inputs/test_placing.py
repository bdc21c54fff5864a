"""A script finds its files under the user's paths, on SSH machines that cannot see them and have no root."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from anabranch.hook.file_layout import FileLayout
from anabranch.launch.ssh.remote import folder, placing, view
from tests.support.documents import lines_of
from tests.support.network.machines import ROOT
from tests.support.planned_launch import planned, write

READS = """
import json, os, subprocess, sys
job_file = json.load(open(sys.argv[1]))
sizes = [len(subprocess.check_output(["cat", os.path.expanduser(path) + "/1.bin"])) for path in job_file["folders"]]
print("sizes", sizes, "in", os.getcwd())
os.makedirs(os.path.expanduser(job_file["output_dir"]))
open("sample.txt", "w").write("early")
os.replace("sample.txt", os.path.expanduser(job_file["output_dir"]) + "/sample.txt")
"""


@pytest.mark.release
@pytest.mark.long
def test_one_approval_brings_the_data_once_and_the_results_during_the_job(laptop):
    """gpu1 has the view. gpu2 allows no namespace, as a container does, and can link only within its home."""
    machines = laptop.machines
    top = laptop.project.parent
    top.chmod(0o700)
    for folder_here, size in ((top / "set", 6_000_000), (top / "beside", 5), (machines.home("laptop") / "set", 7)):
        folder_here.mkdir()
        (folder_here / "1.bin").write_bytes(os.urandom(size))
    write(machines.home("gpu1"), "set/1.bin", text="the machine's own")
    job = {"folders": [str(top / "set"), "../beside", "~/set"], "output_dir": "~/rate0.1"}
    write(laptop.project, "job.json", text=json.dumps(job))
    write(laptop.project, "train.py", text=READS + (laptop.project / "train.py").read_text())
    preview, command = lines_of(ROOT / "docs/guides/data.md")
    assert f"{top}/set (1 file, 6 MB)" in laptop.type(preview).ends()
    launch = laptop.type(command.replace(" -- ", " --trust --host-on local -- "))
    laptop.joined("gpu1", "gpu2")
    between_machines = machines.sent_between("gpu1", "gpu2")
    launch.until((machines.home("laptop") / "rate0.1/sample.txt").exists, "the sample is here")
    laptop.pace.touch()
    said = launch.ends()
    laptop.result()
    assert f"sizes [6000000, 5, 7] in {laptop.project}\n" in laptop.log("gpu1")
    assert "sizes [6000000, 5, 7]" in laptop.log("gpu2")
    assert "gpu2: it allows no mount namespace" in said
    assert between_machines > 6e6
    assert (machines.home("gpu1") / "set/1.bin").read_text() == "the machine's own"
    assert not os.path.lexists(machines.home("gpu2") / "set")
    assert json.loads((laptop.project / "job.json").read_text()) == job
    laptop.no_process_is_left()


def test_without_a_view_only_the_sent_paths_are_replaced_in_the_workers_settings(worker, home, monkeypatch):
    monkeypatch.setattr(placing, "has_own", lambda _: False)
    write(home, "größe/1.png", "lab/rows.csv")
    paths = [f"{home}/größe/", "~/größe/*.png", f"{home}/lab/rows.csv", f"{home}/größer", f"{home}/lab/only there"]
    (home / "lab/job.json").write_bytes(
        json.dumps({"paths": paths}).replace("~/gr\\u00f6\\u00df", "~/größ").encode("utf-16")
    )
    for launch in ("1", "2"):
        worker.start(launch, "job.json", trust=True)
        tree = f"{worker.place}/{folder.TREE}{home}"
        expected = [f"{tree}/größe/", f"{tree}/größe/*.png", f"{tree}/lab/rows.csv", *paths[3:]]
        assert json.loads((worker.project / "job.json").read_bytes())["paths"] == expected


def test_a_checkpoint_that_names_its_folder_on_a_former_machine_leads_to_the_new_project(worker, tmp_path):
    write(worker.root, "last.pt")
    planned(worker.root, trees=[f"{tmp_path}/former"]).folder.add_delivered(["last.pt"])
    worker.start("2", "--resume", "last.pt")
    assert worker.project.samefile(f"{tmp_path}/former{worker.root}")
    placing.remove_links(worker.place)
    assert not os.path.lexists(f"{tmp_path}/former{worker.root}")


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="a user may get no namespace here")
def test_the_view_adds_the_folders_of_another_system_and_hides_nothing_else(tmp_path):
    paths = ["/NoUsers/me/set", f"{tmp_path}/disk/set"]
    layout = FileLayout(f"{tmp_path}/files", "/NoUsers/me/lab", shown=dict(zip(paths, paths, strict=True)))
    layout.store(str(tmp_path))
    write(tmp_path, *(f"files{path}/1" for path in paths), text="sent ")
    write(tmp_path, "disk/set/1", "disk/other", text="own ")
    script = f"cat {paths[0]}/1 {paths[1]}/1 {tmp_path}/disk/other && ls /proc/self/fd >/dev/null"
    for ending in ("", f" && rm -r {paths[1]}"):
        command = [sys.executable, "-m", view.__name__, str(tmp_path), script + ending]
        assert subprocess.check_output(command, text=True) == "sent sent own "
    assert (tmp_path / "disk/set/1").exists()
    assert not os.path.exists("/NoUsers")
