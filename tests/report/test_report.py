"""A recorded run as a table, and as a page of its own."""

from __future__ import annotations

import csv
import json
import re
import shutil
import tarfile
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from anabranch.admin.account import EVENTS_SHOWN, account_of
from anabranch.admin.operate import event_log, happened, obeyed
from anabranch.cli import app
from anabranch.errors import UsageError
from anabranch.launch.ssh.launch_folder import LaunchFolder, LaunchRecord
from anabranch.orchestrator.reporting import history
from anabranch.orchestrator.reporting.event_log import ROUTINE, events_in
from anabranch.queue.client.url import RunUrl
from anabranch.report import collect, of_launch, render
from anabranch.terminal.spreadsheets import EVENT_COLUMNS, write_events
from anabranch.workers.member.registration import Identity
from anabranch.workers.member.synthetic import Pace
from tests.support.browser import EVIL, launched, opened
from tests.support.harness import bench, make_spec
from tests.support.wait import wait_until

WHERE = "redis://:secret@127.0.0.1:0/0?run=mine"  # no port: nothing is reached


async def record(run_url: str, run_name: str, folder: Path) -> None:
    """A run with a member that has a bad name for itself, and its last checkpoint."""
    async with bench(run_url, make_spec(run_name), directory=folder) as run:
        run.add("good", Pace(step_s=0.005))
        run.add("evil", Pace(step_s=0.005)).client.identity = Identity("evil", label=EVIL)
        await run.reach(3)
        await wait_until(lambda: len(run.event_log("joined")) == 2, "both are there")
        term = run.synchronizer.term
        assert term is not None
        await wait_until(lambda: len(term.history.run.rows) > 2, "there are curves")
        await obeyed(run.url, "checkpoint", print)


@pytest.fixture(autouse=True)
def _quick_curves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "RUN_EVERY_S", 0.01)


@pytest.mark.browser
async def test_two_runs_stand_side_by_side_in_one_file(run_url: str, run_name: str, tmp_path: Path) -> None:
    folder = tmp_path / "first"
    folder.mkdir()
    await record(run_url, run_name, folder)
    file = tmp_path / "report.html"
    file.write_text(render([*collect(str(folder)), *collect(str(folder))]))
    async with launched() as chromium, opened(chromium, file.as_uri()) as shown:
        await shown.until("h1", "first and first (2)")
        assert await shown.ask("document.querySelectorAll('#figures tbody tr:first-child td').length") == 2
        await shown.until("#speed .values", "first (2)")
        await shown.until("#losses .values", "first, workers' own")
        await shown.until("#figures th", "As of")
        await shown.until(".events .reason", f"evil joined ({EVIL})")
        assert await shown.ask("window.hacked === undefined")
        assert await shown.ask("document.querySelectorAll('img').length") == 0
        fetched = "performance.getEntriesByType('resource').filter((one) => !one.name.startsWith('data:')).length"
        assert await shown.ask(fetched) == 0
        assert shown.complaints == []


async def test_the_event_log_from_the_server_and_from_files(run_url: str, run_name: str, tmp_path: Path) -> None:
    await record(run_url, run_name, tmp_path)
    kept = [event async for event in event_log(RunUrl.parse(run_url))]
    assert kept == list(events_in(tmp_path))
    rare = [event for event in kept if event["kind"] not in ROUTINE]
    assert 2 < len(rare) < len(kept)
    assert await happened(RunUrl.parse(run_url), 2) == rare[-2:]
    assert await happened(RunUrl.parse(run_url), 1000) == rare
    with (tmp_path / "tape.jsonl").open("a") as file:
        file.write('{"id": 9, "kind"')  # a crash
    assert kept == list(events_in(tmp_path))


def test_of_a_long_run_a_report_has_the_newest_events() -> None:
    events = [{"id": number, "time": number, "kind": "joined", "reason": "x"} for number in range(EVENTS_SHOWN + 5)]
    told = account_of({}, history.RunHistory(), events)["events"]
    assert [event["time"] for event in told] == list(range(5, EVENTS_SHOWN + 5))
    assert told[0] == {"time": 5, "kind": "joined", "reason": "x"}
    routine = [{**event, "kind": "merged"} for event in events]
    assert account_of({}, history.RunHistory(), [*events[:2], *routine])["events"] == [
        {"time": number, "kind": "joined", "reason": "x"} for number in (0, 1)
    ]


