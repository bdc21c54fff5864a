"""Machines leave a running job, lose their connections or are taken back. The launcher runs against stand-ins."""

from __future__ import annotations

import asyncio

import pytest

from anabranch.launch.ssh.host import host_backup, host_lookup, relocation
from anabranch.launch.ssh.machines.remote_process import MAX_RESTARTS
from tests.support.network.elastic_fleet import ElasticFleet
from tests.support.network.stand_in_fleet import KILLED

pytestmark = pytest.mark.processes


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    made = ElasticFleet(tmp_path, monkeypatch)
    (made.project / "rows.txt").write_text("a private remark")
    return made


def test_no_number_of_lost_connections_restarts_a_script_or_moves_the_host(fleet):
    async def scenario():
        for _ in range(MAX_RESTARTS + 2):
            await fleet.reconnect(failed_attempts=100)
            await fleet.advance()

    assert fleet.run(scenario, host_on="gpu1") == 0
    assert fleet.stages["start"] == 2
    assert "The host moves" not in fleet.said
    assert "the machines that reach the host directly keep training" in fleet.said


def test_a_host_stays_while_another_machine_reaches_it(fleet):
    async def scenario():
        fleet.record.host_address = {"hosts": ["gpu1"]}
        fleet.boxes["gpu1"].accepts_logins = False
        fleet.break_connections()
        await fleet.until(lambda: "gpu2 still reaches the host" in fleet.said, "gpu2 is asked")
        await fleet.advance()

    assert fleet.run(scenario, host_on="gpu1") == 0
    assert "The host moves" not in fleet.said


def test_the_last_machine_stays_until_another_one_has_caught_up(fleet):
    async def scenario():
        assert await fleet.type_attach(remove="gpu9") == 2
        assert await fleet.type_attach(remove="gpu1,gpu2") == 2
        assert "First add one" in fleet.said
        fleet.catching_up.add("gpu3")
        await fleet.add()
        removing = asyncio.create_task(fleet.type_attach(remove="gpu1,gpu2"))
        await fleet.until(lambda: "until a worker on gpu3 has joined the job and caught up" in fleet.said, "it waits")
        await fleet.advance()
        assert not fleet.drained
        await fleet.type_attach(add="gpu1")
        assert "add it again once that is done" in fleet.said
        fleet.catching_up.clear()
        assert await removing == 0
        assert (sorted(fleet.drained), fleet.record.host_on) == (["gpu1", "gpu2"], "gpu3")
        assert fleet.boxes["gpu1"].holds("a private remark")
        assert await fleet.type_attach(remove="gpu1", delete_data=True) == 0
        assert not fleet.boxes["gpu1"].holds("a private remark")
        assert await fleet.type_attach(add="gpu1") == 0
        await fleet.until(lambda: "gpu1" in fleet.scripts, "gpu1 is back")

    fleet.is_unchanged_loop = True
    assert fleet.run(scenario, host_on="gpu1") == 0


def test_a_host_whose_model_cannot_be_fetched_stays_and_its_job_goes_on(fleet):
    def fail_to_copy(stage):
        if stage == "host copy":
            raise OSError("no room")

    async def scenario():
        fleet.on_stage = fail_to_copy
        assert await fleet.type_attach(remove="gpu1") == 2
        assert "Keep that machine running" in fleet.said
        await fleet.advance()
        assert "runs the host" in fleet._controller._describe_machines()[0].detail
        assert "still runs the job's host" in host_lookup.why_machine_must_stay(fleet.project, "gpu1")
        fleet.on_stage = lambda stage: None
        assert await fleet.type_attach(remove="gpu1") == 0

    assert fleet.run(scenario, host_on="gpu1") == 0


def test_a_machine_that_is_gone_is_given_up_but_not_called_free(fleet):
    async def scenario():
        fleet.boxes["gpu2"].is_up = False
        await fleet.until(lambda: fleet._controller._machines["gpu2"].is_absent, "it is missed")
        assert await fleet.type_attach(remove="gpu2") == 2
        assert fleet.record.removed == ["gpu2"]

    assert fleet.run(scenario) == 0
    assert "may be switched off" not in fleet.said


@pytest.mark.parametrize("has_copy", [False, True])
def test_a_trainer_does_not_go_back_by_hours_unasked(fleet, monkeypatch, has_copy):
    async def scenario():
        if has_copy:
            await fleet.await_copy()
        fleet.boxes["gpu1"].is_up = False

    monkeypatch.setattr(relocation, "MAX_REPEATED_S", 0.0)
    monkeypatch.setattr(host_backup, "EARLY_PAUSES_S", (0.0 if has_copy else 3600.0,))
    assert fleet.run(scenario, host_on="gpu1", finishes=False) == 2
    assert "resume the script from a checkpoint of its own, and add --again" in fleet.said
    assert fleet.stages["start"] == 2
    if has_copy:
        fleet.first_epochs.clear()
        assert fleet.run(fleet.advance, on=["gpu2"], chooses_host=True) == 0
        assert min(fleet.first_epochs) > 0


def test_a_command_that_leaves_out_the_hosts_machine_first_fetches_its_model(fleet, monkeypatch):
    async def scenario():
        fleet.on_stage = lambda stage: fleet.kill_launcher()

    monkeypatch.setattr(host_backup, "EARLY_PAUSES_S", (3600.0,))
    assert fleet.run(scenario, host_on="gpu1", finishes=False) == KILLED
    fleet.on_stage = lambda stage: None
    trained = fleet.epoch
    assert fleet.run(fleet.advance, on=["gpu2"], chooses_host=True) == 0
    assert fleet.first_epochs[-1] == trained


def test_a_restarted_worker_leaves_a_taken_gpu_alone_until_it_is_added_again(fleet):
    async def scenario():
        fleet.boxes["gpu2"].used_mib = 23000
        fleet.kill_script("gpu2")
        await fleet.until(lambda: "GPU 0 is left alone" in fleet.said, "the GPU is checked")
        assert await fleet.type_attach(add="gpu2") == 0
        await fleet.until(lambda: "all its GPUs are busy" in fleet.said, "it is checked again")
        assert fleet.stages["start"] == 2
        fleet.boxes["gpu2"].used_mib = 0
        assert await fleet.type_attach(add="gpu2") == 0
        await fleet.until(lambda: "gpu2" in fleet.scripts, "gpu2 is back")

    assert fleet.run(scenario) == 0


def test_data_is_deleted_after_the_job_and_never_with_unfetched_results(fleet):
    async def scenario():
        assert await fleet.type_attach(delete_data=True) == 2
        fleet.boxes["gpu2"].is_up = False
        fleet.press_ctrl_c()

    def delete_data():
        return fleet._command(lambda _: fleet.attach_with(delete_data=True))

    assert fleet.run(scenario, finishes=False) == 130
    assert "the project and its data remain on gpu1, gpu2" in fleet.said
    fleet.boxes["gpu2"].is_up = True
    assert delete_data() == 2
    assert [box.holds("a private remark") for box in fleet.boxes.values()] == [False, True]
    fleet.attach()
    assert delete_data() == 0
    assert not fleet.boxes["gpu2"].holds("a private remark")
