"""`anabranch demo` from start to end, and from start to every kind of violent end."""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from anabranch.commands.children import Child
from anabranch.commands.demo.run import Demo, DemoOptions, DemoState
from anabranch.errors import AnabranchError
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.queue.client.url import RunUrl
from tests.support.wait import PATIENCE_S, wait_until_sync

MARK = "ANABRANCH_TEST_MARK"
COLUMNS = ("applied", "rejected", "discarded", "lost", "pending")


@dataclass
class Running:
    """A demo process; everything it starts inherits a mark in its environment."""

    process: subprocess.Popen[str]
    directory: Path
    mark: str

    def family(self) -> set[int]:
        """Pids of all processes that carry the mark."""
        found = set()
        for entry in Path("/proc").iterdir():
            if entry.name.isdecimal():
                try:
                    if f"{MARK}={self.mark}".encode() in (entry / "environ").read_bytes():
                        found.add(int(entry.name))
                except OSError:
                    continue  # it ended meanwhile, or is not ours to read
        return found - {os.getpid()}

    def log(self, name: str) -> str:
        path = self.directory / "logs" / f"{name}.log"
        return path.read_text() if path.exists() else ""

    def contributors(self) -> set[int]:
        """The incarnations that have had work merged."""
        path = self.directory / "tape.jsonl"
        events = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else [])
        return {weight[0] for event in events if event["kind"] == "merged" for weight in event["weights"]}


@contextmanager
def running(directory: Path, *arguments: str) -> Iterator[Running]:
    mark = secrets.token_hex(8)
    process = subprocess.Popen(
        # With -s, only the demo's children are handed to the zygote, which cannot reach the hub.
        [sys.executable, "-s", "-m", "anabranch", "demo", "--dir", str(directory), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, MARK: mark},
        start_new_session=True,
    )
    demo = Running(process, directory, mark)
    try:
        yield demo
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()
        wait_until_sync(lambda: not demo.family(), "nothing of the demo runs any more")


@pytest.mark.release
@pytest.mark.usefixtures("warm")
def test_a_short_demo_with_a_worker_killed_in_the_middle(tmp_path: Path) -> None:
    with running(tmp_path / "run", "--minutes", "0.3", "--json") as demo:
        wait_until_sync(lambda: len(demo.contributors()) >= 3, "all workers have contributed")
        os.kill(int(demo.log("half").splitlines()[0]), signal.SIGKILL)
        output, errors = demo.process.communicate(timeout=100)
        assert demo.process.returncode == 1, errors
        assert not demo.family()
        summary: dict[str, Any] = json.loads(output.splitlines()[-1])
    assert list(summary["ended"]) == ["half"]
    assert "half ended with status" in errors
    assert summary["heldout_loss_start"] > 5.0
    assert summary["heldout_loss_end"] < 3.3
    assert summary["page"]["answers"] >= 1
    assert summary["page"]["failures"] == 0
    assert summary["ledger_mismatches"] == 0
    assert 0 < summary["goodput"] <= 1
    assert sum(summary["rounds"].values()) >= 8
    workers = {worker["name"]: worker for worker in summary["workers"]}
    assert set(workers) == {"full", "half", "quarter"}
    for worker in workers.values():
        assert worker["tokens_applied"] > 0, worker
        assert worker["tokens_processed"] == sum(worker[f"tokens_{column}"] for column in COLUMNS), worker
    assert workers["half"]["tokens_lost"] > 0
    event_log = [json.loads(line) for line in (tmp_path / "run" / "tape.jsonl").read_text().splitlines()]
    assert any(event["kind"] == "gone" and event["name"] == "half" for event in event_log)
    _sample(Path(summary["checkpoint"]))


