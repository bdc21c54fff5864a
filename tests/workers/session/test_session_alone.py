"""What each call of a session does, by a clock of its own and with nobody at the other end."""

from __future__ import annotations

import logging
import math
from functools import partial
from threading import Event
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from anabranch.errors import MemberRefused, UsageError
from anabranch.queue.protocol.records import RunRecord
from anabranch.spec import parse_spec
from anabranch.workers.data.datasets import TokenWindows
from anabranch.workers.member.heartbeat import Vitals
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork
from anabranch.workers.member.updates.outgoing import Outgoing
from anabranch.workers.session import Session, arrival, device_reads, leaving, step_timer
from anabranch.workers.session import single as session_module
from anabranch.workers.session.participation import Companion
from tests.support.training.sessions import tiny


class Alone:
    """A session that has version 0 of two fragments. Each call that it makes is written down, and takes its time."""

    def __init__(self, url, monkeypatch, *, model=None, **options):
        self.now, self.calls, self.takes = 100.0, [], {}
        record = RunRecord(parse_spec({}), None)
        for module in (session_module, arrival, device_reads, leaving, step_timer):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: self.now))
        session = self.session = Session(url, model or tiny(), name="w", **options)
        call, self.vitals, self.ledger = self.call, Vitals(), Ledger(2)
        for fragment in range(2):
            self.ledger.adopt(fragment, 0)
        self.learner = SimpleNamespace(
            ledger=self.ledger,
            non_finite=False,
            boundary=lambda loss, send, step_s: call("boundary", loss, step_s, gives=[]),
        )
        self.life = SimpleNamespace(
            number=3,
            ledger=self.ledger,
            learner=self.learner,
            record=record,
            is_deferred=False,
            has_model=True,
            warm_start=SimpleNamespace(discard_parts=False, wanted=False, arrived=None, over=False),
            outbox=SimpleNamespace(submit=partial(call, "submit"), flush=lambda: "all is sent"),
        )
        self.waiting = SimpleNamespace(what="", waited_s=2.0, on=partial(call, "waits"), over=lambda: None)
        session._membership.client = self.client = SimpleNamespace(
            identity=session._client.identity,
            vitals=self.vitals,
            current=self.life,
            joined=Event(),
            stopped=None,
            over=None,
            job=None,
            tokens=0,
            waiting=self.waiting,
            progressed=partial(call, "progressed"),
            will_report=False,
            is_host_lost=False,
            is_drained=False,
        )
        session._membership.background = self.background = SimpleNamespace(
            is_open=True,
            is_running=True,
            error=None,
            start=lambda: None,
            check=lambda: None,
            call_soon=lambda function: function(),
            wait_for=partial(call, "wait"),
            end=partial(call, "end"),
        )
        session._rests = SimpleNamespace(rest=lambda trained_s, first: call("rest", trained_s, first))
        session._membership.wake = SimpleNamespace(wait=partial(call, "sleep"), clear=lambda: None)
        session._timer.begin()

    def call(self, what, *how, gives=None):
        self.calls.append((what, *how))
        self.now += how[0] if what == "sleep" else self.takes.get(what, 0.0)
        return gives


@pytest.fixture
def alone(nobody, monkeypatch):
    return partial(Alone, nobody, monkeypatch)


# --- steps ------------------------------------------------------------------------------------------------


def test_a_step_is_counted_looked_at_and_followed_by_a_boundary_and_a_rest(alone):
    """Only the time before the call counts as training; a step is as long as the time since the last one."""
    its = alone()
    its.session._weight_checks._unsynchronized = SimpleNamespace(look=partial(its.call, "look"))
    its.takes = {"boundary": 1.0, "rest": 2.0}
    its.now += 4.0
    its.session.step(8, 2.5)
    assert its.calls == [("look",), ("boundary", 2.5, 4.0), ("rest", 4.0, True), ("progressed",)]
    assert its.vitals == Vitals(loss=2.5, train_s=4.0, step_s=7.0, life_s=7.0)
    assert its.ledger.report()["processed"] == 8
    its.calls.clear()
    its.now += 8.0
    its.session.step(8, 2.0)
    assert its.calls == [("look",), ("boundary", 2.0, 8.0), ("rest", 8.0, False), ("progressed",)]
    assert its.vitals == Vitals(loss=2.0, train_s=12.0, step_s=8.0, life_s=18.0), "a quarter of the way to 11 s"


