"""Where the training side and the I/O side of a worker meet: calls, versions, answers."""

from __future__ import annotations

import weakref
from dataclasses import replace
from typing import get_args

import numpy as np
import pytest

from anabranch.merge.codecs import Codec, decode, encode
from anabranch.merge.fragments import Layout, TensorSpec, plan_layout
from anabranch.merge.names import COARSE
from anabranch.model import Float32
from anabranch.queue.protocol.messages import Call, Claim, Decline, Figures, Head, Own, Verdict
from anabranch.queue.protocol.records import FragmentRecord, RunView
from anabranch.spec import WorkersSpec
from anabranch.workers.member.learner import Learner, NewVersion
from anabranch.workers.member.synthetic import NumpyStore
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork
from anabranch.workers.member.updates.outgoing import DeclinedCall, Outgoing
from anabranch.workers.member.versions.adoption import POLICIES, Adoption, Rebase, adoption_of

LAYOUT = plan_layout([TensorSpec("a", (3,)), TensorSpec("b", (3,))], 2)


class Bench:
    """A learner whose outgoing items are collected, on a clock the test moves."""

    def __init__(
        self, codec: Codec = "fp32", adoption: str | Adoption = "overwrite", layout: Layout = LAYOUT
    ) -> None:
        self.now = 0.0
        self.store = NumpyStore(layout)
        self.ledger = Ledger(len(layout.fragments))
        policy = POLICIES[adoption]() if isinstance(adoption, str) else adoption
        fragments = layout.fragments
        self.learner = Learner(self.store, policy, self.ledger, codec, clock=lambda: self.now, fragments=fragments)
        self.sent: list[Outgoing | DeclinedCall] = []

    def offer(self, version: int, fragment: int = 0, *, digest: bytes = b"", value: float | None = None) -> None:
        theta = np.full(self.store.base[fragment].size, version if value is None else value, np.float32)
        self.learner.offer(NewVersion(fragment, version, digest or bytes([version]) * 32, theta))

    def boundary(self, step_s: float = 0.0) -> list[int]:
        return self.learner.boundary(1.5, self.sent.append, step_s)

    def train(self, by: float = 0.25, tokens: int = 10) -> None:
        for theta in self.store.theta:
            theta -= np.float32(by)
        self.ledger.step(tokens)

    def receive(self, after_s: float, call: Call) -> Outgoing | None:
        """A call for us arrives `after_s` later."""
        self.now += after_s
        self.learner.receive(call)
        return self.learner.call(call)


def call(base: int = 0, fragment: int = 0, number: int = 1) -> Call:
    return Call(round=number, fragment=fragment, timeline="t", base=base, called=[1])


@pytest.fixture
def bench() -> Bench:
    """Both fragments at version 0."""
    bench = Bench()
    bench.offer(0, 0)
    bench.offer(0, 1)
    assert bench.boundary() == [0, 1]
    return bench


def test_nothing_to_do_at_a_boundary(bench: Bench) -> None:
    assert bench.boundary() == []
    assert bench.sent == []


def values(item: Outgoing | DeclinedCall) -> Float32:
    assert isinstance(item, Outgoing)
    return item.encoded.as_sent()


def test_a_call_is_answered_at_the_next_boundary_with_base_minus_theta(bench: Bench) -> None:
    bench.train(by=0.25)
    assert bench.learner.call(call()) is None
    assert bench.sent == []
    bench.boundary()
    [answer] = bench.sent
    assert isinstance(answer, Outgoing)
    np.testing.assert_array_equal(values(answer), np.full(3, 0.25, np.float32))
    assert (answer.work.base, answer.work.tokens, answer.work.steps) == (0, 10, 1)
    assert answer.base_digest == bytes(32)
    assert answer.loss == 1.5
    assert answer.encoded.codec == "fp32"
    assert not bench.ledger.has_outcome(0, 0)


def test_a_call_is_answered_once(bench: Bench) -> None:
    bench.train()
    bench.learner.call(call())
    bench.boundary()
    bench.boundary()
    assert len(bench.sent) == 1


@pytest.mark.parametrize("codec", get_args(Codec))
def test_the_answer_is_in_the_runs_codec(codec: Codec) -> None:
    bench = Bench(codec)
    bench.offer(0)
    bench.boundary()
    bench.train(by=0.5)
    bench.learner.call(call())
    bench.boundary()
    [answer] = bench.sent
    assert isinstance(answer, Outgoing)
    assert answer.encoded.codec == codec
    np.testing.assert_allclose(decode(codec, answer.encoded.data(), 3), np.full(3, 0.5), rtol=2**-7)


