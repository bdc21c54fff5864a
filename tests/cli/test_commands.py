"""Each command as a whole: everything that can be typed reaches whoever does the work, and every line that comes of
it is printed. The work itself is tested where it is done."""

from __future__ import annotations

import asyncio
import functools
import io
import json
import logging
import re
import time
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer.main
from rich.console import Console

from anabranch import cli
from anabranch.chaos.storm import StormOptions
from anabranch.commands.demo.run import DemoOptions
from anabranch.commands.doctor import Check
from anabranch.commands.simulate import TABLES, Shown
from anabranch.errors import AnabranchError, ServerUnreachable
from anabranch.frontends.task_runner.member_options import MemberOptions
from anabranch.frontends.task_runner.retrain import Retrained
from anabranch.orchestrator.options import MEMORY, LeadOptions, PageOptions
from anabranch.orchestrator.replay.archive import Remerged
from anabranch.orchestrator.replay.decisions import Replayed
from anabranch.queue.client.url import Invitation, RunUrl
from anabranch.queue.protocol.actions import ACTIONS
from anabranch.serving.readings import Source
from anabranch.simulate.estimate import Fleet
from anabranch.spec import parse_spec
from anabranch.workers.export.model_folder import ExportOptions

URL = "redis://:secret@127.0.0.1:0/0?run=mine"  # no port: nothing is reached
WHERE = RunUrl.parse(URL)


