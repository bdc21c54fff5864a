"""Goodput has one definition."""

from __future__ import annotations

from typing import Any

import pytest

from anabranch.orchestrator.core.ledger import Account
from anabranch.orchestrator.core.state import DEPARTED_KEPT, Departed, FragmentState, Member, State
from anabranch.orchestrator.core.status.goodput import goodput, look, shares
from anabranch.queue.protocol import messages as msg
from tests.support.core.bench import Bench, make_spec

LIFE: dict[str, Any] = {"train_s": 80.0, "rest_s": 0.0, "life_s": 100.0}


def member(number: int = 1, applied: int = 100, discarded: int = 0, **figures: Any) -> Member:
    """100 steps of a token in 80 of 100 seconds; what is neither merged nor thrown away has no outcome yet."""
    said = {
        "steps": 100,
        "step_s": 1.0,
        "adopted": [0],
        "held": [0],
        "discarded": [discarded],
        "pending": [0],
        "read": 0,
    }
    report = msg.Progress.model_validate({**said, "incarnation": number, "processed": 100, **LIFE, **figures})
    made = Member(number, msg.Register(name=f"w{number}", nonce=b"n" * 16), Account([applied], [0], [0]), 0.0, 0.0)
    made.report, made.known, made.steps = report, [(100, discarded)], 100
    return made


def of(*members: Member, departed: list[Departed] | None = None) -> float | None:
    state = State(make_spec(), "x", fragments=[FragmentState(0, 10, b"")], departed=departed or [])
    state.members = {m.incarnation: m for m in members}
    return goodput(state)


def test_time_in_steps_that_were_merged() -> None:
    assert of(member()) == pytest.approx(0.8)
    assert of(member(applied=3, discarded=97)) == pytest.approx(0.8 * 0.03), "97 of 100 tokens were thrown away"


def test_the_newest_tokens_are_not_judged_and_older_ones_are() -> None:
    waiting = 2 * make_spec().rounds.inner_steps
    assert of(member(applied=100 - waiting)) == pytest.approx(0.8)
    assert of(member(applied=0)) == 0.0, "nothing that it does is ever merged"
    assert of() is None


def test_what_became_of_the_newest_tokens() -> None:
    state, worker = State(make_spec(), "x", fragments=[FragmentState(0, 10, b"")]), member(applied=20, discarded=5)
    look(worker, state)
    assert shares(worker) is None, "there is nothing before it yet"
    worker.account.applied[0], worker.account.rejected[0] = 50, 10
    worker.report = member(discarded=65).report
    state.count("all arrived")
    look(worker, state)
    assert shares(worker) == pytest.approx({"merged": 0.3, "rejected": 0.1, "discarded": 0.6})


def test_rest_of_a_duty_cycle_is_not_asked_for() -> None:
    assert of(member(rest_s=20.0)) == pytest.approx(1.0)


def test_whoever_was_there_longer_counts_more() -> None:
    assert of(member(1), member(2, applied=0, discarded=9, train_s=240.0, life_s=300.0)) == pytest.approx(80 / 400)


def test_those_who_are_gone_count_on() -> None:
    gone = Departed(2, "w2", "worker", processed=10.0, applied=5.0, rejected=0.0, discarded=5.0, lost=0.0, **LIFE)
    assert of(member(), departed=[gone]) == pytest.approx((80 + 40) / 200)


def test_those_who_are_forgotten_count_on() -> None:
    state = State(make_spec(), "x", fragments=[FragmentState(0, 10, b"")])
    for number in range(DEPARTED_KEPT):
        state.bury(Departed(number, f"w{number}", "worker", 10.0, 5.0, 0.0, 5.0, 0.0, **LIFE))
    before = goodput(state)
    for number in range(DEPARTED_KEPT):
        state.bury(Departed(number, "w", "worker", 10.0, 10.0, 0.0, 0.0, 0.0, **LIFE))
    assert before == pytest.approx(0.4)
    assert goodput(state) == pytest.approx(0.6)


@pytest.mark.parametrize("says_farewell", [False, True])
def test_the_time_until_a_machine_that_died_is_back_counts(says_farewell: bool) -> None:
    bench = Bench()
    a = bench.worker("a")
    bench.steps(a=2)
    if says_farewell:
        bench.leave("a")
    a.silent = True
    bench.elapse(20.0)
    bench.join("a", life=2)
    away_s = bench.state.members[bench.puppets["a"].incarnation].away_s
    assert away_s == (0.0 if says_farewell else pytest.approx(20.0, abs=1.0))