def test_a_call_for_a_base_it_does_not_hold_yet_is_declined(bench: Bench) -> None:
    bench.train()
    bench.learner.call(call(base=3))
    bench.boundary()
    [answer] = bench.sent
    assert isinstance(answer, DeclinedCall)
    assert answer.reason == "holds version 0 of fragment 0, asked for 3"
    assert answer.message(7) == Decline(incarnation=7, fragment=0, round=1, reason=answer.reason)


def test_a_call_without_tokens_is_declined(bench: Bench) -> None:
    bench.learner.call(call())
    bench.boundary()
    [answer] = bench.sent
    assert isinstance(answer, DeclinedCall)
    assert "no tokens" in answer.reason


def test_a_call_of_a_round_that_is_over_is_dropped(bench: Bench) -> None:
    bench.offer(2)
    bench.boundary()
    bench.train()
    bench.learner.call(call(base=1))
    bench.boundary()
    assert bench.sent == []


def test_adoption_comes_before_the_answers(bench: Bench) -> None:
    bench.train()
    bench.learner.call(call(base=1))
    bench.offer(1)
    bench.boundary()
    [answer] = bench.sent
    assert isinstance(answer, DeclinedCall)
    assert "no tokens" in answer.reason, "it holds the base now, but nothing was trained on it"


def test_a_version_overwrites_parameters_and_counters(bench: Bench) -> None:
    bench.train()
    bench.offer(1, value=7.0)
    assert bench.boundary() == [0]
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 7.0))
    assert bench.ledger.tokens_since_base(0) == 0
    assert bench.ledger.tokens_since_base(1) == 10
    assert bench.ledger.report()["discarded"] == [10, 0]


def test_a_newer_version_replaces_one_that_waits(bench: Bench) -> None:
    bench.offer(1)
    bench.offer(2)
    bench.boundary()
    assert bench.ledger.version(0) == 2


def test_an_older_version_does_not_replace_one_that_waits(bench: Bench) -> None:
    bench.offer(2)
    bench.offer(1)
    bench.boundary()
    assert bench.ledger.version(0) == 2


def test_the_same_version_again_keeps_base_and_work(bench: Bench) -> None:
    bench.train()
    before = bench.store.theta[0].copy()
    bench.offer(0)
    assert bench.boundary() == []
    np.testing.assert_array_equal(bench.store.theta[0], before)
    assert bench.ledger.tokens_since_base(0) == 10


def test_the_same_version_with_other_bits_overwrites(bench: Bench) -> None:
    bench.train()
    bench.offer(0, digest=b"x" * 32, value=3.0)
    assert bench.boundary() == [0]
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 3.0))


@pytest.mark.parametrize("copied", [False, True])
def test_what_was_merged_is_not_sent_again_on_the_same_base(bench, copied):
    """Its outcome may be heard before the version that it is in."""
    if copied:
        slow(bench)
        bench.train()
    else:
        bench.train()
    answer = bench.receive(1.0, call())
    bench.boundary(step_s=3.0)
    assert (answer is not None, len(bench.sent)) == (copied, not copied)
    settle(bench, 10, applied=True)
    bench.train()
    for number in (2, 3):
        assert bench.receive(1.0, call(number=number)) is None
        bench.boundary(step_s=3.0)
    assert len(bench.sent) == (not copied)


# --- a new timeline ---------------------------------------------------------------------------------------


def test_what_waited_under_an_earlier_timeline_is_forgotten(bench: Bench) -> None:
    bench.train()
    bench.learner.call(call())
    bench.offer(1)
    bench.learner.switch_timeline("2-x")
    assert bench.boundary() == [], "the version belongs to what was lost"
    assert bench.sent == [], "and so does the call"


def test_under_the_same_timeline_nothing_is_forgotten(bench: Bench) -> None:
    bench.learner.switch_timeline("2-x")
    bench.train()
    bench.learner.call(call())
    bench.learner.switch_timeline("2-x")
    bench.boundary()
    assert len(bench.sent) == 1


def test_a_version_of_an_earlier_timeline_comes_too_late(bench: Bench) -> None:
    bench.learner.switch_timeline("2-x")
    bench.offer(1)  # its download took long
    assert bench.boundary() == []
    assert bench.ledger.version(0) == 0


def test_copies_answer_no_call_of_a_later_timeline(bench: Bench) -> None:
    slow(bench)
    bench.learner.switch_timeline("2-x")
    assert bench.receive(1.0, call(number=9)) is None


