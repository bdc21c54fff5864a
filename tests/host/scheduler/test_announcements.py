"""The host shows the machines of `launch --on`, and its suggested commands work from the project's folder."""

import asyncio
import json
import math
import shlex
import shutil
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from anabranch._util.loops import end_tasks, run_async
from anabranch.cli import app
from anabranch.cli.common import or_default
from anabranch.errors import MachineFailed, UsageError
from anabranch.launch.ssh.display import status_page
from anabranch.launch.ssh.holdings import HOST_FOLDER, MachineHolding
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.queue.client.url import RunUrl
from anabranch.queue.protocol.host import TEXT_LENGTH, Announcement, MachineState, ScriptCurves, ScriptFile
from tests.host.scheduler.machines import LIMIT_S, SETTINGS, Machine, command, from_page
from tests.support.up import up
from tests.support.wait import wait_until_sync

INSTALLING = MachineState(name="gpu2", state="installing", detail="the packages of uv.lock", seconds=420)
TRAINING = MachineState(name="gpu1", state="training", seconds=3)
FILES = [ScriptFile(name=f"{age}.pt", size_bytes=9, age_s=age, has_arrived=True) for age in range(30)]
CURVES = ScriptCurves(shown=[{"tag": "loss", "folder": "runs", "points": [(1, 2.0), (2, 1.5)]}])
NOWHERE = "redis://127.0.0.1:1/0?run=gone"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    monkeypatch.setattr(status_page, "ANNOUNCE_S", 0.05)


def launch_record(**fields):
    """Return a launch whose launcher has ended."""
    record = LaunchFolder.create(Path.cwd())
    record.store(LaunchRecord(command=["python", "train.py"], **fields))
    record.unlock()
    return record


def described(record, now):
    return status_page.LaunchDescription(
        record, record.record(), lambda: now.machines, lambda: FILES[::-1], lambda: CURVES
    )


@contextmanager
def launcher(record, url):
    """Announce from a thread. The test may replace the `url` with None or an error, and change the `machines`."""
    now = SimpleNamespace(url=url, machines=[TRAINING, INSTALLING])
    ending = threading.Event()

    async def current_url():
        if isinstance(now.url, Exception):
            raise now.url
        return now.url and RunUrl.parse(now.url)

    async def run():
        task = asyncio.create_task(status_page.announce(record, current_url, described(record, now).announcement))
        await asyncio.to_thread(ending.wait)
        now.has_survived = not task.done()
        await end_tasks(task)

    assert record.lock()
    thread = threading.Thread(target=lambda: run_async(run()))
    thread.start()
    try:
        yield now
    finally:
        ending.set()
        thread.join()
        record.unlock()
    assert now.has_survived


def fleet(run):
    return from_page(run, "status")["host"]["fleet"]


def until(condition, what):
    wait_until_sync(condition, what, LIMIT_S)


def refusal(*words):
    result = CliRunner().invoke(app, list(words))
    assert isinstance(result.exception, UsageError), result.output
    return str(result.exception)


def as_printed(text):
    return command(*shlex.split(text.partition("anabranch ")[2]))


def test_a_state_is_shortened_and_never_refused():
    state = MachineState(name="a", state="failed", detail="\x1b[2J" + "x" * 9000, seconds=math.nan)
    assert state.detail.startswith("?[2J")
    assert len(state.detail) == TEXT_LENGTH
    assert state.seconds == 0
    with pytest.raises(ValueError, match="launch_folder"):
        Announcement(launch_folder=".anabranch/1; rm -r data")


@pytest.mark.parametrize(
    ("fields", "is_told"),
    [
        ({}, True),
        ({"host_on": "gpu1"}, True),
        ({"host_on": "relay"}, False),
        ({"url": NOWHERE}, False),
        ({"host_on": "gpu1", "options": ["--own-data"]}, False),
    ],
)
def test_only_a_host_beside_the_project_learns_its_name_and_curves(fields, is_told):
    description = described(launch_record(started=["gpu1"], **fields), SimpleNamespace(machines=[TRAINING]))
    sent = description.announcement().model_dump_json()
    assert (':"project"' in sent, "loss" in sent, "train.py" in sent) == (is_told, is_told, False)
    assert description.announcement().script_curves is None


@pytest.mark.processes
def test_the_page_shows_the_machines_before_the_first_job_and_after_an_outage(tmp_path):
    record = launch_record()
    file = record.path / status_page.URL_FILE
    with up(tmp_path / "host") as run:
        with launcher(record, NOWHERE) as now:
            until(file.exists, "the launcher has tried the first URL")
            assert file.stat().st_mode & 0o077 == 0
            now.url = MachineFailed("the connection is lost")
            until(lambda: not file.exists(), "the launcher has lost its host")
            assert "try again shortly" in refusal("status")
            now.url = run.url
            until(lambda: fleet(run), "the host has heard of the machines")
            status = from_page(run, "status")
            assert status["host"]["fleet"] == [INSTALLING.shown(), TRAINING.shown()]
            assert status["host"]["machines"] == []
            assert status["host"]["script_files"] == [file.model_dump() for file in FILES[:10]]
            assert status["findings"][0]["remedy"] == "start one: anabranch attach --add MACHINE"
            curves = CURVES.model_dump(mode="json")
            until(lambda: from_page(run, "history").get("script_curves") == curves, "the host has the curves")
            until(lambda: "ledger (" in command("status", "--details"), "the host has stored its status")
            printed = command("status")
            assert printed.startswith("project, with its host on the launching machine: ")
            assert all(f"{one['name']}  {one['words']}" in printed for one in fleet(run))
            assert "ledger (" not in printed
            now.machines = [TRAINING]
            until(lambda: len(fleet(run)) == 1, "the host has heard of the change")
        until(lambda: not fleet(run), "the launcher has withdrawn its machines")
        assert not file.exists()


