"""What the event log says of each kind of event: every field that page, reports and other programs find there."""

from __future__ import annotations

from typing import Any

from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.reporting.event_log import logged_event
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import Bench, Puppet, claim, digest, make_spec, only


def a_life() -> Bench:
    """Everything that people are told of happens once."""
    bench = Bench(make_spec(quorum=2), sizes=(10, 30), born=False)
    bench.join("a", can_init=True, label="A100", device="cuda:0")
    bench.say("a", msg.Init(incarnation=1, layout=claim("a"), fragments=claim("a")), b"1-0")
    bench.send(ev.InitReady(1, "layout", (10, 30), (digest(0, 0), digest(1, 0)), b"1-0"))
    bench.puppets["a"] = Puppet("a", 1, 2, timeline=bench.state.timeline)
    bench.steps(a=1)
    bench.join("x", layout_hash="other")
    for name in ("b", "c", "d"):
        bench.worker(name)
    bench.puppets["d"].extra = {"train_s": 3.0, "rest_s": 1.0, "life_s": 5.0, "bytes_sent": 70}
    bench.steps(a=2, b=2, c=2, d=2)
    bench.decline("d", 1, "busy")
    gone = bench.offer("a")
    bench.send_offer(gone)
    bench.fetch_failed(gone, "a chunk expired", gone=True)
    bench.contribute("c", base_digest=digest(1, 9))
    bench.contribute("a", tokens=10**6, processed=5)
    bench.contribute("a")
    for order in only(do.Merge, [*bench.contribute("b"), *bench.elapse(1.0)]):
        bench.merge(order)
    bench.contribute("d", base=0, round=1, tokens=200)
    bench.leave("d", "done")
    bench.puppets["d"].silent = True
    bench.contribute("c", 1)
    bench.puppets["c"].silent = True
    bench.elapse(3.0)
    bench.puppets["c"].silent = False
    bench.elapse(1.0)
    for event in (
        ev.Unreadable("b", b"9-0", "not msgpack"),
        ev.MemorySeen(0.84),
        ev.MemorySeen(0.5),
        ev.Saved("checkpoints/3", command="ab"),
        ev.Saved("", "disk full"),
    ):
        bench.send(event)
    for words in (
        ("pause",),
        ("resume",),
        ("set", "rounds.quorum", 1),
        ("drain", "b"),
        ("drop", "c"),
        ("admit", "c"),
    ):
        bench.command(*words, by="ann")
    bench.elapse(15.0)
    bench.send(ev.Returned("it went back"))
    bench.command("stop", by="ann")
    return bench


EVENTS: list[dict[str, Any]] = [
    {
        "kind": "joined",
        "name": "a",
        "incarnation": 1,
        "role": "worker",
        "label": "A100",
        "device": "cuda:0",
        "reason": "worker a joined (A100)",
    },
    {"kind": "init asked", "incarnation": 1, "together": [], "reason": "the initial model is requested from a"},
    {"kind": "born", "reason": "version 0 of 2 fragments, 40 parameters", "timeline": "0-bench"},
    {
        "kind": "turned away",
        "name": "x",
        "reason": "the model's tensors differ from the run's (layout hash)",
        "retry": False,
        "is_full": False,
    },
    {
        "kind": "opened",
        "round": 1,
        "fragment": 0,
        "timeline": "0-bench",
        "base": 0,
        "called": [1, 2, 3, 4],
        "deferred": [],
        "distant": [],
        "reason": "b made 2 steps (H/P = 2)",
    },
    {
        "kind": "declined",
        "reason": "d declined round 1: busy",
        "round": 1,
        "fragment": 0,
        "incarnation": 4,
        "name": "d",
    },
    {
        "kind": "resend",
        "incarnation": 1,
        "fragment": 0,
        "base": 0,
        "parcel": 0,
        "reason": "payload of a is gone: a chunk expired",
    },
    {
        "kind": "rejected",
        "reason": "its base weights differ from the run's (digest)",
        "incarnation": 3,
        "name": "c",
        "fragment": 0,
        "base": 0,
        "tokens": 300,
    },
    {
        "kind": "refused",
        "reason": "contribution of a refused: 1000000 tokens sent, only 5 ever processed",
        "incarnation": 1,
    },
    {
        "kind": "merged",
        "round": 1,
        "fragment": 0,
        "timeline": "0-bench",
        "version": 1,
        "closed": "all arrived",
        "verdicts": [
            {"incarnation": 1, "fragment": 0, "base": 0, "applied": True, "tokens": 300, "reason": "", "parcel": 0},
            {"incarnation": 2, "fragment": 0, "base": 0, "applied": True, "tokens": 300, "reason": "", "parcel": 0},
            {
                "incarnation": 3,
                "fragment": 0,
                "base": 0,
                "applied": False,
                "tokens": 300,
                "reason": "its base weights differ from the run's (digest)",
                "parcel": 0,
            },
        ],
        "tokens": 150,
        "reason": "all arrived after 0.00 s: 2 of 2",
        "difference": None,
        "weights": [[1, 300, 3, 30000.0], [2, 300, 3, 30000.0]],
        "quorum_s": 0.0,
        "waited_s": 0.0,
        "merge_s": 1.0,
    },
    {
        "kind": "settled",
        "verdicts": [
            {
                "incarnation": 4,
                "fragment": 0,
                "base": 0,
                "applied": False,
                "tokens": 0,
                "reason": "late: based on version 0, the run is at 1",
                "parcel": 0,
            }
        ],
        "reason": "late: based on version 0, the run is at 1",
    },
    {"kind": "gone", "reason": "d left: done", "incarnation": 4, "name": "d", "left": True},
    {
        "kind": "closed",
        "reason": "d's token ledger is closed, 225 tokens lost",
        "incarnation": 4,
        "name": "d",
        "lost": 225,
        "books": [[0, 0, 0], [0, 0, 300]],
        "last_of_name": True,
    },
    {
        "kind": "back",
        "reason": "c is back: its heartbeat resumed before its token ledger was closed",
        "incarnation": 3,
        "name": "c",
    },
    {
        "kind": "server full",
        "reason": (
            "the server is 84% full: no round opens until it is below 75%; "
            "raise its maxmemory, or wait for payloads to expire"
        ),
        "share": 0.84,
    },
    {"kind": "server has room", "reason": "the server is 50% full: rounds open again", "share": 0.5},
    {"kind": "checkpoint", "reason": "checkpoints/3", "where": "checkpoints/3", "command": "ab"},
    {
        "kind": "trouble",
        "reason": "no checkpoint was written: disk full",
        "where": "",
        "command": "",
        "nothing_to_write": False,
    },
    {"kind": "announced", "what": "pause", "command": "0000000f", "reason": "paused (by ann)"},
    {"kind": "announced", "what": "resume", "command": "00000010", "reason": "resumed (by ann)"},
    {
        "kind": "set",
        "key": "rounds.quorum",
        "value": 1,
        "command": "00000011",
        "reason": "rounds.quorum = 1 (by ann)",
    },
    {
        "kind": "announced",
        "incarnation": 2,
        "reason": "b is asked to leave (by ann)",
        "what": "drain",
        "command": "00000012",
    },
    {"kind": "announced", "reason": "c is dropped (by ann)", "what": "drop", "command": "00000013"},
    {"kind": "announced", "reason": "c may join again (by ann)", "what": "admit", "command": "00000014"},
    {"kind": "abandoned", "round": 2, "fragment": 1, "base": 0, "reason": "a new timeline began"},
    {"kind": "timeline", "reason": "it went back", "timeline": "1-bench", "jump": 1000000},
    {"kind": "announced", "reason": "stopped (by ann)", "what": "stop", "command": "00000015"},
]
DEPARTED = {
    "incarnation": 4,
    "name": "d",
    "role": "worker",
    "processed": 300.0,
    "applied": 0.0,
    "rejected": 0.0,
    "discarded": 75.0,
    "lost": 225.0,
    "left": True,
    "expelled": False,
    "gone": "d left: done",
    "seen_at": 1.53125,
    "away_s": 0.0,
    "train_s": 3.0,
    "rest_s": 1.0,
    "life_s": 5.0,
    "bytes_sent": 70,
    "helped": True,
}