@pytest.mark.parametrize("adoption", ["blend", "rebase"])
def test_nothing_is_kept_of_what_was_sent_on_a_base_that_is_over(adoption: str) -> None:
    bench = Bench(adoption=adoption)
    bench.offer(0)
    bench.boundary()
    for base in range(3):
        bench.train()
        bench.learner.call(call(base, number=base + 1))
        bench.boundary()
        bench.ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=base, applied=True, tokens=10))
        bench.offer(base + 1)
        bench.boundary()
        assert bench.learner._sent == {}
        assert bench.ledger._accounts[0].steps_sent == {}


# --- steps longer than the time between calls: answers from copies ----------------------------------------


def slow(bench: Bench) -> None:
    """Calls come every second, a step takes three: at the boundary all fragments fall due before the next."""
    for number in range(4):
        bench.now += 1.0
        bench.learner.receive(call(base=9, fragment=number % 2, number=number + 1))
    bench.train(by=0.25)
    bench.boundary(step_s=3.0)


def test_a_slow_worker_answers_at_once_from_a_copy(bench: Bench) -> None:
    slow(bench)
    bench.train(by=0.25)  # the next step is under way
    answer = bench.receive(1.0, call())
    assert answer is not None
    np.testing.assert_array_equal(values(answer), np.full(3, 0.25, np.float32))
    assert answer.work.tokens == 10, "what trained after the copy is not claimed"
    assert answer.loss == 1.5
    assert not bench.ledger.has_outcome(0, 0)


def test_that_others_are_called_later_for_a_round_says_nothing_about_the_time_between_rounds(bench: Bench) -> None:
    slow(bench)
    for _ in range(20):
        bench.now += 0.01
        bench.learner.receive(call(base=9, fragment=1, number=4))
    bench.boundary(step_s=0.25)
    assert bench.receive(0.01, call(number=5)) is None, "a step that is short beside a second needs no copy"


def test_a_copy_answers_one_call_only(bench: Bench) -> None:
    slow(bench)
    assert bench.receive(1.0, call()) is not None
    assert bench.receive(1.0, call(number=2)) is None
    bench.boundary()
    assert len(bench.sent) == 1


def test_a_copy_of_another_base_is_not_sent(bench: Bench) -> None:
    slow(bench)
    assert bench.receive(1.0, call(base=1)) is None
    bench.boundary()
    assert isinstance(bench.sent[0], DeclinedCall)


def test_copies_do_not_outlive_the_next_boundary(bench: Bench) -> None:
    slow(bench)
    bench.boundary(step_s=0.0)
    assert bench.receive(1.0, call()) is None


def test_an_idle_worker_copies_again_only_after_a_step(bench: Bench) -> None:
    slow(bench)
    notes: list[str] = []
    bench.learner.note = lambda what, *_: notes.append(what)
    bench.boundary(step_s=3.0)
    assert not notes
    bench.train(by=0.25)
    bench.boundary(step_s=3.0)
    assert notes == ["copied"] * 2


def test_after_a_pause_no_more_is_copied_than_is_called_for_within_a_step() -> None:
    bench = Bench(layout=plan_layout([TensorSpec(name, (3,)) for name in "abcd"], 4))
    for fragment in range(4):
        bench.offer(0, fragment)
    bench.boundary()
    for number in range(4):
        bench.now += 1.0
        bench.learner.receive(call(base=9, fragment=number, number=number + 1))
    bench.now += 100.0
    bench.train()
    bench.boundary(step_s=0.75)
    answered = [bench.learner.call(call(fragment=fragment)) is not None for fragment in range(4)]
    assert answered == [True, True, False, False]


def test_a_quick_worker_takes_no_copies(bench: Bench) -> None:
    for number in range(4):
        bench.now += 1.0
        bench.learner.receive(call(base=9, fragment=number % 2, number=number + 1))
    bench.train()
    bench.boundary(step_s=0.5)
    assert bench.receive(1.0, call()) is None


def test_where_nothing_was_trained_there_is_nothing_to_copy(bench: Bench) -> None:
    slow(bench)
    bench.offer(1)
    bench.boundary(step_s=3.0)
    assert bench.receive(1.0, call(base=1)) is None
    bench.boundary()
    assert isinstance(bench.sent[0], DeclinedCall)