def test_losses_are_read_now_and_then(alone):
    """Each reading waits for a GPU."""
    its, told = alone(), []
    for now, loss in ((100.0, 1.0), (100.25, torch.tensor(2.0)), (100.5, torch.tensor([3.0])), (100.75, None)):
        its.now = now
        its.session.step(8, loss)
        told.append(its.vitals.loss)
    assert told == [1.0, 1.0, 3.0, 3.0]


def test_a_step_that_the_optimizer_left_out_is_a_boundary_and_no_training(alone):
    its = alone()
    its.now += 4.0
    its.session.step(8)
    its.calls.clear()
    its.now += 5.0
    its.session.skip()
    assert its.calls == [("boundary", None, 4.0), ("progressed",)]
    its.now += 1.0
    its.session.step(8)
    assert (its.vitals.train_s, its.ledger.report()["processed"]) == (5.0, 16)


def test_a_trace_is_told_of_each_life_once(alone):
    noted = []
    its = alone(diary=SimpleNamespace(note=lambda *what: noted.append(what)))
    for _ in range(2):
        its.session.skip()
    its.life.learner.note("copied", 0)
    its.client.current = SimpleNamespace(**{**vars(its.life), "number": 4})
    its.session.skip()
    assert noted == [("life", 3), ("copied", 0), ("life", 4)]


def test_after_values_that_are_not_finite_the_optimizer_begins_anew_and_it_is_said(alone, caplog):
    model, told = tiny(), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    companion = Companion()
    companion.recovered = lambda: told.append("recovered")
    its = alone(model=model, optimizer=optimizer, companion=companion)
    for parameter in model.parameters():
        optimizer.state[parameter] = {"momentum_buffer": torch.full_like(parameter, math.nan)}
    its.learner.non_finite = True
    for _ in range(2):
        its.session.skip()
    [line] = caplog.messages
    assert line.startswith("training diverged (NaN or infinity): continuing from the global model, and resetting")
    assert "optimizer state of 4 parameters" in line
    assert (told, its.learner.non_finite) == (["recovered"], False)


def test_a_measured_loss_is_reported_at_once_with_its_tokens(alone):
    its = alone()
    its.session.report_heldout(torch.tensor(1.5), 1000)
    assert (its.vitals.heldout_loss, its.vitals.measured_tokens, its.calls) == (1.5, 1000, [("progressed",)])


# --- joining ----------------------------------------------------------------------------------------------


OWN_COPIES = "no optimizer was given: any parameter copies that it keeps will not receive global updates"


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({}, [OWN_COPIES]),
        ({"role": "evaluator"}, []),
        ({"on_adopt": lambda names: None}, []),
    ],
    ids=["worker", "evaluator", "hook"],
)
def test_a_worker_without_an_optimizer_is_told_what_that_means(alone, caplog, options, said):
    caplog.set_level(logging.INFO, "anabranch.worker")
    its = alone(**options)
    its.client.joined.set()
    assert its.session.start() is its.session
    assert caplog.messages == said


@pytest.mark.parametrize(
    ("tokens", "over", "waits", "warmth"), [(0, False, 0, 1.0), (9, True, 0, 0.05), (9, False, 60, 0.05)]
)
def test_a_joiner_waits_for_a_peers_optimizer_state_no_longer_than_is_said(alone, tokens, over, waits, warmth):
    """And not at all if everybody's is new."""
    its = alone()
    its.client.joined.set()
    its.client.tokens, its.life.warm_start.over = tokens, over
    its.session.start()
    assert its.now - 100.0 == pytest.approx(waits, abs=0.1)
    assert its.session.warmup_factor == its.session.warmth == warmth


def test_what_a_joiner_waits_for_is_said(alone):
    its = alone()
    its.client.joined.set()
    its.client.current = SimpleNamespace(**{**vars(its.life), "ledger": (ledger := Ledger(2))})
    its.session._arrival._report_download()
    its.session._prepare(RunRecord(parse_spec({"rounds": {"fragments": 2}}), None))
    its.session._arrival._report_download()
    ledger.adopt(1, 0)
    its.session._arrival._report_download()
    nothing, still_nothing, a_part = its.calls
    assert nothing == still_nothing == ("waits", "version 0 of the model")
    assert a_part[:2] == ("waits", "the global model")
    assert a_part[2].startswith("0.0 of 0.0 MB, about ")