@pytest.mark.release
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("warm")
def test_a_model_that_people_know_learns_to_answer_briefly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is fetched from huggingface.co, once for each machine."""
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    with running(tmp_path / "run", "--adapter", "--workers", "1", "--minutes", "0.8", "--json") as demo:
        output, errors = demo.process.communicate(timeout=500)
        assert demo.process.returncode == 0, errors
        summary: dict[str, Any] = json.loads(output.splitlines()[-1])
    assert summary["heldout_loss_end"] < 0.9 * summary["heldout_loss_start"]
    answers = summary["answers"]
    assert answers["question"] == "What does str.upper do in Python?"
    assert "str.upper" in answers["before"], "as it was published"
    assert answers["after"] != answers["before"]


def _sample(checkpoint: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "anabranch", "sample", str(checkpoint), "--bytes", "40", "--prompt", "import "],
        capture_output=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith(b"import ")
    assert len(done.stdout) >= 40


@pytest.mark.release
@pytest.mark.usefixtures("warm")
def test_without_any_worker_left_it_ends_and_says_so(tmp_path: Path) -> None:
    with running(tmp_path / "run", "--minutes", "5", "--workers", "2") as demo:
        wait_until_sync(lambda: all("joined run" in demo.log(name) for name in ("full", "half")), "both joined")
        for name in ("full", "half"):
            os.kill(int(demo.log(name).splitlines()[0]), signal.SIGKILL)
        _, errors = demo.process.communicate(timeout=PATIENCE_S)
        assert demo.process.returncode == 2, errors
        assert "no worker is left: " in errors
        assert "full ended with status" in errors


@pytest.mark.parametrize(
    ("number", "status"),
    [
        pytest.param(signal.SIGKILL, -9, id="kill"),
        pytest.param(signal.SIGINT, 130, id="int"),
        pytest.param(signal.SIGHUP, 130, id="hup"),
    ],
)
@pytest.mark.usefixtures("warm")
def test_nothing_keeps_running(tmp_path: Path, number: signal.Signals, status: int) -> None:
    with running(tmp_path / "run", "--minutes", "5", "--workers", "1") as demo:
        wait_until_sync(lambda: "joined run" in demo.log("full"), "a worker joined")
        assert len(demo.family()) >= 5  # demo, server, evaluator, worker, their watchdogs
        demo.process.send_signal(number)
        assert demo.process.wait(timeout=PATIENCE_S) == status
        wait_until_sync(lambda: not demo.family(), "nothing keeps running")


@pytest.mark.processes
def test_children_that_end_because_the_demo_does_are_no_trouble(tmp_path: Path) -> None:
    shown: list[DemoState] = []
    demo = Demo(DemoOptions(tmp_path), shown.append, asyncio.Event())
    demo._children = [ended_child("w1", tmp_path), ended_child("w2", tmp_path)]
    demo._stopping = True
    demo._look_after_children()
    assert not shown
    demo._stopping = False
    with pytest.raises(AnabranchError, match="no worker is left: w1 ended with status 0, w2"):
        demo._look_after_children()


def ended_child(name: str, directory: Path) -> Child:
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    log = directory / f"{name}.log"
    log.write_text("its last words")
    return Child(name, process, log)


# --- the same without processes ---------------------------------------------------------------------------


class Stage:
    """A run that goes as the demo tells it to: a picture for every look."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self.page = directory, "http://127.0.0.1:0/"
        self.told: list[tuple[str, Any]] = []
        self.started: list[tuple[str, ...]] = []
        self.phases: list[str] = []
        self.ended: list[str] = []
        self.led: Any = None
        self.synchronizer = SimpleNamespace(stopped=asyncio.Event(), checkpoints=None)
        self.url = RunUrl.parse("redis://:secret@127.0.0.1:0/0?run=demo")
        self.shown: dict[str, Any] = {
            "heldout": [],
            "tokens": 0,
            "live": 0,
            "open": [],
            "parameters": 40,
            "goodput": 0.9,
            "bytes_sent": 70,
            "checkpoint": "1",
            "rounds": {"all arrived": 5},
            "refused": {"ledger mismatches": 2},
            "ledger": [],
        }
        for name, stand_in in {
            "bring_up": self.bring_up,
            "command": self.command,
            "start": self.start,
            "current_status": self.current_status,
            "_TICK_S": 0.0,
        }.items():
            monkeypatch.setattr(f"anabranch.commands.demo.run.{name}", stand_in)

    @asynccontextmanager
    async def bring_up(self, *given: Any) -> AsyncIterator[Any]:
        self.led, self.task = given, asyncio.get_running_loop().create_future()
        yield self

    async def command(self, url: RunUrl, action: str, *, key: str = "", **others: Any) -> None:
        assert (url, others["by"]) == (self.url, "demo")
        self.told.append((action, key or others.get("value")))
        if action == "drain":
            self.shown["live"] -= 1
        elif action == "stop":
            self.synchronizer.stopped.set()
            self.shown["live"] = 0

    def start(self, name: str, words: list[str], log: Path, environment: dict[str, str]) -> Child:
        assert (log, environment) == (self.directory / "logs" / f"{name}.log", {"ANABRANCH_URL": str(self.url)})
        self.started.append((name, *words))
        self.shown["live"] += words[1] == "worker"
        process: Any = SimpleNamespace(
            poll=lambda: None, wait=lambda timeout_s: 0, terminate=lambda: self.ended.append(name), stdin=None
        )
        return Child(name, process, log)

    def current_status(self, synchronizer: Any) -> dict[str, Any]:
        """Everything is measured at once, and each look finds more merged."""
        if self.told[-1][0] == "resume":
            self.shown["tokens"] += 10
        if self.started:
            self.shown["heldout"] = [[0, 5.6], [self.shown["tokens"], 1.7]]
        return dict(self.shown)

    def show(self, state: DemoState) -> None:
        if state.phase not in self.phases:
            self.phases.append(state.phase)