# --- whatever way work leaves -----------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["an answer", "an answer from a copy", "a push", "the last"])
def test_all_that_belongs_to_work_goes_along_and_buffers_are_not_rounded(way: str) -> None:
    layout = plan_layout([TensorSpec("matrix", (64,)), TensorSpec("mean", (2,), "statistic")], 1)
    bench = Bench("int4", "rebase", layout)
    bench.offer(3)
    bench.boundary()
    bench.learner.switch_timeline("2-x")
    bench.learner.distant = way == "a push"
    if way == "an answer from a copy":
        for number in range(1, 4):
            bench.now += 1.0
            bench.learner.receive(call(base=9, number=number))
    bench.train(by=0.3)
    delta = bench.store.delta(0)
    if way == "an answer":
        assert bench.learner.call(call(base=3, number=7)) is None
    bench.boundary(step_s=3.0)
    if way == "an answer from a copy":
        sent = bench.learner.call(call(base=3, number=7))
    else:
        [sent] = bench.learner.farewell() if way == "the last" else bench.sent
    assert isinstance(sent, Outgoing)
    np.testing.assert_array_equal(sent.encoded.as_sent()[64:], delta[64:])
    assert not np.array_equal(sent.encoded.as_sent()[:64], delta[:64])
    work = UnmergedWork(3, 10, 1, Figures(processed=10, discarded=0, pending=10), int(way == "a push"))
    called = 7 if "answer" in way else 0
    assert sent == Outgoing(0, called, "2-x", bytes([3]) * 32, work, 1.5, sent.encoded, needed_again=True)


def test_leaving_it_sends_what_was_trained_and_has_no_outcome_to_wait_for() -> None:
    bench = Bench(layout=plan_layout([TensorSpec(name, (3,)) for name in "abcd"], 4))
    for fragment in range(3):
        bench.offer(0, fragment)
    bench.boundary()
    bench.train()
    bench.learner.call(call())
    bench.offer(1, 2)
    bench.boundary()
    assert [(item.fragment, item.work.tokens) for item in bench.learner.farewell()] == [(1, 10)]


# --- what a new timeline has of ours ----------------------------------------------------------------------


def shown(version: int, *told: int, known: bool = True, bits: int | None = None, tokens: int = 10) -> RunView:
    """The run under a new timeline: fragment 0 at this version, and outcomes on these bases."""
    digest = bytes([version if bits is None else bits]) * 32
    theta = Claim(owner="_", id="ab", bytes=4, chunk_bytes=1024, codec="fp32", hashes=[b"h" * 32], digest=digest)
    outcomes = [Verdict(incarnation=1, fragment=0, base=base, applied=True, tokens=tokens) for base in told]
    head = Head(timeline="1-new", tokens=0, paused=False, stopped=False, asked_init=0, calls=[])
    own = Own(nonce=b"n" * 16, outcomes=outcomes, leases=[]) if known else None
    return RunView(head, (FragmentRecord(version, theta),), own, 0)


def sent_on(bench: Bench, base: int) -> None:
    bench.train()
    bench.learner.call(call(base))
    bench.boundary()


def test_what_is_still_there_under_a_new_timeline_goes_on(bench: Bench) -> None:
    sent_on(bench, 0)
    assert bench.learner.lost_to(shown(0), "0-old") is None
    assert bench.learner.lost_to(shown(1), "0-old") is None


def test_what_waits_for_a_boundary_is_not_adopted_once_its_timeline_is_over(bench: Bench) -> None:
    """The training thread may reach a boundary while the I/O thread still looks at the new one."""
    bench.offer(1)
    assert bench.learner.lost_to(shown(0), "0-old") is None
    assert bench.boundary() == []


def test_a_version_that_is_being_adopted_as_its_timeline_ends_is_lost(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its base is none of the run's: what is trained on it could never be merged."""
    load, found = bench.store.load, []

    def slow(fragment: int, theta: Float32) -> None:
        load(fragment, theta)
        found.extend([bench.learner.lost_to(shown(0), "0-old"), bench.learner.lost_to(shown(1, bits=9), "0-old")])

    monkeypatch.setattr(bench.store, "load", slow)
    bench.offer(1)
    assert bench.boundary() == [0]
    assert ["lacks the base version" in (reason or "") for reason in found] == [True, True]


def test_an_unknown_member_and_other_bits_and_a_version_that_is_gone_are_lost(bench: Bench) -> None:
    assert bench.learner.lost_to(shown(0, known=False), "0-old") == "unknown to the run"
    assert "lacks the base version" in (bench.learner.lost_to(shown(0, bits=9), "0-old") or "")
    bench.offer(1)
    bench.boundary()
    assert "lacks the base version" in (bench.learner.lost_to(shown(0), "0-old") or "")
    assert bench.learner.lost_to(shown(0), "1-new") is None, "the same timeline: the leader has not seen it yet"


def test_what_was_sent_on_a_version_that_is_gone_is_lost(bench: Bench) -> None:
    bench.offer(1)
    bench.boundary()
    sent_on(bench, 1)
    bench.offer(0)  # read from a server that had gone back
    bench.boundary()
    assert "lacks the base version" in (bench.learner.lost_to(shown(0), "0-old") or "")


def test_an_outcome_that_was_told_and_is_gone_is_lost(bench: Bench) -> None:
    sent_on(bench, 0)
    bench.ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=10))
    assert "lost an outcome" in (bench.learner.lost_to(shown(0), "0-old") or "")
    assert bench.learner.lost_to(shown(0, 0), "0-old") is None
    assert bench.learner.lost_to(shown(3, 1, 2), "0-old") is None, "the newest are kept, and these are newer"