@pytest.fixture(autouse=True)
def _alone(monkeypatch, tmp_path):
    """In an empty folder, with no run in the environment."""
    monkeypatch.delenv("ANABRANCH_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("anabranch.cli.logs._about", {})
    logger = logging.getLogger("anabranch")
    level = logger.level
    yield
    logger.setLevel(level)


@pytest.fixture
def stand_in(monkeypatch):
    """Put something in the place of what does the work; returns what it is called with."""

    def replace(target, answer=None):
        calls = []

        def work(*given, **named):
            calls.append((*given, named) if named else given)
            return answer(*given, **named) if callable(answer) else answer

        monkeypatch.setattr(target, work)
        return calls

    return replace


def later(answer=None):
    async def work(*given, **named):
        return answer(*given, **named) if callable(answer) else answer

    return work


@functools.cache
def anabranch():
    return typer.main.get_command(cli.app)


def typed(*words, status=0):
    """What a command line says: `error` is what `main` would make one line of."""
    out, err, error = io.StringIO(), io.StringIO(), None
    with redirect_stdout(out), redirect_stderr(err):
        try:
            ended = anabranch().main([str(word) for word in words], "anabranch", standalone_mode=False) or 0
        except AnabranchError as raised:
            ended, error = 2, str(raised)
    assert ended == status, (out.getvalue(), err.getvalue(), error)
    return SimpleNamespace(out=out.getvalue(), err=err.getvalue(), error=error)


def everything(*words, status=0, besides=()):
    """The same for a command line that has every option of its command, but for `besides`."""
    command = anabranch()
    for word in words:
        command = getattr(command, "commands", {}).get(word, command)
    given = {str(word).partition("=")[0] for word in words} | {*besides}
    options = [{*option.opts, *option.secondary_opts} for option in command.params if option.opts[0].startswith("-")]
    assert [names for names in options if not names & given] == []
    return typed(*words, status=status)


# --- commands that take part --------------------------------------------------------------------------------


@pytest.fixture
def ending(monkeypatch, stand_in):
    """What the first signal asks for."""
    made, asking = SimpleNamespace(ask=object()), []
    monkeypatch.setattr("anabranch.cli.workers.call_on_signals", asking.append)
    calls = stand_in("anabranch.frontends.task_runner.shutdown.Ending", made)
    yield calls
    assert {*asking} == {made.ask}


def test_worker(stand_in, ending):
    ran, watched = (
        stand_in("anabranch.frontends.task_runner.run.run_worker"),
        stand_in("anabranch.workers.spot.watch"),
    )
    everything(
        "worker",
        URL,
        "--name=box",
        "--label=A100",
        "--device=cpu",
        "--threads=3",
        "--duty=0.5",
        "--task=synthetic",
        "--batch=auto",
        "--offload-base",
        "--own-data",
        "--warm-start",
        "--max-upload=20Mbit",
        "--max-download=30Mbit",
        "--model=m",
        "--data=d",
        "--column=c",
        "--lora",
        "--drain-s=4min",
        "--spot=gcp=http://127.0.0.1:0",
        "--on-notice=bye",
        "--diary=diaries",
        "--serving=http://127.0.0.1:0/m",
        "--serving-metrics=tgi",
        "--dtype=float16",
        "--4bit",
        "--gradient-checkpointing",
        "--micro-batch-tokens=512",
        "--slo-s=0.5",
        "--yield",
        "--metrics-port=9000",
        "--metrics-host=127.0.0.2",
        besides=["--pressure-file"],
    )
    [(where, options, end)] = ran
    assert where == WHERE.limited("20Mbit", "30Mbit")
    assert options == MemberOptions(
        name="box",
        label="A100",
        device="cpu",
        threads=3,
        duty=0.5,
        task="synthetic",
        batch="auto",
        offload_base=True,
        warm_start=True,
        own_data=True,
        trace=Path("diaries"),
        task_options={
            "model": "m",
            "data": "d",
            "column": "c",
            "lora": True,
            "dtype": "float16",
            "load_in_4bit": True,
            "gradient_checkpointing": True,
            "micro_batch_tokens": 512,
        },
        serving=Source("http://127.0.0.1:0/m", "tgi", 0.5, yields=True),
        metrics_host="127.0.0.2",
        metrics_port=9000,
    )
    assert ending == [(240.0, "bye")]
    assert watched == [("gcp=http://127.0.0.1:0", end.ask)]


def test_worker_on_a_machine_that_says_how_busy_it_is(stand_in, ending):
    ran = stand_in("anabranch.frontends.task_runner.run.run_worker")
    typed("worker", URL, "--pressure-file=f")
    assert ran[0][:2] == (WHERE, MemberOptions(serving=Source(Path("f"))))
    both = typed("worker", URL, "--pressure-file=f", "--serving=http://127.0.0.1:0/m", status=2).error
    assert "cannot be combined" in both
    assert "--yield requires --serving" in typed("worker", URL, "--yield", status=2).error
    assert len(ran) == 1


def test_evaluator(stand_in, ending):
    ran = stand_in("anabranch.frontends.task_runner.run.run_evaluator")
    everything(
        "evaluator",
        URL,
        "--name=eval",
        "--label=home",
        "--device=cpu",
        "--threads=3",
        "--every-s=7",
        "--task=hf",
        "--model=m",
        "--data=d",
        "--column=c",
        "--no-lora",
        "--prompt=def",
        "--samples=s.jsonl",
        "--temperature=0.5",
        "--drain-s=7",
        "--dtype=float32",
        "--no-4bit",
    )
    [(where, options, _)] = ran
    assert where == WHERE
    assert options == MemberOptions(
        name="eval",
        label="home",
        device="cpu",
        threads=3,
        every_s=7.0,
        task="hf",
        prompt="def",
        samples=Path("s.jsonl"),
        temperature=0.5,
        task_options={
            "model": "m",
            "data": "d",
            "column": "c",
            "lora": False,
            "dtype": "float32",
            "load_in_4bit": False,
        },
    )
    assert ending == [(7.0, None)]


# --- commands that begin a run ------------------------------------------------------------------------------

LEADS = [
    "--page-host=127.0.0.2",
    "--page-port=8001",
    "--page-name=a",
    "--page-name=b",
    "--price-per-hour=1.5",
    "--init=w.safetensors",
    "--checkpoints=s3://bucket/run",
    "--payloads=7001",
    "--drain-s=7",
    "--journal-mb=1",
    "--tape-mb=2",
    "--archive-mb=3",
    "--alert-url=http://127.0.0.1:0",
    "--sink=tensorboard:logs",
    "--sink=wandb:mine",
]
LED = LeadOptions(
    PageOptions("127.0.0.2", 8001, None, ("a", "b"), 1.5),
    Path("w.safetensors"),
    "s3://bucket/run",
    "7001",
    "",
    7.0,
    1,
    2,
    3,
    "http://127.0.0.1:0",
    ("tensorboard:logs", "wandb:mine"),
)
SETTINGS = ["--spec=run.toml", "--set=rounds.quorum=3"]


@pytest.fixture
def spec():
    Path("run.toml").write_text("[rounds]\ninner_steps = 48\n")
    return parse_spec({"rounds": {"inner_steps": 48, "quorum": 3}})


def running(ends, dead=None):
    """A run that is led until `ends`: by itself (stopped), or with its server (dead)."""

    supervisor = asyncio.Future()
    if ends == "dead":
        supervisor.set_result(None)
    stopped, known = asyncio.Event(), asyncio.Event()
    known.set()
    if ends == "stopped":
        stopped.set()
    return SimpleNamespace(
        synchronizer=SimpleNamespace(
            stopped=stopped, has_stored=True, known=known, loaded=known, checkpoints=None, core=None
        ),
        url=URL,
        task=asyncio.Future(),
        page="http://page",
        supervisor=supervisor,
        server=SimpleNamespace(log_tail=lambda: "out of memory"),
    )


def test_up(monkeypatch, stand_in, spec, caplog):
    asked, ends = [], "stopped"

    @asynccontextmanager
    async def bring_up(directory, *others, prepare):
        asked.append((directory, *others))
        (directory / "data").mkdir(parents=True, exist_ok=True)
        (directory / "url").write_text(URL)
        yield running(ends)

    monkeypatch.setattr("anabranch.host.up.bring_up", bring_up)

    @asynccontextmanager
    async def serving(host, synchronizer, _):
        if synchronizer.stopped.is_set():
            host.done.set()
        yield asyncio.get_running_loop().create_future()

    monkeypatch.setattr("anabranch.host.scheduler.host.Host.serving", serving)
    stand_in("anabranch.admin.operate.has_task", later(True))
    left = stand_in("anabranch.host.up.members_left", later())
    stand_in("anabranch.host.services.safekeeping.Safekeeping", SimpleNamespace(finish=later(), move=None))
    words = ["--dir=here", "--name=mine", *SETTINGS, "--host=127.0.0.3", "--port=7000", "--tls", *LEADS]
    job = ["--model", "--data", "--lora", "--epochs", "--learning-rate", "--patience", "--prompt"]  # test_job.py
    plainly = stand_in("anabranch.cli.logs.speak_plainly", None)
    printed = everything(
        "up",
        "--verbose",
        *words,
        "--write-budget-gb=50",
        "--public-url=none",
        besides=["--print-config", "--share-data", "--stay", "--linger-s", *job],
    ).out
    assert printed == (
        f"run directory: here\nstatus page:   http://page\njoin with:     ANABRANCH_URL='{URL}' anabranch worker\n"
    )
    mine = spec.model_copy(update={"name": "mine"})
    assert asked.pop() == (Path("here"), mine, "mine", replace(LED, write_budget_gb=50), "127.0.0.3", 7000, True)
    assert len(left) == 1, "a run that was stopped waits for its members"
    monkeypatch.setenv("ANABRANCH_ROUNDS__QUORUM", "5")
    assert not plainly
    typed("up", "--dir=here")
    assert len(plainly) == 1
    again = asked.pop()[3]
    sinks = (f"tensorboard:{Path('logs').absolute()}", "wandb:mine")
    assert again == replace(LED, page=replace(LED.page, port=0), init=None, sinks=sinks), "all else is remembered"
    resets = ["--alert-url=none", "--sink=none", "--page-name=none", "--price-per-hour=0", "--archive-mb=0"]
    resets += ["--drain-s=10", "--journal-mb=128", "--tape-mb=256"]
    typed("up", "--dir=here", "--payloads=none", "--page-host=127.0.0.1", "--checkpoints=", *resets)
    assert asked.pop()[1:] == (None, "mine", LeadOptions(drain_s=10.0), None, None, None)
    assert "ANABRANCH_ROUNDS__QUORUM: ignored, because run 'mine' exists" in caplog.text
    ends = "dead"
    assert "exited unexpectedly; its log:\nout of memory" in typed("up", "--dir=here", status=2).error
    assert asked.pop()[3].payloads == "", "the choice is remembered"
    assert len(left) == 3
    Path("there/data").mkdir(parents=True)  # as a server leaves it whose port was in use
    ends = "stopped"
    typed("up", "--dir=there")
    assert asked[-1][3].payloads == MEMORY
    assert asked.pop()[1].rounds.quorum == 5


def test_orchestrator(monkeypatch, stand_in, spec):
    asked = []

    @asynccontextmanager
    async def lead(where, given, folder, options):
        asked.append((where, given, folder and folder.path.name, options))
        yield running("stopped")

    monkeypatch.setattr("anabranch.host.up.lead", lead)
    begun = stand_in("anabranch.host.run_setup.definition.unless_begun", later())
    said = everything("synchronizer", URL, "--dir=here", "--page", *SETTINGS, *LEADS, besides=["--print-config"])
    assert said.out == "status page: http://page\n"
    mine = spec.model_copy(update={"name": "mine"})
    assert asked.pop() == (WHERE, mine, "here", LED)
    assert Path("here/url").read_text().strip() == URL
    assert not begun
    typed("synchronizer", URL, "--sink=tensorboard:~/logs")
    assert asked.pop()[3].sinks == (f"tensorboard:{Path('~/logs').expanduser()}",)
    begun.clear()
    typed("synchronizer", URL, "--no-page")
    assert asked.pop() == (WHERE, None, None, LeadOptions(None, drain_s=10.0))
    assert begun == [(WHERE, parse_spec({"name": "mine"}))]


def test_merger(monkeypatch, stand_in):
    made = stand_in("anabranch.orchestrator.model.remote.process.MergerProcess", SimpleNamespace(run=later()))
    everything("merger", URL, "--name=big")
    assert made == [(WHERE, "big")]


def test_demo(stand_in):
    found = {
        "rounds": {"all arrived": 5},
        "goodput": 0.9,
        "page": {"answers": 3, "failures": 1},
        "seconds": 30.0,
        "heldout_loss_start": 5.6,
        "heldout_loss_end": 1.7,
        "workers": [],
        "bytes_sent": 7,
        "checkpoint": "1",
        "ended": {},
    }
    made = stand_in("anabranch.commands.demo.run.Demo", SimpleNamespace(run=later(lambda: found)))
    fetched = stand_in("anabranch.commands.demo.adapter.fetch", ["fetching it"])
    Path("m").mkdir()
    words = ["--minutes=0.5", "--workers=2", "--port=8001", "--dir=here", "--text=texts", "--model=m", "--adapter"]
    said = everything("demo", *words, "--json")
    assert json.loads(said.out) == found, "and nothing else"
    assert said.err.startswith("fetching it\nheld-out loss of the global model: 5.600 → 1.700 nats")
    assert fetched == [("m",)]
    assert made[0][0] == DemoOptions(Path("here"), 0.5, 2, 8001, Path("texts"), "m")
    assert logging.getLogger("anabranch").level == logging.WARNING, "the panel says it all"
    found["ended"] = {"half": 1}
    assert "held-out loss" in typed("demo", status=1).out
    assert made[1][0].model is None
    assert made[1][0].directory.match("runs/demo-*-*")


# --- commands that look at a run, and change it ----------------------------------------------------------------

HERE = {
    "name": "box",
    "label": "",
    "role": "worker",
    "condition": "live",
    "gone": None,
    "complaint": None,
    "loss": 2.5,
    "heldout_loss": None,
    "steps": 12,
    "step_s": 0.25,
    "processed": 100.0,
    "applied": 90.0,
    "lately": None,
    "behind": 0,
    "network": None,
    "serving": None,
}
BAD = {**HERE, "name": "slow", "condition": "stuck", "complaint": "slow is stuck"}
GONE = {**HERE, "name": "away", "gone": "away: no heartbeat for 3.0 s"}


def test_status(stand_in, monkeypatch):
    """With advice that can be pasted; where there is no such run, the exit status says so, too."""
    finding = {"kind": "no evaluator", "says": "nobody measures", "remedy": "start one: anabranch evaluator URL"}
    shown = {"run": "mine", "phase": "training", "findings": [finding]}
    stand_in("anabranch.admin.operate.status", later(lambda url: shown))
    assert typed("status", URL).out == "run mine: training\n! nobody measures; start one: anabranch evaluator URL\n"
    monkeypatch.setenv("ANABRANCH_URL", URL)
    told = json.loads(everything("status", "--json", "--details", besides=["--watch"]).out)
    assert told == {**shown, "findings": [{**finding, "remedy": "start one: anabranch evaluator"}]}
    finding["kind"] = "no run"
    typed("status", status=2)


@pytest.mark.parametrize("as_json", [False, True])
def test_status_is_watched_through_an_outage(as_json, monkeypatch):
    """Each finding is said when it is new. Ctrl-C is how it is meant to end."""
    finding = {"kind": "no evaluator", "says": "nobody measures", "remedy": "start one: anabranch evaluator URL"}
    well, slept = {"run": "mine", "phase": "training", "findings": [finding], "members": []}, []
    looks = iter([well, well, ServerUnreachable("Redis does not answer"), well])

    async def look(url):
        if isinstance(found := next(looks), Exception):
            raise found
        return dict(found)

    def sleep(seconds):
        slept.append(seconds)
        if len(slept) == 4:
            raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.admin.operate.status", look)
    monkeypatch.setattr("anabranch.cli.operators.time", SimpleNamespace(sleep=sleep, strftime=lambda _: "12:00:00"))
    lines = typed("status", URL, "--watch", *["--json"] * as_json).out.splitlines()
    if as_json:
        told = list(map(json.loads, lines))
        assert [shown["phase"] for shown in told] == ["training", "training", "Redis does not answer", "training"]
        assert ["members" in shown for shown in told] == [True, True, False, True], "old figures are none"
        return
    measures = "12:00:00  ! nobody measures; start one: anabranch evaluator URL"
    silent = (
        "12:00:00  ! Redis does not answer; the last known status is shown; the run resumes automatically when the "
    )
    assert lines == [
        "12:00:00  training",
        measures,
        "12:00:00  training",
        "12:00:00  Redis does not answer",
        f"{silent}server recovers",
        "12:00:00  training",
        measures,
    ]
    assert slept == [1.0] * 4


def test_status_is_drawn_on_a_terminal(monkeypatch, stand_in):
    """Again and again; whoever is gone at the first look is an error."""
    out, slept, shown = io.StringIO(), [], {"run": "mine", "phase": "training", "findings": []}
    screen = functools.partial(Console, file=out, force_terminal=True, width=60, height=12)
    monkeypatch.setattr("anabranch.cli.operators.plain_console", screen)

    def sleep(seconds):
        slept.append(seconds)
        shown["phase"] = "paused"
        if len(slept) == 2:
            raise KeyboardInterrupt

    def look(url):
        return dict(shown)

    stand_in("anabranch.admin.operate.status", later(look))
    monkeypatch.setattr("anabranch.cli.operators.time", SimpleNamespace(sleep=sleep))
    assert typed("status", URL, "--watch").out == ""
    drawn = re.sub(r"\x1b\[[\d;?]*\w", "", out.getvalue())
    assert 0 <= drawn.index("run mine: training") < drawn.index("run mine: paused")

    def nobody(url):
        raise ServerUnreachable("Redis does not answer")

    stand_in("anabranch.admin.operate.status", later(nobody))
    assert typed("status", URL, "--watch", status=2).error == "Redis does not answer"


def test_workers(stand_in):
    """Those first who need attention."""
    shown = {"members": [HERE, BAD, GONE], "departed": [{"name": "old", "gone": "old left"}]}
    stand_in("anabranch.admin.operate.status", later(shown))
    told = json.loads(everything("workers", URL, "--json").out)
    assert told == {"members": [BAD, GONE, HERE], "departed": shown["departed"]}
    lines = typed("workers", URL).out.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["member", "slow", "box"]
    assert lines[3:] == ["! slow is stuck", "gone: away: no heartbeat for 3.0 s", "gone: old left"]
    stand_in("anabranch.admin.operate.status", later({**shown, "members": []}))
    assert typed("workers", URL).out.splitlines()[1:] == ["gone: old left"], "also when nobody is there any more"


def test_runs(stand_in):
    run = {"run": "mine", "phase": "paused", "leader": True, "live": 3, "tokens": 5, "parameters": 7, "bytes": None}
    stand_in("anabranch.admin.operate.runs", later(lambda url: [run] if url == WHERE else []))
    assert json.loads(everything("runs", URL, "--json").out) == [run]
    assert "mine  paused" in typed("runs", URL).out
    assert typed("runs", f"{URL}s").out == "no run on this server; start one with: anabranch synchronizer URL\n"


def test_doctor(stand_in):
    found = [
        Check("server", True, "Valkey 8"),
        Check("disk", None, "5 GB"),
        Check("memory", False, "full", "add"),
    ]

    async def examine(*_):
        for check in found:
            yield check

    asked = stand_in("anabranch.commands.doctor.examine", examine)
    told = everything("doctor", URL, "--parameters=125M", "--workers=3", "--json", status=1).out
    assert json.loads(told) == [check._asdict() for check in found]
    said = typed("doctor", URL, status=1).out
    assert said == "ok  server: Valkey 8\n    disk: 5 GB\nFIX memory: full; add\n"
    assert asked == [(WHERE, None, 125_000_000, 3), (WHERE, None, None, None)]
    found.pop()
    typed("doctor", URL)


@pytest.mark.parametrize("action", ACTIONS)
def test_actions(action, stand_in):
    """The same for all of them; what they do to a run is tested with its server."""
    takes, help_text = ACTIONS[action]
    words, details = {
        "nothing": ([], {}),
        "member": (["box"], {"key": "box"}),
        "setting": (["rounds.quorum = 3"], {"key": "rounds.quorum", "value": 3}),
    }[takes]
    obeyed = stand_in("anabranch.admin.operate.obeyed", later(lambda url, action, say, **_: say("it is done")))
    sent = stand_in("anabranch.admin.operate.command", later())
    assert typed(action, URL, *words).out == "it is done\n"
    assert [call[:2] + call[3:] for call in obeyed] == [(WHERE, action, *([details] if details else []))]
    assert everything(action, URL, *words, "--no-wait", besides=["--to"]).out == f"{action}: sent to run mine\n"
    assert sent == [(WHERE, action, *([details] if details else []))]
    assert help_text in " ".join(typed(action, "--help").out.split())


def test_restore(stand_in):
    put = stand_in("anabranch.orchestrator.storage.restore.restore", later("it is there"))
    assert everything("restore", "somewhere", URL, "--force").out == "it is there\n"
    typed("restore", "somewhere", URL)
    assert put == [(WHERE, "somewhere", {"force": True}), (WHERE, "somewhere", {"force": False})]


def test_remove(stand_in):
    def remove(url, agree, payloads):
        agree("it is large")
        return f"{url.run} is removed"

    removed = stand_in("anabranch.admin.operate.remove", later(remove))
    assert everything("remove", URL, "--payloads=7001", "--yes").out == "it is large\nmine is removed\n"
    assert [(call[0], call[2]) for call in removed] == [(WHERE, "7001")]


# --- commands that say who may do what ----------------------------------------------------------------------


def test_invitations(stand_in):
    stand_in("anabranch.admin.invitations.preparations", later([]))
    stand_in("anabranch.admin.operate.has_task", later(True))
    made = stand_in("anabranch.admin.invitations.invite", later((Invitation("mine", "ada"), "pass", ["it forgets"])))
    joins = "ANABRANCH_URL='redis://mine~ada:pass@127.0.0.1:0/0?run=mine' anabranch worker\n"
    said = everything("invite", "--name=ada", f"--url={URL}", "--expires=2h")
    assert said.out == joins == typed("invite", "--name=ada", URL).out
    assert said.err.splitlines() == [
        "note: it forgets",
        "note: ada is invited until it is revoked; `anabranch revoke` withdraws the invitation",
    ]
    assert made == [(WHERE, "ada", 7200.0), (WHERE, "ada", None)]

    own = "rediss://:secret@127.0.0.1:0/0?ssl_certfile=c&ssl_keyfile=k&run=mine"
    said = typed("invite", "--name=ada", own)
    assert said.out == joins.replace("redis://", "rediss://"), "our certificate is not for others"
    assert "ada also needs a client certificate: add &ssl_certfile=FILE&ssl_keyfile=FILE to that URL" in said.err

    ended = stand_in("anabranch.admin.invitations.revoke", later(["it forgets"]))
    said = typed("revoke", URL, "ada")
    assert (said.out, said.err) == ("revoked the invitation of ada\n", "note: it forgets\n")
    assert ended == [(WHERE, "ada")]

    there = [
        {"name": "ada", "until": None, "ends": "until it ends"},
        {"name": "bo", "until": 5, "ends": "soon"},
    ]
    stand_in("anabranch.admin.invitations.invitations", later(lambda url: there))
    assert json.loads(everything("invitations", URL, "--json").out) == there
    assert typed("invitations", URL).out == "ada  until it ends\nbo   soon\n"
    there.clear()
    assert typed("invitations", URL).out == "no invitations; create one with: anabranch invite --name NAME\n"


def test_acl(stand_in):
    lines = stand_in("anabranch.admin.invitations.role_lines", ["ACL SETUSER a", "ACL SETUSER b"])
    assert typed("acl", URL).out == "ACL SETUSER a\nACL SETUSER b\n"
    made = stand_in(
        "anabranch.admin.invitations.install_roles",
        later(({"reader": WHERE, "worker": WHERE}, ["it forgets"])),
    )
    said = everything("acl", URL, "--install")
    assert (said.out, said.err) == (f"reader: {URL}\nworker: {URL}\n", "note: it forgets\n")
    assert lines == made == [(WHERE,)]


# --- commands for what was trained, and how -----------------------------------------------------------------


def test_sample_and_export(stand_in):
    text = stand_in("anabranch.workers.export.sample.sample_checkpoint", "def f():")
    words = ["--prompt=def", "--bytes=7", "--temperature=0.5", "--seed=3", "--task=hf", "--model=m", "--lora"]
    stand_in("anabranch.checkpoints.listing.best_checkpoint", SimpleNamespace(location="best", loss=1.0, tokens=5))
    assert everything("sample", "run", *words, "--best").out == "def f():\n"
    assert text == [("best", "def", 7, 0.5, 3, {"task": "hf", "options": {"model": "m", "lora": True}})]
    written = stand_in("anabranch.workers.export.model_folder.export_checkpoint", ["a", "b"])
    said = everything("export", "run", "out", "--format=gguf", "--config=c.json", "--max-shard-mb=7", "--best").out
    assert said == "out: a, b\n"
    assert written == [("best", Path("out"), ExportOptions("gguf", Path("c.json"), 7))]


FOUND = {"best": 3}
TABLE = Shown("of two machines", ["way", "goodput"], [["alone", "88"]], ["off by 1 %"])
PRINTED = ["of two machines", "way    goodput", "alone       88", "off by 1 %"]


def printed(result):
    return [line.rstrip() for line in result.out.splitlines()]


def test_simulate(monkeypatch, stand_in, spec):
    """Exactly one of its kinds."""
    of_chips, of_day, of_sweep = (
        stand_in(f"anabranch.commands.simulate.{name}", (FOUND, TABLE)) for name in ("chips", "day", "sweep")
    )
    words = [
        "--chips=64",
        "--mtbf-hours=100",
        "--slice-chips=4",
        "--parameters=2e9",
        "--step-s=3",
        "--link=20Gbit",
        "--seed=5",
        *SETTINGS,
    ]
    said = everything("simulate", *words, "--json", besides=["--table", "--workers", "--sweep"])
    assert json.loads(said.out) == FOUND
    assert of_chips == [(Fleet(64, 100.0, 4, 2e9, 3.0, 20.0), 5)]
    assert printed(typed("simulate", "--workers=f.toml", *SETTINGS, "--seed=5")) == PRINTED
    assert of_day == [(Path("f.toml"), spec, 5)]
    typed("simulate", "--workers=f.toml", *SETTINGS, "--seed=5", "--sweep=rounds.quorum=1,2", "--sweep=a=3")
    assert of_sweep[0][:4] == (Path("f.toml"), spec, ["rounds.quorum=1,2", "a=3"], 5)
    seeds = []
    monkeypatch.setitem(TABLES, "published", (lambda seed: seeds.append(seed) or FOUND, lambda result: TABLE))
    assert printed(typed("simulate", "--table=published", "--seed=5")) == PRINTED
    assert seeds == [5]
    assert "launch --estimate" in typed("simulate", "--table=published").err
    for both in ([], ["--chips=8", "--table=published"]):
        assert "specify what to simulate" in typed("simulate", *both, status=2).error


def test_chaos(stand_in):
    made = stand_in("anabranch.chaos.report.chaos", later(FOUND))
    stand_in("anabranch.chaos.report.describe", lambda found: f"best: {found['best']}")
    words = ["--workers=3", "--minutes=0.5", "--faults-per-hour=60", "--faults=kill,slow", "--seed=5", "--dir=here"]
    assert json.loads(everything("chaos", *words, "--json").out) == FOUND
    assert made[0][0] == StormOptions(Path("here"), 3, 0.5, 60.0, ("kill", "slow"), 5)
    assert typed("chaos").out == "best: 3\n"
    assert logging.getLogger("anabranch").level == logging.WARNING, "its lines are enough"
    assert made[1][0].directory.match("runs/chaos-*-*")


def test_calibrate_and_hours(stand_in):
    result = {**FOUND, "settings": {"policy": "fixed", "every_s": 30.0}}
    asked = stand_in("anabranch.commands.simulate.calibrated", (result, TABLE))
    assert printed(typed("calibrate", "a", "b")) == [*PRINTED, "written to policy.toml"]
    assert asked == [([Path("a"), Path("b")],)]
    assert json.loads(everything("calibrate", "a", "--out=mine.toml", "--json").out) == result
    written = Path("mine.toml").read_text()
    assert written == '[serving]\npolicy = "fixed"\nevery_s = 30.0\n' == Path("policy.toml").read_text()

    stand_in("anabranch.simulate.loads.read_loads", "loads")
    rows = stand_in("anabranch.simulate.loads.by_hour", [{"worker": "box", "cost": 1.5}, {"worker": "b", "cost": 2}])
    assert everything("hours", "run", "--out=h.csv", "--price-per-hour=1.5").out == "2 rows written to h.csv\n"
    assert rows == [("loads", 1.5)]
    assert Path("h.csv").read_text() == "worker,cost\nbox,1.5\nb,2\n"


EVENTS = [
    {"id": 1, "time": 1.0, "kind": "joined", "reason": "box joined", "name": "box", "speed": 5},
    {"id": 2, "time": 2.0, "kind": "merged", "reason": "all arrived"},
]


@pytest.mark.parametrize("of", ["folder", "server"])
def test_event_log(of, stand_in):
    async def from_server(url, follow):
        for event in EVENTS:
            yield event

    asked, where = stand_in("anabranch.admin.operate.event_log", from_server), URL
    if of == "folder":
        Path("run").mkdir()
        Path("run/tape.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in EVENTS))
        where = "run"
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(1.0))
    assert typed("events", where).out == f"{at}  joined         box joined\n"
    assert len(typed("events", where, "--all").out.splitlines()) == 2
    assert list(map(json.loads, typed("events", where, "--json").out.splitlines())) == EVENTS
    assert typed("events", where, "--out=t.csv").out == "2 events written to t.csv\n"
    assert Path("t.csv").read_text().splitlines() == [
        "id,time,kind,reason,name,incarnation,round,fragment,version,tokens,details",
        '1,1.0,joined,box joined,box,,,,,,"{""speed"": 5}"',
        "2,2.0,merged,all arrived,,,,,,,",
    ]
    assert "--out and --follow" in typed("events", where, "--out=t.csv", "--follow", status=2).error
    assert asked == ([] if of == "folder" else 4 * [(WHERE, {"follow": False})])
    typed("events", URL, "--follow")
    assert asked[-1] == (WHERE, {"follow": True})

    async def until_ctrl_c(url, follow):
        yield EVENTS[0]
        raise KeyboardInterrupt

    stand_in("anabranch.admin.operate.event_log", until_ctrl_c)
    assert typed("events", URL, "--follow").out == f"{at}  joined         box joined\n"


def test_report(stand_in):
    stand_in("anabranch.report.collect", lambda run: [run, f"{run}!"])
    stand_in("anabranch.report.render", ", ".join)
    assert everything("report", "a", "b", "--out=r.html").out == "written to r.html\n"
    assert Path("r.html").read_text() == "a, a!, b, b!"


REPLAYED = {
    "decisions": (
        "orchestrator.replay.decisions.replay_decisions",
        2,
        Replayed(events=5000, decisions=7),
        "1: 5,000 events, 7 decisions so far",
    ),
    "merges": ("orchestrator.replay.archive.replay_merges", 2, Remerged(merges=7), "1: 7 merges so far"),
    "train": (
        "frontends.task_runner.retrain.retrain",
        4,
        Retrained(steps=5000, contributions=7),
        "1: 5,000 steps, 7 contributions so far",
    ),
}


@pytest.mark.parametrize("kind", REPLAYED)
def test_replay(kind, stand_in):
    """How far it has come, what came of it, and by the status whether it was the same."""
    place, words, done, so_far = REPLAYED[kind]

    def again(*given, **_):
        if len(given) == words:
            given[-1]("1" if kind == "train" else Path("1"), done)
        return done

    if kind == "train":
        stand_in("anabranch.orchestrator.replay.archive.replay_merges", Remerged())
    asked = stand_in(f"anabranch.{place}", again)
    assert typed("replay", kind, "run").out == f"{so_far}\nidentical: {done.done}\n"
    assert json.loads(typed("replay", kind, "run", "--json").out) == vars(done)
    done.difference = "round 3"
    assert typed("replay", kind, "run", status=1).out.endswith(f"first difference, after {done.done}: round 3\n")
    if kind == "train":
        assert asked[0][0] == Path("run/diaries")
        typed("replay", kind, "run", "--diaries=d", status=1)
        assert asked[-1][0] == Path("d")
        stand_in("anabranch.orchestrator.replay.archive.replay_merges", Remerged("round 3"))
        assert "the run's merges could not be reproduced: round 3" in typed("replay", kind, "run", status=2).error


def test_what_if(stand_in):
    asked = stand_in("anabranch.commands.simulate.what_if", (FOUND, TABLE))
    assert json.loads(everything("replay", "what-if", "run", "--set=a=1", "--seed=5", "--json").out) == FOUND
    assert printed(typed("replay", "what-if", "run")) == PRINTED
    assert asked == [([], ["a=1"], 5), ([], (), 0)]
