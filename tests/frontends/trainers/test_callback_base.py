"""How a trainer's callback leaves the run: once, and with a last contribution only where training ended in order."""

import logging
import sys
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace

import pytest
from tqdm import tqdm

from anabranch.frontends.trainers import callback_base as membership_module
from anabranch.frontends.trainers.callback_base import CallbackBase
from anabranch.workers.common import notes
from anabranch.workers.common.notes import show


class Session:
    name, tokens = "w", 1200

    def __init__(self):
        self.left, self.stopped = [], None

    def close(self, reason, *, contribute, final_s):
        self.left.append((reason, contribute))


@pytest.fixture
def membership():
    made = CallbackBase(None, name=None, label="", duty=1.0, warm_start=False, on_adopt=None)
    made.session = Session()
    return made


def test_closed_by_hand_it_contributes_nothing_more(membership):
    session = membership.session
    membership.close("enough")
    membership.close()
    assert session.left == [("enough", False)]


def test_left_before_training_ended_it_contributes_nothing_more(membership):
    with membership as entered:
        session = entered.session
    assert session.left == [("training was interrupted", False)]


@pytest.mark.parametrize(("stopped", "reason"), [(None, "done"), ("the run has stopped", "the run has stopped")])
def test_at_the_end_of_training_its_last_work_is_sent(membership, stopped, reason):
    session = membership.session
    session.stopped = stopped
    membership._end()
    assert session.left == [(reason, True)]


def test_it_joins_as_it_was_told_and_heeds_signals_while_it_trains(monkeypatch):
    joined, heeding = [], []

    @contextmanager
    def heeded():
        heeding.append("begins")
        yield
        heeding.append("ends")

    session = Session()
    session.notice = SimpleNamespace(heeded=heeded)
    monkeypatch.setattr(membership_module, "join", lambda *given, **named: joined.append((given, named)) or session)
    options = {"name": "w", "label": "A100", "duty": 0.5, "warm_start": True, "on_adopt": print, "offload_base": True}
    made = CallbackBase("url", **options)
    defaults = {"also_sync": None, "allow_differences": False, "processor": None}
    assert made._join("model", "optimizer") is made.session is session
    assert (joined, heeding) == ([(("url", "model", "optimizer"), options | defaults)], ["begins"])
    made.close()
    assert heeding == ["begins", "ends"]


def test_a_session_is_told_what_broke(membership):
    session, told = membership.session, []
    session.__class__ = type("Told", (Session,), {"__exit__": lambda self, *error: told.append(error[1])})
    with pytest.raises(ArithmeticError) as broke, membership:
        raise ArithmeticError("boom")
    assert told == [broke.value]
    assert (membership.session, session.left) == (None, [])


@pytest.mark.parametrize(
    ("level", "printed", "logged"), [(logging.NOTSET, 1, 0), (logging.INFO, 0, 1), (logging.ERROR, 0, 0)]
)
def test_joining_is_reported_once_unless_silenced(membership, monkeypatch, caplog, capsys, level, printed, logged):
    caplog.set_level(logging.WARNING)
    caplog.set_level(level, "anabranch")
    membership.session.notice = SimpleNamespace(heeded=nullcontext)
    monkeypatch.setattr(membership_module, "join", lambda *_, **__: membership.session)
    membership._join("model", "optimizer")
    line = "joined the run as w, after 1,200 merged tokens"
    assert (capsys.readouterr().err.count(line), caplog.text.count(line)) == (printed, logged)


def test_a_message_does_not_continue_the_line_of_a_progress_bar(caplog, capsys):
    caplog.set_level(logging.WARNING)
    caplog.set_level(logging.NOTSET, "anabranch")
    with tqdm(total=10, file=sys.stderr):
        show("a message")
    assert "\ranabranch: a message\n" in capsys.readouterr().err


def test_nor_does_a_warning_of_a_script_without_logging(capsys, monkeypatch):
    monkeypatch.setattr(notes, "log", log := logging.Logger("alone"))
    notes.keep_warnings_apart()
    with tqdm(total=10, file=sys.stderr):
        log.warning("a %s", "warning")
    written = capsys.readouterr().err
    assert ("\ranabranch: a warning\n" in written, written.count("a warning")) == (True, 1)
