"""The host's terminal speaks about the user's job, and the other forms of the log keep every detail."""

import logging
from types import SimpleNamespace

import pytest

from anabranch.cli import logs
from anabranch.launch.ssh.remote import log_only
from anabranch.orchestrator.core.instructions import NO_HINTS, NOT_ON_TERMINAL, LogHints, Note
from anabranch.orchestrator.core.job import progress
from anabranch.orchestrator.reporting.event_lines import log_event
from anabranch.orchestrator.reporting.event_log import EventLog, logged_event
from anabranch.queue.protocol.messages import JobRecipe
from anabranch.spec import RunSpec
from anabranch.terminal import wording

EVALUATED = "held-out loss 2.1311, the best so far"
EVENTS = [
    ("joined", "worker a joined"),
    ("born", "version 0 of 8 fragments"),
    ("gone", "a: no heartbeat for 3.1 s", LogHints(departure="silent")),
    ("closed", "a's token ledger is closed"),
    ("of a later release", "something new"),
    ("checkpoint", "runs/mine/1"),
    ("evaluated", "held-out loss 2.1311 at 1,600 tokens, the best so far", LogHints(brief=EVALUATED)),
    ("checkpoint", "runs/mine/1"),
]
TRAINING = {
    "phase": "training",
    "fragments": [1],
    "tokens": 1530,
    "heldout": [],
    "live": 2,
    "progress": 0.25,
    "rounds": {"all arrived": 50, "grace expired": 0, "abandoned": 0},
    "settings": {"inner_steps": 8},
    "job": {"step": 50, "steps": 200},
    "pace": {"left_s": 300.0},
    "loss": 1.5,
}


@pytest.fixture
def terminal(capsys, monkeypatch, caplog):
    def begin(form="text", debug=False):
        monkeypatch.setattr(logging, "basicConfig", lambda level, handlers: added.extend(handlers))
        monkeypatch.setattr("sys.excepthook", None)
        logs.begin(form, debug=debug)
        logging.getLogger().addHandler(*added)
        logs.speak_plainly()
        return lambda: [line[20:] for line in capsys.readouterr().err.splitlines()]

    added = []
    caplog.set_level(logging.INFO, "anabranch")
    yield begin
    logging.getLogger().removeHandler(*added)


def log_note(kind, reason, hints=NO_HINTS, **details):
    log_event(EventLog(None).stamp(logged_event(Note(reason, kind, details, hints))), 1)


def log_events():
    for event in EVENTS:
        log_note(*event)


def blocked(kind, says):
    return TRAINING | {"phase": says, "findings": [{"kind": kind, "says": says, "remedy": "act", "tone": "bad"}]}


def test_each_event_that_matters_has_one_plain_line(terminal):
    lines = terminal()
    log_events()
    assert lines() == [
        "worker a joined",
        "lost a: no heartbeat for 3.1 s. The run goes on without it; start it again to rejoin",
        "something new",
        "saved a checkpoint in runs/mine/1",
        "held-out loss 2.1311, the best so far",
    ]


def test_a_job_is_described_without_internal_terms_and_a_larger_batch_is_told_once(terminal):
    lines = terminal()
    events = [
        *({"kind": "job", "reason": f"an example counts as {one}", "discount": one} for one in (0.7, 1.0, 0.74)),
        {"kind": "distant", "reason": "a switches to push mode", "name": "a"},
    ]
    state = SimpleNamespace(initialized=True, spec=RunSpec())
    request = SimpleNamespace(fingerprint="", items=27)
    [note] = progress.declare_script(state, SimpleNamespace(name="a"), request, JobRecipe(steps=9, batch=3, start=2))
    for event in [logged_event(note), *events]:
        log_event(event, 1)
    declared, larger, slow = lines()
    assert declared == "a declared the job: 9 steps, resumed at step 2"
    assert larger.startswith("the workers' batches add up to more than the script's")
    assert slow.startswith("the link of a is slow")


@pytest.mark.parametrize("options", [{"form": "json"}, {"debug": True}], ids=str)
def test_json_and_debugging_keep_every_event(terminal, options):
    lines = terminal(**options)
    log_events()
    assert all(kind in line and reason in line for (kind, reason, *_), line in zip(EVENTS, lines(), strict=True))


def test_a_language_model_gets_its_tokens_per_second():
    shown = TRAINING | {"job": {"spares": ["b"], "has_text": True}, "pace": {"trained_per_s": 12345.0}}
    assert "loss 1.5, 12.3k tokens/s, 2 workers (1 spare)," in wording.progress_line(shown)


async def test_the_progress_and_each_obstacle_are_told_once(terminal, monkeypatch):
    lines, idle = terminal(), blocked("no worker", "no live worker")
    states = [TRAINING, blocked("short pause", "evaluating"), TRAINING, idle, idle, TRAINING, idle]
    states += [blocked("standstill", f"no merge for {seconds} s") for seconds in (60, 61)]
    monkeypatch.setattr(wording, "LOOK_S", 0.0)
    with pytest.raises(IndexError):
        await wording.report(lambda: states.pop(0))
    assert lines() == [
        "step 50 of 200 (25%), loss 1.5, 2 workers, sync interval 8, about 5 min left",
        *["no live worker; act"] * 2,
        "no merge for 60 s; act",
    ]


@pytest.fixture
def launched_host(terminal, monkeypatch, capsys):
    """Like `terminal`, but its reader gives the lines of the host's log, and those that its launcher shows."""

    def read():
        logged, shown = log_only.Separator().separate(capsys.readouterr().err.encode())
        shown_lines = shown.replace(log_only.BLANK, b"").decode().splitlines()
        return [line[20:] for line in logged.decode().splitlines()], [line for line in shown_lines if line]

    def begin():
        monkeypatch.setenv(log_only.VARIABLE, "1")
        terminal()
        return read

    return begin


#: The reasons of the second and third case look like those that earlier releases recognized by their words.
@pytest.mark.parametrize("reason", ["anything", "a left: done", "H = 8: no heartbeat, held-out loss at 1,600 tokens"])
def test_rewording_a_reason_changes_nothing_but_its_words(launched_host, caplog, reason):
    lines = launched_host()
    log_note("set", reason, NOT_ON_TERMINAL)
    log_note("gone", reason, LogHints(departure="done"))
    log_note("gone", reason, LogHints(departure="silent"))
    log_note("gone", reason)
    log_note("evaluated", reason, loss=1.0)
    log_note("evaluated", reason, loss=None)
    lost = f"lost {reason}. The run goes on without it"
    logged, shown = lines()
    assert logged == [reason, f"{lost}; start it again to rejoin", reason, reason, reason]
    assert shown == [lost, reason, reason]
    assert [record.getMessage()[0] for record in caplog.records if record.event == "gone"] == ["·", "✕", "✕"]


async def test_a_launcher_shows_neither_the_progress_nor_a_remedy_that_it_applies_itself(launched_host, monkeypatch):
    lines = launched_host()
    states = [TRAINING, blocked("no worker", "reworded"), blocked("standstill", "waiting for a merge")]
    monkeypatch.setattr(wording, "LOOK_S", 0.0)
    with pytest.raises(IndexError):
        await wording.report(lambda: states.pop(0))
    logged, shown = lines()
    assert len(logged) == 3
    assert shown == ["waiting for a merge; act"]


def test_hints_are_not_stored():
    assert logged_event(Note("why", "gone", {}, LogHints("brief", "done"))) == {"kind": "gone", "reason": "why"}
