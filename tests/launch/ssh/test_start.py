"""A launch overlaps its first stages, and does not repeat what an earlier one has found out."""

import asyncio
import stat
import subprocess
from types import SimpleNamespace

import pytest

from anabranch.errors import MachineFailed
from anabranch.hook import late_url
from anabranch.launch.ssh import succession
from anabranch.launch.ssh.host import own_hosting, routes
from anabranch.launch.ssh.host.placement import HostPlacement
from anabranch.launch.ssh.launch_folder import LaunchFolder
from anabranch.launch.ssh.machines import probe
from anabranch.launch.ssh.machines.environment import Installation, Installer
from anabranch.launch.ssh.packaging.packages import Packages
from anabranch.launch.ssh.workers import worker
from tests.support.network.stand_in_fleet import EPOCHS, Fleet, newest_epoch


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    return Fleet(tmp_path, monkeypatch)


@pytest.fixture
def measurements(fleet, monkeypatch):
    """The first measurement chooses gpu1, and any later one gpu2."""
    chosen = []

    async def choose(machines, prepare, measured):
        chosen.append("gpu2" if chosen else "gpu1")
        measured.set()
        await prepare(machines[chosen[-1]])
        return HostPlacement(chosen[-1], "it is near")

    monkeypatch.setattr(routes, "choose", choose)
    assert fleet.launch(chooses_host=True) == 0
    return chosen


def newest_plan(fleet):
    return LaunchFolder.all_in(fleet.project)[0].record()


def test_later_launches_keep_the_hosts_machine_without_renewing_the_measurement(fleet, measurements):
    measured_at = newest_plan(fleet).links_measured_at
    for _ in range(2):
        assert fleet.launch(chooses_host=True) == 0
        assert (newest_plan(fleet).host_on, newest_plan(fleet).links_measured_at) == ("gpu1", measured_at)
    assert measurements == ["gpu1"]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["a day later", "other machines", "lost machine", "busy machine"])
def test_the_links_are_measured_again_after_a_change(fleet, measurements, monkeypatch, change):
    names = ["gpu1"] if change == "other machines" else None
    if change == "a day later":
        monkeypatch.setattr(succession, "LINKS_VALID_S", 0.0)
    elif change == "lost machine":
        monkeypatch.setattr(routes, "PREFERRED_S", 0.01)
        fleet.boxes["gpu1"].is_up = False
    elif change == "busy machine":
        monkeypatch.setattr(routes, "_is_busy", lambda _: True)
    else:
        measurements.clear()
    assert fleet.launch(on=names, chooses_host=True) == 0, fleet.said
    assert measurements == (names or ["gpu1", "gpu2"])
    assert newest_plan(fleet).host_on == measurements[-1]


def test_workers_start_before_the_host_is_up_and_train_once_they_have_its_url(fleet):
    fleet.may_host_listen = lambda: fleet.stages["start"] == 2
    assert fleet.launch() == 0, fleet.said
    assert newest_epoch(fleet.project, "model.pt") == EPOCHS


def test_the_workers_of_a_machine_with_many_gpus_wait_for_the_host(fleet, monkeypatch):
    monkeypatch.setattr(worker, "MAX_EARLY_WORKERS", 0)
    starts = []

    def may_host_listen():
        starts.append(fleet.stages["start"])
        return all(state.state == "waiting" for state in fleet._controller._describe_machines())

    fleet.may_host_listen = may_host_listen
    assert fleet.launch() == 0, fleet.said
    assert set(starts) == {0}


def test_ctrl_c_ends_the_workers_that_wait_for_the_host(fleet):
    fleet.may_host_listen = lambda: False
    fleet.on_stage = lambda stage: stage == "start" and fleet.stages["start"] == 2 and fleet.press_ctrl_c()
    assert fleet.launch() == 130, fleet.said
    assert (fleet.first_epochs, newest_plan(fleet).holdings) == ([], [])


def test_a_waiting_worker_without_a_route_costs_only_its_machine(fleet, monkeypatch):
    async def direct_url(hosting, host, machine, url):
        if machine.name == "gpu2":
            raise MachineFailed("no route")
        return url

    monkeypatch.setattr(own_hosting.OwnHosting, "_direct_url_to", direct_url)
    fleet.may_host_listen = lambda: fleet.stages["start"] == 2
    assert fleet.launch() == 0, fleet.said
    assert "no route" in fleet.said
    assert (fleet.first_epochs, newest_plan(fleet).holdings) == ([0], [])


@pytest.mark.processes
def test_the_urls_file_is_private_and_does_not_stay(tmp_path):
    url = "rediss://:it's%20$(secret)@host:1/0?run=a&cert=b"
    subprocess.run(["sh"], input=late_url.sending_script(str(tmp_path), url), text=True, check=True)
    [file] = tmp_path.iterdir()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert late_url.receive(str(tmp_path)) == url
    assert not file.exists()


def test_a_working_gpu_is_tried_again_only_after_the_users_packages_have_changed():
    probes = []

    async def run(script, *_):
        if "gpu_probe" in script:
            probes.append(script)
        return '{"build": "2.13", "problems": {}}'

    info = probe.read("@folder f\n@system L\n@connection \n@addresses \n@visible all\n@gpu 0, 580\n@free \n")
    installer = Installer(SimpleNamespace(run=run), info, Packages(), dict, print, print)
    counts = []
    for digest in ("old", "old", "new"):
        assert asyncio.run(installer.gpu_problems(Installation("env/python", packages_digest=digest))) == {}
        counts.append(len(probes))
    assert counts == [1, 1, 2]