def test_every_event_has_all_its_fields() -> None:
    """The first of each kind."""
    found: dict[tuple[str, Any], dict[str, Any]] = {}
    for instruction in a_life().log:
        if (event := logged_event(instruction)) is not None:
            event.pop("nonce", None)
            found.setdefault((event["kind"], event.get("what")), event)
    assert list(found.values()) == EVENTS


def test_of_who_has_left_every_figure_is_kept() -> None:
    assert vars(a_life().state.departed[0]) == DEPARTED


def events(instructions: list[do.Instruction]) -> list[dict[str, Any]]:
    """Without what is random in them."""
    found = [event for each in instructions if (event := logged_event(each)) is not None]
    return [{key: value for key, value in event.items() if key != "nonce"} for event in found]


def test_on_an_emptied_server_no_other_model_is_begun_and_it_is_said_once() -> None:
    bench = Bench(born=False)
    bench.join("a")
    survivor = Puppet("a", 1, 2)
    survivor.adopted = [3, -1]
    reason = (
        "a holds versions of this run, but the server has lost them all. "
        "No new model is initialized; continue from a checkpoint"
    )
    said = [{"kind": "orphaned", "reason": reason, "incarnation": 1, "name": "a"}]
    assert events(bench.send(survivor.heartbeat())) == said
    assert events(bench.send(survivor.heartbeat())) == []
    assert [event["kind"] for event in events(bench.join("b", can_init=True))] == ["joined"], (
        "it is asked for nothing"
    )


def test_what_seldom_happens_is_in_the_event_log_too() -> None:
    bench = Bench()
    late = Puppet("ghost", 7, 2).heartbeat()
    reason = "ghost sent a message as incarnation 7, which has ended"
    assert events(bench.send(late)) == [{"kind": "told closed", "incarnations": [7], "reason": reason}]
    assert events(bench.send(ev.Troubled("a disk is slow"))) == [{"kind": "trouble", "reason": "a disk is slow"}]
    assert bench.state.counts["troubles"] == 1
    bench.command("stop")
    assert events(bench.send(ev.Started(fresh=False))) == [], "another leader of a run that is over"
    assert bench.state.stopped
    goes_on = {"kind": "continued", "reason": "the stopped run is resumed"}
    assert events(bench.send(ev.Started())) == [goes_on]
    assert not bench.state.stopped


def test_who_knows_another_definition_begins_anew() -> None:
    bench = Bench(born=False)
    for name in "ab":
        bench.join(name, can_init=True)
    reason = "rounds.fragments = 3 now, 2 before"
    again = f"{reason}; restart the worker"
    said = events(bench.send(ev.Redefined(reason)))
    assert said[0] == {"kind": "redefined", "reason": reason}
    away = [event for event in said if event["kind"] == "turned away"]
    assert away == [
        {"kind": "turned away", "name": name, "reason": again, "retry": False, "is_full": False} for name in "ab"
    ]
    gone = [event["reason"] for event in said if event["kind"] == "gone"]
    assert gone == [f"{name} was expelled: {again}" for name in "ab"]
    assert "init asked" not in {event["kind"] for event in said}, "nobody who is sent away"