def test_whoever_waits_in_vain_for_a_run_is_told_for_what(alone):
    its = alone(timeout_s=3.0)
    with pytest.raises(MemberRefused, match=r"^not joined within timeout_s = 3 s: the server's first answer$"):
        its.session.start()
    assert its.now == pytest.approx(103.0, abs=0.1)
    assert its.calls[-1] == ("end", "joining ended: MemberRefused", session_module.EXTRA_S), "the run is left"
    its.waiting.what = "a place"
    with pytest.raises(MemberRefused, match=r": a place$"):
        its.session.start()
    its.background.is_open = False
    with pytest.raises(UsageError, match="the session was closed before it had joined the run"):
        its.session.start()


def test_what_travels_is_said_once_the_run_is_known(alone, caplog):
    caplog.set_level(logging.INFO, "anabranch.worker")
    model = torch.nn.Sequential(torch.nn.Linear(4, 500), torch.nn.BatchNorm1d(500))
    its = alone(model=model)
    sections = {"rounds": {"fragments": 9}, "merge": {"buffers": ["*running*"]}}
    store, layout = its.session._prepare(RunRecord(parse_spec(sections), None))
    assert caplog.messages == [
        "2 buffers are synchronized (0.004 MB; merge.buffers)",
        "the model has only 6 tensors, each a fragment, although rounds.fragments = 9",
    ]
    assert store.is_whole
    assert its.session.layout is layout


def test_before_it_has_joined_a_session_says_how_to(nobody):
    session = Session(nobody, tiny())
    with pytest.raises(MemberRefused, match=r"the session has not joined; use anabranch\.join or `with Session"):
        session.versions()
    with pytest.raises(UsageError, match=r"batches\(\) of a shared dataset: join the run first"):
        next(session.batches(TokenWindows(np.arange(100), 4, "ab" * 16)))


# --- leaving ----------------------------------------------------------------------------------------------


def last_work(fragment):
    return Outgoing(fragment, 0, "t", b"", UnmergedWork(0, 8, 1, ()), None, None, needed_again=True)


@pytest.mark.parametrize(("takes", "sent"), [(1.0, 3), (4.0, 2)])
def test_last_contributions_of_a_sharded_model_go_one_by_one_while_there_is_time(alone, caplog, takes, sent):
    """None is kept in memory for later, and each is sent before the next is made."""
    companion = type("Sharded", (Companion,), {"has_shares": True})()
    its = alone(companion=companion)
    its.client.joined.set()
    its.learner.farewell = lambda: map(last_work, range(3))
    its.takes["wait"] = takes
    its.session.close("enough", drain_s=11.0)
    *handed, end = its.calls
    assert [(what, *how) for what, *how in handed[1::2]] == [
        ("wait", "all is sent", 8.0 - takes * number) for number in range(sent)
    ], "3 s are left for the farewell"
    given = [item for _, item in handed[::2]]
    assert [(item.fragment, item.kept, item.needed_again) for item in given] == [
        (number, False, False) for number in range(sent)
    ]
    assert end == ("end", "enough", 11.0 - takes * sent)
    assert ("leaving without some of the last contributions" in caplog.text) == (sent < 3)


def test_last_contributions_of_a_whole_model_are_handed_over_as_they_are(alone):
    its = alone()
    its.client.joined.set()
    its.learner.farewell = lambda: [last_work(1)]
    its.session.close("enough", drain_s=11.0)
    assert its.calls == [("submit", last_work(1)), ("end", "enough", 11.0)]


def test_an_error_in_the_block_is_what_is_raised_even_if_closing_fails(alone, caplog):
    its = alone()
    its.client.joined.set()
    its.learner.farewell = lambda: [last_work(0)]  # of half a step

    def fail(*how):
        its.call("end", *how)
        raise OSError("no thread")

    its.background.end = fail
    with pytest.raises(ValueError, match="of the loop"), its.session:
        raise ValueError("of the loop")
    [(what, reason, _)] = its.calls
    assert (what, reason) == ("end", "ValueError")
    assert caplog.messages == ["the session could not be closed cleanly"]