def test_a_run_that_goes_on_is_told_of_by_its_url(monkeypatch):
    events = [{"time": float(number), "kind": "joined", "reason": "x"} for number in range(30)]
    shown, curves = {"phase": "training", "members": [], "events": events[-12:]}, history.RunHistory()

    async def answer(url, what):
        assert url == RunUrl.parse(WHERE)
        return what

    monkeypatch.setattr("anabranch.admin.account.status", lambda url: answer(url, shown))
    monkeypatch.setattr("anabranch.admin.account.curves", lambda url: answer(url, curves))
    monkeypatch.setattr("anabranch.admin.account.posted_jobs", lambda url: answer(url, [{"number": 1}]))
    monkeypatch.setattr("anabranch.admin.account.happened", lambda url, most: answer(url, events[-most:]))
    columns = curves.run.columns(history.RUN)
    figures = {"job": {"number": 1}, "training_s": 0, "loss": None}
    assert collect(WHERE) == [{"title": "mine", "shown": shown, "curves": columns, "events": events, **figures}]
    del shown["members"]
    with pytest.raises(UsageError, match=r"^redis://:\*\*\*@127\.0\.0\.1:0/0\?run=mine: training$"):
        collect(WHERE)


async def test_a_run_without_a_checkpoint_has_no_report(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="`anabranch checkpoint` writes one"):
        collect(str(tmp_path))


def test_tables_have_no_formulas(tmp_path: Path) -> None:
    events = [
        {"id": 1, "time": 5.0, "kind": "joined", "reason": "=1+1", "name": "a", "label": "+2"},
        {"id": 2, "time": 6.0, "kind": "merged", "reason": "all arrived", "round": 7},
    ]
    (tmp_path / "tape.jsonl").write_text("".join(json.dumps(event) + "\n" for event in events))

    def run(*words: str) -> str:
        result = CliRunner().invoke(app, ["events", str(tmp_path), *words])
        assert result.exit_code == 0, result.output
        return result.output

    assert "joined" in run()
    assert "merged" not in run()
    assert "merged" in run("--all")
    assert [json.loads(line) for line in run("--json").splitlines()] == events
    run("--out", str(tmp_path / "out.csv"))
    with (tmp_path / "out.csv").open() as file:
        first, second = csv.DictReader(file)
    assert (first["reason"], json.loads(first["details"])) == ("'=1+1", {"label": "+2"})
    assert (second["round"], second["name"], second["details"]) == ("7", "", "")
    run("--out", str(tmp_path / "out.jsonl"))
    assert list(map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())) == events


def test_a_table_without_events_has_its_columns(tmp_path: Path) -> None:
    write_events(tmp_path / "none.csv", [])
    write_events(tmp_path / "none.parquet", [])
    with (tmp_path / "none.csv").open() as file:
        assert csv.DictReader(file).fieldnames == [*EVENT_COLUMNS, "details"]
    assert pq.read_table(tmp_path / "none.parquet").column_names == [*EVENT_COLUMNS, "details"]


def test_text_of_a_run_cannot_end_the_script_that_holds_it(tmp_path):
    with tarfile.open(Path(__file__).parents[1] / "released" / "format_1.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
    [told] = collect(str(tmp_path / "run"))
    assert told["title"] == "run"
    assert [row["name"] for row in told["shown"]["ledger"]] == sorted(
        {member["name"] for member in told["shown"]["members"] if member["role"] == "worker"}
        | {gone["name"] for gone in told["shown"]["departed"] if gone["role"] == "worker"}
    )
    (tmp_path / "both").mkdir()
    for part in ("calm", "storm"):
        shutil.copytree(tmp_path / "run", tmp_path / "both" / part / "run")
    assert [run["title"] for run in collect(str(tmp_path / "both"))] == ["calm", "storm"]
    page = render([{**told, "title": f"</script>{EVIL}"}])
    assert EVIL not in page
    assert "\\u003c/script>" in page
    titles = re.findall(r'"title":"(\w+(?: \(\d\))?)"', render([{"title": name} for name in ("a", "b", "a", "a")]))
    assert titles == ["a", "b", "a (2)", "a (3)"]


def test_the_summary_of_a_launch_opens_without_its_host(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder = LaunchFolder.create(tmp_path)
    folder.store(LaunchRecord(command=["python", "train.py"], state="finished"))
    folder.unlock()
    ending = {"outcome": "failed", "says": "no machine could finish the job", "files": [], "omitted_files": 0}
    (folder.path / "summary.json").write_text(json.dumps({"format": 1, "ending": ending}))
    assert CliRunner().invoke(app, ["report", ".anabranch/1"]).exit_code == 0
    assert ending["says"] in (tmp_path / "report.html").read_text("utf-8")
    for damaged in ("", "{", json.dumps({"format": 2, "ending": ending})):
        (folder.path / "summary.json").write_text(damaged)
        with pytest.raises(UsageError, match=r"summary\.json cannot be read"):
            of_launch(folder.path)