async def test_a_demo_from_beginning_to_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(tmp_path, monkeypatch)
    parts = {"applied": 1.5, "rejected": 1.5, "discarded": 0.0, "lost": 0.0, "pending": 3.0}
    stage.shown["ledger"] = [{"name": "full", "processed": 6.0, **parts}]
    demo = Demo(DemoOptions(tmp_path, minutes=1e-4, workers=4, port=8001), stage.show, asyncio.Event())
    assert demo.state.total_s == 60 * 1e-4
    found = await demo.run()
    directory, spec, run, options = stage.led
    assert (directory, spec.name, spec.task.name, run) == (tmp_path, "demo", "gpt", "demo")
    assert options == LeadOptions(PageOptions(port=8001), payloads=MEMORY)
    assert stage.started == [
        ("evaluator", "anabranch", "evaluator", "--name", "evaluator"),
        *(
            (name, "anabranch", "worker", "--name", name, "--duty", str(duty), "--label", f"duty cycle {duty:g}")
            for name, duty in (("full", 1.0), ("half", 0.5), ("quarter", 0.25), ("full-2", 1.0))
        ),
    ]
    assert stage.told == [
        ("pause", "measuring version 0"),
        ("resume", None),
        *(("drain", name) for name in ("full", "half", "quarter", "full-2")),
        ("pause", "measuring the final model"),
        ("stop", None),
    ]
    assert stage.phases == [
        "measuring version 0",
        "training",
        "merging the last work",
        "measuring the final model",
        "stopping",
    ]
    assert stage.ended == [name for name, *_ in stage.started], "nobody is left running"
    assert found.pop("seconds") >= 0
    assert found.pop("page")["address"] == stage.page
    same = {name: stage.shown[name] for name in ("tokens", "parameters", "goodput", "bytes_sent", "checkpoint")}
    [row] = found.pop("workers")
    assert found == {
        **same,
        "heldout_loss_start": 5.6,
        "heldout_loss_end": 1.7,
        "rounds": {"all arrived": 5},
        "refused": {"ledger mismatches": 2},
        "ended": {},
        "answers": None,
        "ledger_mismatches": 2,
    }
    assert row.pop("tokens_processed") == sum(row[f"tokens_{column}"] for column in COLUMNS) == 6
    assert sorted(row.values(), key=str) == [0, 0, 1, 2, 3, "full"], "whole tokens that add up"