def test_an_outcome_that_came_out_again_with_other_tokens_is_lost(bench: Bench) -> None:
    """The server lost the merge of a first answer and merged a later one of the same base in its place."""
    sent_on(bench, 0)
    bench.ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=10))
    assert bench.learner.lost_to(shown(1, 0, tokens=10), "0-old") is None
    assert "lost an outcome" in (bench.learner.lost_to(shown(1, 0, tokens=20), "0-old") or "")


def test_not_only_the_last_outcome_has_to_be_there(bench: Bench) -> None:
    for base in (0, 1):
        sent_on(bench, base)
        bench.ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=base, applied=True, tokens=10))
        bench.offer(base + 1)
        bench.boundary()
    assert bench.learner.lost_to(shown(3, 0, 1), "0-old") is None
    view = shown(3, 0, 1)
    [first, second] = view.own.outcomes
    changed = view.own.model_copy(update={"outcomes": [first.model_copy(update={"tokens": 7}), second]})
    other = replace(view, own=changed)
    assert "lost an outcome" in (bench.learner.lost_to(other, "0-old") or "")


# --- policies that keep what was not merged ---------------------------------------------------------------


def begun(adoption: str, codec: Codec = "fp32") -> Bench:
    bench = Bench(codec, adoption)
    bench.offer(0, 0, value=1.0)
    bench.offer(0, 1, value=1.0)
    bench.boundary()
    return bench


def settle(bench: Bench, tokens: int, *, applied: bool, base: int = 0) -> None:
    bench.ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=base, applied=applied, tokens=tokens))


def test_rebase_carries_on_what_came_after_the_applied_snapshot() -> None:
    bench = begun("rebase")
    bench.train(0.25)
    bench.learner.call(call())
    bench.boundary()  # Δ = 0.25
    bench.train(0.125)
    settle(bench, 10, applied=True)
    bench.offer(1, value=5.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 5.0 - 0.125, np.float32))
    bench.learner.call(call(base=1))
    bench.boundary()
    np.testing.assert_array_equal(values(bench.sent[-1]), np.full(3, 0.125, np.float32))


def merge_three_of_four_steps(bench: Bench) -> None:
    for fragment in (0, 1):
        bench.offer(0, fragment)
    bench.boundary()
    for _ in range(3):
        bench.train()
    bench.learner.call(call())
    bench.boundary()
    bench.train()  # a quarter of the work since the base
    settle(bench, 30, applied=True)
    bench.offer(1, value=5.0)
    bench.boundary()


@pytest.mark.parametrize(("above", "carried"), [(0.25, True), (0.26, False)])
def test_rebase_leaves_next_to_nothing_behind(above: float, *, carried: bool) -> None:
    bench = Bench(adoption=Rebase(above))
    merge_three_of_four_steps(bench)
    assert bench.ledger.tokens_since_base(0) == (10 if carried else 0)
    np.testing.assert_allclose(bench.store.theta[0], 4.75 if carried else 5.0)
    assert bench.ledger.report()["discarded"][0] == (0 if carried else 10)


@pytest.mark.parametrize("codec", get_args(Codec))
def test_with_what_a_coarse_codec_rounded_away_next_to_nothing_is_kept_too(codec: Codec) -> None:
    bench = Bench(codec, adoption_of(WorkersSpec(codec=codec, rebase_above=0.26)))
    merge_three_of_four_steps(bench)
    assert bench.ledger.tokens_since_base(0) == (10 if codec in COARSE else 0)


@pytest.mark.parametrize("adoption", ["rebase", "blend"])
def test_what_the_run_refused_for_what_it_is_is_carried_on_by_no_policy(adoption: str) -> None:
    """A step larger than allowed: with it in the parameters, each later contribution would be as large."""
    bench = begun(adoption)
    bench.train(1e6)
    bench.learner.call(call())
    bench.boundary()
    bench.train(0.125)
    settle(bench, 10, applied=False)
    bench.offer(1, value=5.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 5.0, np.float32))
    assert bench.ledger.tokens_since_base(0) == 0
    assert bench.ledger.report()["discarded"][0] == 10, "and 10 were rejected"
    bench.train(0.5)
    bench.learner.call(call(base=1))
    bench.boundary()
    np.testing.assert_array_equal(values(bench.sent[-1]), np.full(3, 0.5, np.float32))


