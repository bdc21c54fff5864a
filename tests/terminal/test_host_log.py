"""The host's terminal speaks about the user's job, and the other forms of the log keep every detail."""

import logging

import pytest

from anabranch.cli import logs
from anabranch.orchestrator.reporting.event_lines import log_event
from anabranch.terminal import wording

EVENTS = [
    ("joined", "worker a joined"),
    ("born", "version 0 of 8 fragments"),
    ("gone", "a: no heartbeat for 3.1 s"),
    ("closed", "a's token ledger is closed"),
    ("of a later release", "something new"),
    ("checkpoint", "runs/mine/1"),
    ("evaluated", "held-out loss 2.1311 at 1,600 tokens, the best so far"),
    ("checkpoint", "runs/mine/1"),
]
TRAINING = {
    "phase": "training", "fragments": [1], "tokens": 1530, "heldout": [], "live": 2, "progress": 0.25,
    "rounds": {"all arrived": 50, "grace expired": 0, "abandoned": 0}, "settings": {"inner_steps": 8},
    "job": {"step": 50, "steps": 200}, "pace": {"left_s": 300.0},
    "members": [{"name": name, "steps": 1, "loss": loss, "gone": name == "c"} for loss, name in enumerate("abc", 1)],
}  # fmt: skip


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


def log_events():
    for kind, reason in EVENTS:
        log_event({"kind": kind, "reason": reason}, 1)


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
        {"kind": "job", "reason": "a declared the job: 9 steps with a batch of 3, resumed at step 2", "batch": 3},
        *({"kind": "job", "reason": f"an example counts as {one}", "discount": one} for one in (0.7, 1.0, 0.74)),
        {"kind": "distant", "reason": "a switches to push mode", "name": "a"},
    ]
    for event in events:
        log_event(event, 1)
    declared, larger, slow = lines()
    assert declared == "a declared the job: 9 steps, resumed at step 2"
    assert larger.startswith("the workers' batches add up to more than the script's")
    assert slow.startswith("the link of a is slow")


@pytest.mark.parametrize("options", [{"form": "json"}, {"debug": True}], ids=str)
def test_json_and_debugging_keep_every_event(terminal, options):
    lines = terminal(**options)
    log_events()
    assert all(kind in line and reason in line for (kind, reason), line in zip(EVENTS, lines(), strict=True))


def test_a_spare_is_counted_but_its_old_loss_is_not():
    shown = TRAINING | {"job": {"spares": ["b"]}}
    assert "loss 1, 2 workers (1 spare)," in wording.progress_line(shown, wording.RecentLoss().take(shown, 0.0))


def test_the_loss_is_the_mean_of_the_recent_steps_and_counts_each_once():
    def take(now, steps, loss):
        return recent.take({"members": [{"name": "a", "gone": False, "steps": steps, "loss": loss}]}, now)

    recent = wording.RecentLoss()
    assert [take(*one) for one in ((0, 1, 4.0), (1, 1, 4.0), (2, 2, 1.0), (3, 3, 1.0))] == [4, 4, 2.5, 2]
    assert take(100, 3, 1.0) == 1, "a long step keeps its loss"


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