async def test_a_demo_of_adapters_asks_the_same_before_and_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = Stage(tmp_path, monkeypatch)
    said = [{"text": f" {text} \n"} for text in ("before", "between", "after")]
    (tmp_path / "answers.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in said))
    options = DemoOptions(tmp_path, minutes=1e-4, workers=1, text=tmp_path, model="owner/name")
    found = await Demo(options, stage.show, asyncio.Event()).run()
    asked = "What does str.upper do in Python?"
    assert found["answers"] == {"question": asked, "before": "before", "after": "after"}
    words = ["--prompt", asked, "--samples", f"{tmp_path}/answers.jsonl", "--every-s", "20", "--temperature", "0"]
    assert stage.started[0] == ("evaluator", "anabranch", "evaluator", "--name", "evaluator", *words)
    task = stage.led[1].task
    assert (task.name, task.options["model"], task.options["data"]) == ("hf", "owner/name", str(tmp_path))
    learned = (tmp_path / "questions.jsonl").read_text()
    assert "What does str.capitalize do in Python?" in learned
    assert asked not in learned


@pytest.mark.parametrize("kept", ["", '{"text": "before"}\n{"te'])
def test_answers_that_a_full_disk_cut_short_are_left_out(kept: str, tmp_path: Path) -> None:
    (tmp_path / "answers.jsonl").write_text(kept)
    assert Demo(DemoOptions(tmp_path, model="owner/name"), lambda _: None, asyncio.Event())._answers() is None


async def test_it_is_counted_how_often_the_page_answered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.commands.demo.run._PAGE_CHECK_S", 0.0)
    answers = iter([b"200 OK", b"503 Busy", b"200 OK", None, b"200 OK"])

    async def page(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if (status := next(answers, b"")) == b"":
            watching.cancel()
        head = b"no page" if status is None else b"HTTP/1.1 " + status
        writer.write(head + b"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    demo = Demo(DemoOptions(tmp_path), print, asyncio.Event())
    async with await asyncio.start_server(page, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        watching = asyncio.create_task(demo._watch_page(f"http://127.0.0.1:{port}/"), name="watch")
        with pytest.raises(asyncio.CancelledError):
            await watching
    assert (demo._page_answers, demo._page_failures) == (3, 2)


async def test_a_demo_that_is_ended_early_waits_for_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stage, ending = Stage(tmp_path, monkeypatch), asyncio.Event()
    ending.set()
    await Demo(DemoOptions(tmp_path), stage.show, ending).run()
    assert [action for action, _ in stage.told] == ["pause", "resume", "pause", "stop"]


async def test_a_demo_says_what_did_not_come(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(tmp_path, monkeypatch)
    monkeypatch.setattr("anabranch.commands.demo.run._START_S", 0.01)
    monkeypatch.setattr("anabranch.commands.demo.run.current_status", lambda synchronizer: stage.shown)
    demo = Demo(DemoOptions(tmp_path), stage.show, asyncio.Event())
    with pytest.raises(AnabranchError, match=f"no held-out loss of version 0 within 0 s; see the logs in {tmp_path}"):
        await demo.run()
    stage.task.set_result(None)
    with pytest.raises(AnabranchError, match="the synchronizer exited unexpectedly"):
        await demo._tick(stage)


async def test_a_demo_says_when_its_last_loss_is_of_an_earlier_version(tmp_path, monkeypatch, caplog):
    stage = Stage(tmp_path, monkeypatch)
    stage.shown |= {"heldout": [[0, 5.6]], "tokens": 10}
    monkeypatch.setattr("anabranch.commands.demo.run._START_S", 0.01)
    monkeypatch.setattr("anabranch.commands.demo.run.current_status", lambda synchronizer: stage.shown)
    await Demo(DemoOptions(tmp_path, minutes=1e-4), stage.show, asyncio.Event()).run()
    assert "the held-out loss of an earlier version: the final model was not measured" in caplog.text