def test_of_one_base_a_few_pushes_are_kept_however_often_its_rounds_fail() -> None:
    bench = begun("rebase")
    pushes = []
    for number in range(1, 9):
        bench.train()
        bench.receive(1.0, call(number=number))
        bench.boundary()
        sent = bench.sent[-1]
        assert isinstance(sent, Outgoing)
        pushes.append(weakref.ref(sent.encoded))
    bench.sent.clear()
    del sent
    assert [encoded() is not None for encoded in pushes] == [False] * 4 + [True] * 4


def test_rebase_carries_on_everything_that_came_late() -> None:
    bench = begun("rebase")
    bench.train(0.25)
    bench.learner.call(call())
    bench.boundary()
    settle(bench, 0, applied=False)
    bench.offer(1, value=5.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 4.75, np.float32))
    assert bench.ledger.tokens_since_base(0) == 10


def test_what_a_codec_rounded_away_goes_with_the_next_contribution() -> None:
    bench = begun("rebase", "bf16")
    bench.train(0.1)  # not a bfloat16
    bench.learner.call(call())
    bench.boundary()
    [outgoing] = bench.sent
    assert isinstance(outgoing, Outgoing)
    sent = outgoing.encoded.as_sent()
    settle(bench, 10, applied=True)
    bench.offer(1, value=1.0)
    bench.boundary()
    live = np.float32(1.0) - np.float32(0.1)
    np.testing.assert_array_equal(bench.store.theta[0], (live - np.float32(1.0)) + np.float32(1.0) + sent)
    assert np.all(bench.store.theta[0] != 1.0)


@pytest.mark.parametrize(("codec", "contributions"), [("int8", 2), ("int4", 4)])
def test_in_the_end_all_work_has_travelled(codec: Codec, contributions: int) -> None:
    layout = plan_layout([TensorSpec("a", (5000,))], 1)
    store, work = NumpyStore(layout), np.random.default_rng(6).standard_normal(5000).astype(np.float32)
    theta = np.zeros(5000, np.float32)
    store.load(0, theta)
    store.theta[0] -= work
    for _ in range(contributions):
        sent = decode(codec, encode(codec, store.delta(0)), 5000)
        theta = theta - sent
        assert store.rebase(0, theta, sent)
    np.testing.assert_allclose(store.theta[0], -work, atol=1e-5)
    assert np.linalg.norm(theta + work) < 0.002 * np.linalg.norm(work)


def test_blend_keeps_a_share_of_the_live_parameters() -> None:
    bench = begun("blend")
    bench.train(0.5)
    bench.offer(1, value=2.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 0.5 * 0.5 + 0.5 * 2.0, np.float32))
    assert bench.ledger.tokens_since_base(0) == 10, "it stays pending"


@pytest.mark.parametrize("adoption", ["rebase", "blend"])
def test_a_worker_that_diverged_is_healed_by_overwriting(adoption: str) -> None:
    bench = begun(adoption)
    bench.train()
    bench.store.theta[0][1] = np.nan
    bench.offer(1, value=2.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 2.0, np.float32))
    assert bench.ledger.tokens_since_base(0) == 0
    assert bench.ledger.report()["discarded"] == [10, 0]


@pytest.mark.parametrize("adoption", ["rebase", "blend"])
def test_the_same_version_with_other_bits_overwrites_whatever_the_policy(adoption: str) -> None:
    bench = begun(adoption)
    bench.train()
    bench.offer(0, digest=b"x" * 32, value=7.0)
    bench.boundary()
    np.testing.assert_array_equal(bench.store.theta[0], np.full(3, 7.0, np.float32))


# --- training that diverged -------------------------------------------------------------------------------


def diverged(adoption: str = "overwrite") -> Bench:
    """Neither fragment is finite; of the first such work was sent, and refused."""
    bench = begun(adoption)
    bench.train()
    for theta in bench.store.theta:
        theta[1] = np.nan
    bench.receive(1.0, call())
    bench.boundary()
    settle(bench, 10, applied=False)
    return bench