@pytest.mark.processes
def test_the_users_host_learns_no_details_and_does_not_wait_for_a_launcher(tmp_path):
    with up(tmp_path / "host") as run:
        with launcher(launch_record(url=run.url), run.url):
            until(lambda: fleet(run), "the host has heard of its owner's machines")
            assert from_page(run, "status")["host"]["script_files"] == []
        until(lambda: not fleet(run), "the launcher has withdrawn its machines")
        invitation = command("invite", run.directory, "--name", "guest").split("'")[1]
        with launcher(launch_record(url=invitation), invitation):
            until(lambda: fleet(run), "the host has heard of the machines")
            assert [one["detail"] for one in fleet(run)] == ["", ""]
            assert ".anabranch" not in from_page(run, "status")["address"]
            command("stop", run.directory)
            assert run.child.wait(LIMIT_S) == 0


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_suggested_commands_work_as_they_are_printed(tmp_path):
    record = launch_record(state="training")
    with up(tmp_path / "host", *SETTINGS, "--stay") as run, ExitStack() as stack:
        with launcher(record, run.url):
            until(lambda: fleet(run), "the host has heard of the launch")
            Machine(tmp_path, run.url, "first", [{}], stack).results()
            Machine(tmp_path, run.url, "second", [{"rate": 0.02}], stack).results()
            until(lambda: from_page(run, "status")["export"], "the second job has a checkpoint")
            export = from_page(run, "status")["export"]
            assert export == "anabranch export .anabranch/1 weights"

            # So far, the host is on another machine.
            as_printed(f"{export} --format safetensors")
            as_printed("anabranch set URL job.spares=false")
            command("set", "job.spares=true")
            assert export in command("status")
            assert "second" in command("events")
            assert "checkpoint" in command("checkpoints")
            until(lambda: len(json.loads(command("jobs", "--json"))) == 2, "the host has listed both jobs")
            earlier = json.loads(command("jobs", "--json"))[0]["export"]
            assert "on another machine" in refusal(*earlier.split()[1:])
            for joining in (["launch", "--", "python"], ["worker"], ["remove"]):
                assert "no run URL" in refusal(*joining)

            (record.path / "host").mkdir()
            (record.path / "host/run").symlink_to(run.directory)
            assert json.loads(command("jobs", "--json"))[0]["export"] == earlier
            as_printed(earlier.replace("weights", "earlier --format safetensors"))
        assert run.end() == 0
    command("export", "afterwards", "--format", "safetensors")
    (record.path / "host/run").unlink()
    shutil.copytree(run.directory / "checkpoints", record.path / "host/copy/checkpoints")
    command("export", "fetched", "--format", "safetensors")

    # While the host's machine may have a later model, the user must ask for the copy by name.
    plan = record.record()
    plan.holdings = [MachineHolding(kind="host", machine="gpu1", address="gpu1", folder=HOST_FOLDER)]
    record.store(plan)
    as_printed(refusal("export", "copied").split("`")[-2].replace("weights", "copied --format safetensors"))
    folders = ("weights", "afterwards", "fetched", "copied", "earlier")
    models = [Path(folder, "model.safetensors").read_bytes() for folder in folders]
    assert models[0] == models[1] == models[2] == models[3] != models[4]


@pytest.mark.parametrize(
    ("fields", "remedy"),
    [
        ({"state": "training", "is_detached": True}, "run `anabranch attach`"),
        ({"state": "collecting"}, "`anabranch attach` fetches them"),
        ({"state": "finished"}, "The script's files are in the project"),
        ({"state": "training", "host_on": "gpu1"}, "Repeat its command"),
        ({"state": "finished", "url": NOWHERE}, "give the run's URL"),
    ],
)
def test_without_a_launcher_the_error_has_the_remedy(fields, remedy):
    record = launch_record(**fields)
    (record.path / status_page.URL_FILE).write_text(NOWHERE)  # as after a launcher was killed
    for words in (["status"], ["export"], ["jobs"], ["set", "job.spares=false"]):
        assert remedy in refusal(*words)


def test_a_launch_is_the_last_default(monkeypatch):
    assert or_default("") == ""
    older = launch_record()
    launch_record()
    assert or_default("") == ".anabranch/2"
    older.lock()
    assert or_default("URL") == ".anabranch/1"
    older.unlock()
    Path("runs/run").mkdir(parents=True)
    assert or_default("") == ""
    monkeypatch.setenv("ANABRANCH_URL", NOWHERE)
    assert or_default("URL") == NOWHERE
    assert or_default("elsewhere") == "elsewhere"


def test_export_does_not_take_a_checkpoint_for_its_output_folder():
    launch_record()
    for named in (".anabranch/1", "redis://:secret@127.0.0.1:1/0"):
        assert "add an output folder" in refusal("export", named)
        assert "secret" not in refusal("export", named)