@pytest.mark.parametrize("adoption", ["overwrite", "rebase", "blend"])
def test_where_one_fragment_was_refused_the_others_go_back_to_their_bases_if_they_are_not_finite(
    adoption: str,
) -> None:
    """Else the next step would spoil what was just adopted."""
    bench = diverged(adoption)
    bench.offer(1, value=2.0)
    assert bench.boundary() == [0, 1], "both have other parameters now"
    assert [theta.tolist() for theta in bench.store.theta] == [[2.0] * 3, [1.0] * 3]
    assert bench.learner.non_finite, "the optimizer's averages may not be finite either"
    bench.train()
    bench.receive(1.0, call(fragment=1, number=2))
    bench.boundary()
    np.testing.assert_array_equal(values(bench.sent[-1]), np.full(3, 0.25, np.float32))
    assert bench.ledger.report()["discarded"] == [0, 10], "of the first fragment it was rejected"


@pytest.mark.parametrize("adoption", ["overwrite", "rebase", "blend"])
def test_training_that_diverged_after_it_was_merged_is_over_with_the_next_version(adoption: str) -> None:
    """Nobody has to refuse anything first."""
    bench = begun(adoption)
    bench.train()
    bench.receive(1.0, call())
    bench.boundary()
    settle(bench, 10, applied=True)
    bench.train()
    for theta in bench.store.theta:
        theta[1] = np.nan
    bench.offer(1, value=2.0)
    assert bench.boundary() == [0, 1]
    assert [theta.tolist() for theta in bench.store.theta] == [[2.0] * 3, [1.0] * 3]
    assert bench.learner.non_finite


def test_a_fragment_that_went_back_sends_nothing_while_what_it_had_sent_waits() -> None:
    """There is one outcome for all that is sent on a version."""
    bench = begun("overwrite")
    bench.train()
    bench.receive(1.0, call(fragment=1, number=1))
    bench.boundary()
    for theta in bench.store.theta:
        theta[1] = np.nan
    bench.receive(1.0, call(fragment=0, number=2))
    bench.boundary()
    settle(bench, 10, applied=False)
    bench.offer(1, value=2.0)
    bench.boundary()
    bench.train()
    bench.receive(1.0, call(fragment=1, number=3))
    bench.boundary()
    refused = bench.sent[-1]
    assert isinstance(refused, DeclinedCall)
    assert refused.reason.endswith("its last contribution has no outcome yet")
    bench.offer(1, fragment=1, value=3.0)
    bench.boundary()
    bench.train()
    bench.receive(1.0, call(fragment=1, base=1, number=4))
    bench.boundary()
    np.testing.assert_array_equal(values(bench.sent[-1]), np.full(3, 0.25, np.float32))


def test_work_that_was_refused_for_its_length_sends_nobody_back() -> None:
    bench = begun("rebase")
    bench.train()
    bench.receive(1.0, call())
    bench.boundary()
    settle(bench, 10, applied=False)
    bench.offer(1, value=2.0)
    assert bench.boundary() == [0]
    np.testing.assert_array_equal(bench.store.theta[1], np.full(3, 0.75, np.float32))
    assert not bench.learner.non_finite, "nobody has to look through what the optimizer keeps"


# --- pushes ------------------------------------------------------------------------------------------------


@pytest.fixture
def distant():
    bench = Bench(adoption="rebase")
    bench.offer(0, 0)
    bench.offer(0, 1)
    bench.boundary()
    bench.learner.distant = True
    return bench


def outcome(bench, push, fragment=0, *, applied=True):
    tokens = next(item.work.tokens for item in bench.sent if item.work.push == push)
    verdict = {"incarnation": 1, "fragment": fragment, "base": 0, "applied": applied, "tokens": tokens}
    bench.ledger.record_outcome(Verdict(**verdict, parcel=push))


def test_a_distant_worker_sends_one_push_after_the_other_whenever_its_network_is_free(distant):
    for _ in range(3):
        distant.train()
        distant.boundary()
    assert [(item.fragment, item.work.tokens) for item in distant.sent] == [(0, 10)]
    distant.learner.network_free(None)
    distant.train()
    distant.boundary()
    assert [(item.fragment, item.work.tokens) for item in distant.sent] == [(0, 10), (1, 40)]
    distant.learner.network_free(None)
    distant.boundary()
    assert len(distant.sent) == 2, "both are on their way"


def test_a_push_has_only_work_that_no_earlier_one_had(distant):
    distant.train(by=0.25)
    distant.boundary()
    outcome(distant, 1)
    distant.train(by=0.5)
    distant.learner.network_free(None)
    distant.boundary()
    first, second = distant.sent
    np.testing.assert_array_equal(values(first), np.full(3, 0.25, np.float32))
    assert second.fragment == 1, "it has more unsent work"
    distant.learner.network_free(None)
    distant.boundary()
    np.testing.assert_array_equal(values(distant.sent[2]), np.full(3, 0.5, np.float32))
    assert [(s.work.push, s.work.tokens, s.work.steps) for s in distant.sent[::2]] == [
        (1, 10, 1),
        (2, 10, 1),
    ]


@pytest.mark.parametrize(("more", "next_one"), [(1, 0), (3, 1)], ids=["half as much", "a quarter"])
def test_a_fragment_whose_version_is_coming_goes_first_unless_it_has_little(distant, more, next_one):
    for _ in range(more):
        distant.train()
    distant.boundary()
    outcome(distant, 1)
    distant.train()
    distant.learner.network_free(0)
    distant.boundary()
    assert distant.sent[1].fragment == next_one


def test_what_was_sent_comes_back_with_the_model_whether_or_not_it_is_merged_yet(distant):
    distant.train(by=0.25)
    distant.boundary()
    distant.train(by=0.5)
    distant.offer(1, value=7.0)
    distant.boundary()
    np.testing.assert_array_equal(distant.store.theta[0], np.full(3, 7.0 - 0.5, np.float32))
    assert distant.ledger.tokens_since_base(0) == 10
    figures = distant.ledger.report()
    assert (figures["processed"], figures["pending"][0], figures["discarded"][0]) == (20, 20, 0)
    outcome(distant, 1)
    assert distant.ledger.report()["pending"][0] == 10


def test_the_work_of_a_fragment_leaves_just_before_its_new_version_is_adopted(distant):
    distant.train(by=0.25)
    distant.offer(1, 1, value=7.0)
    distant.boundary()
    assert [item.fragment for item in distant.sent] == [1]
    np.testing.assert_array_equal(distant.store.theta[1], np.full(3, 7.0, np.float32))


def test_who_is_called_again_declines_while_a_push_is_on_its_way(distant):
    distant.train()
    distant.boundary()
    distant.learner.distant = False
    distant.learner.call(call())
    distant.boundary()
    assert isinstance(distant.sent[-1], DeclinedCall)
    outcome(distant, 1)
    distant.offer(1)
    distant.train()
    distant.learner.call(call(base=1, number=2))
    distant.boundary()
    assert (distant.sent[-1].work.push, distant.sent[-1].round) == (0, 2)


def test_leaving_it_sends_what_no_push_has(distant):
    distant.train()
    distant.boundary()
    distant.train()
    assert [(item.fragment, item.work.tokens) for item in distant.learner.farewell()] == [(1, 20)]
    [first, second] = distant.ledger.farewell()
    assert (first.discarded, first.pending) == (10, 10), "one at a time: the second step has no parcel"
    assert (second.discarded, second.pending) == (0, 20)


def test_an_incarnation_is_over_where_a_pushes_outcome_was_lost(distant):
    distant.train()
    distant.boundary()
    outcome(distant, 1)
    view = shown(0)
    verdict = Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=10, parcel=1)
    there = replace(view, own=view.own.model_copy(update={"outcomes": [verdict]}))
    assert distant.learner.lost_to(there, "0-old") is None
    assert "lost an outcome" in distant.learner.lost_to(view, "0-old")


def test_a_push_on_a_version_that_is_gone_is_lost(distant):
    distant.offer(1)
    distant.boundary()
    distant.train()
    distant.boundary()
    distant.offer(0)  # read from a server that had gone back
    distant.boundary()
    assert "lacks the base version" in distant.learner.lost_to(shown(0), "0-old")


def test_during_a_long_step_as_many_pushes_leave_as_the_network_takes(distant):
    """Each takes it two seconds."""

    def sent_by(now, step_s):
        distant.now = now
        distant.boundary(step_s)
        return [item.fragment for item in distant.sent]

    distant.learner.upload_s = 2.0
    distant.train()
    assert sent_by(0.0, step_s=1.5) == [0]
    assert sent_by(0.25, step_s=1.5) == [0], "the next one would wait beyond the next boundary"
    assert sent_by(1.0, step_s=1.5) == [0, 1]
    outcome(distant, 1)
    distant.train()
    assert sent_by(5.0, step_s=1.5) == [0, 1], "they take longer than expected"
    distant.learner.network_free(None)
    assert sent_by(5.0, step_s=1.5) == [0, 1, 0]


@pytest.mark.parametrize(("above", "left"), [(0.5, 10), (0.51, 0)])
def test_of_work_beside_pushes_next_to_nothing_is_not_carried_on_either(above, left):
    """Half of the tokens since the base are in no push."""
    bench = Bench(adoption=Rebase(above))
    bench.offer(0)
    bench.boundary()
    bench.learner.distant = True
    bench.train()
    bench.boundary()
    bench.train()
    bench.offer(1)
    bench.boundary()
    assert bench.ledger.tokens_since_base(0) == left
