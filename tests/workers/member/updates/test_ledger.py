"""The worker's side of the ledger against a model of it, in any order of events."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, multiple, rule

from anabranch.queue.protocol.messages import Figures, Lease, RangeProgress, Verdict
from anabranch.workers.member.updates.ledger import Ledger, UnmergedWork

FRAGMENTS = 2


def verdict(base: int, tokens: int, *, applied: bool = True, fragment: int = 0) -> Verdict:
    return Verdict(incarnation=1, fragment=fragment, base=base, applied=applied, tokens=tokens)


@dataclass
class Page:
    """What the synchronizer knows of one fragment."""

    version: int = -1
    sent: dict[int, list[int]] = field(default_factory=dict)  # base: tokens of each contribution on it
    booked: dict[int, Verdict] = field(default_factory=dict)  # base: its one outcome
    restarted: dict[int, int] = field(default_factory=dict)  # base: tokens processed when it went back to it
    closed: set[int] = field(default_factory=set)  # bases that nothing more may be sent on


class BooksMachine(RuleBasedStateMachine):
    """Training thread and I/O thread in random order; the equation holds after every event."""

    copies: Bundle[tuple[int, UnmergedWork]] = Bundle("copies")

    def __init__(self) -> None:
        super().__init__()
        self.ledger = Ledger(FRAGMENTS)
        self.pages = [Page() for _ in range(FRAGMENTS)]
        self.processed = 0
        for fragment in range(FRAGMENTS):
            self.adopt(fragment, 1)

    fragments = st.integers(0, FRAGMENTS - 1)

    @rule(tokens=st.integers(1, 100))
    def step(self, tokens: int) -> None:
        self.ledger.step(tokens)
        self.processed += tokens

    @rule(target=copies, fragment=fragments)
    def snapshot(self, fragment: int) -> tuple[int, UnmergedWork]:
        snapshot = self.ledger.unmerged_work(fragment)
        assert snapshot.base == self.pages[fragment].version
        assert snapshot.figures.processed == self.processed
        return fragment, snapshot

    @rule(target=copies, copy=consumes(copies))
    def send(self, copy: tuple[int, UnmergedWork]):
        fragment, snapshot = copy
        page, base = self.pages[fragment], snapshot.base
        earlier = page.sent.get(base, [])
        if snapshot.tokens == 0 or (earlier and snapshot.tokens < earlier[-1]):
            return multiple()  # the learner sends nothing empty and nothing older
        stands = page.version == base and base not in page.booked and base not in page.closed
        stands = stands and snapshot.figures.processed > page.restarted.get(base, -1)
        assert self.ledger.send(fragment, snapshot) == stands
        if stands:
            page.sent.setdefault(base, []).append(snapshot.tokens)
        return copy

    @rule(fragment=fragments, ahead=st.integers(1, 2))
    def adopt(self, fragment: int, ahead: int) -> None:
        self.pages[fragment].version += ahead
        self.ledger.adopt(fragment, self.pages[fragment].version)

    @rule(fragment=fragments)
    def restart(self, fragment: int) -> None:
        page = self.pages[fragment]
        self.ledger.restart(fragment)
        page.restarted[page.version] = self.processed
        if page.version in page.sent:
            page.closed.add(page.version)
        assert self.ledger.is_closed(fragment) == (page.version in page.closed)
        assert self.ledger.tokens_since_base(fragment) == 0

    @rule(fragment=fragments, data=st.data())
    def outcome(self, fragment: int, data: st.DataObject) -> None:
        page = self.pages[fragment]
        waiting = sorted(page.sent.keys() - page.booked.keys())
        if waiting:
            base = data.draw(st.sampled_from(waiting))
            tokens = data.draw(st.sampled_from(page.sent[base]))
            page.booked[base] = verdict(base, tokens, applied=data.draw(st.booleans()), fragment=fragment)
            self.ledger.record_outcome(page.booked[base])

    @rule(fragment=fragments, data=st.data())
    def repeated_outcome(self, fragment: int, data: st.DataObject) -> None:
        booked = self.pages[fragment].booked
        if booked:
            before = self.ledger.report()
            self.ledger.record_outcome(booked[data.draw(st.sampled_from(sorted(booked)))])
            assert self.ledger.report() == before

    @rule(fragment=fragments, base=st.integers(0, 50), tokens=st.integers(0, 1000))
    def outcome_of_something_never_sent(self, fragment: int, base: int, tokens: int) -> None:
        if base not in self.pages[fragment].sent:
            before = self.ledger.report()
            self.ledger.record_outcome(verdict(base, tokens, fragment=fragment))
            assert self.ledger.report() == before

    @invariant()
    def every_token_is_somewhere(self) -> None:
        report = self.ledger.report()
        assert report["processed"] == self.processed
        for fragment, page in enumerate(self.pages):
            booked = sum(outcome.tokens for outcome in page.booked.values())
            pending, discarded = report["pending"][fragment], report["discarded"][fragment]
            assert self.processed == booked + discarded + pending
            assert pending >= 0
            assert discarded >= 0
            assert report["adopted"][fragment] == page.version

    @invariant()
    def it_knows_what_waits(self) -> None:
        for fragment, page in enumerate(self.pages):
            for base in range(page.version + 2):
                waits = base in page.sent and base not in page.booked
                assert self.ledger.has_outcome(fragment, base) != waits

    def teardown(self) -> None:
        """Leaving: what was sent waits, the rest is discarded."""
        figures = self.ledger.farewell()
        for fragment, page in enumerate(self.pages):
            booked = sum(outcome.tokens for outcome in page.booked.values())
            waiting = sum(sent[-1] for base, sent in page.sent.items() if base not in page.booked)
            assert figures[fragment].processed == self.processed
            assert figures[fragment].pending == waiting
            assert figures[fragment].discarded == self.processed - booked - waiting
        assert self.ledger.farewell() == figures, "saying it twice changes nothing"


TestBooksMachine = BooksMachine.TestCase
TestBooksMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


@pytest.fixture
def ledger() -> Ledger:
    """One fragment, version 0 adopted."""
    ledger = Ledger(1)
    ledger.adopt(0, 0)
    return ledger


def send(ledger: Ledger, fragment: int = 0) -> UnmergedWork:
    snapshot = ledger.unmerged_work(fragment)
    assert ledger.send(fragment, snapshot)
    return snapshot


def figures(ledger: Ledger) -> tuple[int, int, int]:
    """processed, discarded, pending"""
    report = ledger.report()
    return report["processed"], report["discarded"][0], report["pending"][0]


def test_fresh_books_hold_nothing() -> None:
    report = Ledger(3).report()
    assert report["adopted"] == [-1, -1, -1]
    assert report["pending"] == report["discarded"] == [0, 0, 0]
    assert report["read"] == 0


def test_every_token_trains_every_fragment() -> None:
    ledger = Ledger(2)
    for fragment in range(2):
        ledger.adopt(fragment, 0)
    ledger.step(10)
    assert ledger.report()["held"] == [10, 10]
    assert ledger.report()["steps"] == 1


def test_a_snapshot_counts_tokens_and_steps_since_the_adoption(ledger: Ledger) -> None:
    ledger.step(10)
    ledger.adopt(0, 1)
    ledger.step(3)
    ledger.step(4)
    snapshot = send(ledger)
    assert (snapshot.base, snapshot.tokens, snapshot.steps) == (1, 7, 2)
    assert snapshot.figures == Figures(processed=17, discarded=10, pending=7)


def test_an_adoption_discards_what_was_not_sent(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.step(5)
    assert ledger.adopt(0, 1) == 5
    assert figures(ledger) == (15, 5, 10)
    ledger.record_outcome(verdict(0, 10))
    assert figures(ledger) == (15, 5, 0)


def test_an_outcome_before_the_adoption_leaves_the_rest_pending(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.step(5)
    ledger.record_outcome(verdict(0, 10))
    assert figures(ledger) == (15, 0, 5)
    assert ledger.adopt(0, 1) == 5
    assert figures(ledger) == (15, 5, 0)


def test_a_newer_contribution_that_came_too_late_is_discarded(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.step(5)
    send(ledger)
    ledger.adopt(0, 1)
    ledger.record_outcome(verdict(0, 10))  # the first of the two was merged
    assert figures(ledger) == (15, 5, 0)


def test_a_copy_of_an_overwritten_base_is_not_sent(ledger: Ledger) -> None:
    ledger.step(10)
    copy = ledger.unmerged_work(0)
    ledger.adopt(0, 1)
    assert not ledger.send(0, copy)
    assert figures(ledger) == (10, 10, 0)


def test_nothing_more_is_sent_on_a_base_that_has_its_outcome(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.record_outcome(verdict(0, 10))
    ledger.step(1)
    assert not ledger.send(0, ledger.unmerged_work(0))


def test_reports_carry_the_newest_broadcast_number(ledger: Ledger) -> None:
    ledger.read(7)
    ledger.read(5)
    assert ledger.report()["read"] == 7


def test_the_first_outcome_stands(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.record_outcome(verdict(0, 10))
    ledger.record_outcome(verdict(0, 4))
    assert figures(ledger) == (10, 0, 0)


# --- what was not merged is kept (blend, rebase) ----------------------------------------------------------


def test_what_was_refused_for_what_it_is_is_known_until_it_is_overwritten(ledger: Ledger) -> None:
    ledger.step(100)
    send(ledger)
    assert not ledger.was_refused(0)
    ledger.step(20)
    ledger.record_outcome(verdict(0, 100, applied=False))
    assert ledger.was_refused(0)
    assert ledger.adopt(0, 1) == 20
    assert figures(ledger) == (120, 20, 0)
    assert not ledger.was_refused(0)


def test_after_it_came_late_everything_is_pending_again(ledger: Ledger) -> None:
    ledger.step(100)
    send(ledger)
    ledger.record_outcome(verdict(0, 0, applied=False))
    assert not ledger.was_refused(0)
    assert ledger.adopt(0, 1, keep=True) == 0
    assert figures(ledger) == (100, 0, 100)
    assert (ledger.unmerged_work(0).tokens, ledger.unmerged_work(0).steps) == (100, 1)


def test_of_an_applied_contribution_only_what_came_after_is_kept(ledger: Ledger) -> None:
    ledger.step(100)
    send(ledger)
    ledger.step(20)
    ledger.step(20)
    ledger.record_outcome(verdict(0, 100))
    assert ledger.merged_tokens(0) == 100
    ledger.adopt(0, 1, keep=True)
    assert figures(ledger) == (140, 0, 40)
    assert (ledger.unmerged_work(0).tokens, ledger.unmerged_work(0).steps) == (40, 2)


def test_of_two_contributions_on_a_base_the_applied_one_counts(ledger: Ledger) -> None:
    ledger.step(100)
    send(ledger)
    ledger.step(20)
    send(ledger)
    ledger.record_outcome(verdict(0, 100))
    ledger.adopt(0, 1, keep=True)
    assert (ledger.unmerged_work(0).tokens, ledger.unmerged_work(0).steps) == (20, 1)


def test_a_contribution_that_comes_too_late_is_not_counted_twice(ledger: Ledger) -> None:
    ledger.step(100)
    send(ledger)
    ledger.adopt(0, 1, keep=True)
    assert figures(ledger) == (100, 0, 100)
    assert ledger.unsettled_bases(0) == [0]
    ledger.record_outcome(verdict(0, 0, applied=False))
    assert ledger.unsettled_bases(0) == []
    assert figures(ledger) == (100, 0, 100)


# --- data -------------------------------------------------------------------------------------------------


def lease(number: int = 1, start: int = 0, stop: int = 10) -> Lease:
    return Lease(number=number, epoch=0, range=0, first=0, start=start, stop=stop)


def held(ledger: Ledger) -> list[RangeProgress]:
    items: list[RangeProgress] = ledger.report()["leases"]
    return items


def test_a_position_is_settled_when_its_tokens_are_no_longer_pending(ledger: Ledger) -> None:
    assert ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    assert held(ledger) == [RangeProgress(number=1, delivered=4, settled=0)]
    send(ledger)
    ledger.deliver(1, 6)
    ledger.step(50)
    ledger.record_outcome(verdict(0, 100))
    assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=4)]


def test_the_slowest_fragment_decides() -> None:
    ledger = Ledger(2)
    for fragment in range(2):
        ledger.adopt(fragment, 0)
    ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    send(ledger, 0)
    ledger.record_outcome(verdict(0, 100))
    assert held(ledger) == [RangeProgress(number=1, delivered=4, settled=0)]
    ledger.adopt(1, 1)
    assert held(ledger) == [RangeProgress(number=1, delivered=4, settled=4)], "discarded is an outcome, too"


def test_what_is_in_flight_is_pending_after_an_adoption(ledger: Ledger) -> None:
    ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    send(ledger)
    ledger.adopt(0, 1)
    ledger.deliver(1, 6)
    ledger.step(50)
    assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=0)]
    ledger.record_outcome(verdict(0, 100, applied=False))
    assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=4)]


def test_work_that_is_kept_while_its_outcome_is_awaited_is_pending_with_its_own_data(ledger: Ledger) -> None:
    ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    ledger.adopt(0, 1)
    ledger.deliver(1, 6)
    ledger.step(50)
    send(ledger)
    ledger.adopt(0, 2, keep=True)
    assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=4)]


def test_a_batch_that_was_delivered_but_not_stepped_on_is_not_settled(ledger: Ledger) -> None:
    ledger.lease(lease())
    ledger.deliver(1, 4)
    assert held(ledger) == [RangeProgress(number=1, delivered=4, settled=0)]
    assert ledger.final_range_progress() == [RangeProgress(number=1, delivered=4, settled=0)]


def test_a_settled_range_is_no_longer_listed_but_counts_as_taken(ledger: Ledger) -> None:
    ledger.lease(lease(7))
    ledger.deliver(7, 10)
    ledger.step(100)
    send(ledger)
    ledger.record_outcome(verdict(0, 100))
    assert held(ledger) == []
    assert ledger.leased == 7
    assert not ledger.lease(lease(7)), "the run has not read that yet and names it again"


def test_a_range_that_is_given_up_is_not_delivered_from(ledger: Ledger) -> None:
    ledger.lease(lease(1))
    ledger.lease(lease(2))
    assert ledger.keep_leases([2]) == [1]
    assert not ledger.deliver(1, 4)
    assert ledger.deliver(2, 4)
    assert [item.number for item in held(ledger)] == [2]


class KeepingMachine(RuleBasedStateMachine):
    """One fragment under a policy that keeps: no token is lost or counted twice, whatever comes when."""

    def __init__(self) -> None:
        super().__init__()
        self.ledger = Ledger(1)
        self.ledger.adopt(0, 0)
        self.ledger.lease(lease(1, 0, 10_000))
        self.version = self.processed = self.booked = self.discarded = self.steps = 0
        self.sent: list[UnmergedWork] = []
        self.late: list[int] = []
        self.settled = 0

    @rule(tokens=st.integers(1, 50))
    def step(self, tokens: int) -> None:
        self.steps += 1
        self.ledger.deliver(1, self.steps)
        self.ledger.step(tokens)
        self.processed += tokens

    @rule()
    def send(self) -> None:
        snapshot = self.ledger.unmerged_work(0)
        if snapshot.tokens and self.ledger.send(0, snapshot):
            self.sent.append(snapshot)

    @rule(data=st.data(), fate=st.sampled_from(["applied", "refused", "unmerged", "late"]))
    def merge(self, data: st.DataObject, fate: str) -> None:
        """The base is superseded; the verdict comes before the version, or (late) after it, and then it is 0."""
        if self.sent and fate == "late":
            self.late.append(self.version)
        elif self.sent:
            tokens = data.draw(st.sampled_from(self.sent)).tokens if fate != "unmerged" else 0
            self.booked += tokens
            self.ledger.record_outcome(verdict(self.version, tokens, applied=fate == "applied"))
        self.version += 1
        self.discarded += self.ledger.adopt(0, self.version, keep=not self.ledger.was_refused(0))
        self.sent.clear()

    @rule()
    def late_verdicts(self) -> None:
        for base in self.late:
            self.ledger.record_outcome(verdict(base, 0, applied=False))
        self.late.clear()

    @invariant()
    def all_is_booked_discarded_or_pending(self) -> None:
        report = self.ledger.report()
        assert report["discarded"] == [self.discarded]
        assert report["pending"][0] == self.processed - self.booked - self.discarded
        assert self.ledger.unsettled_bases(0).count(self.version) == bool(self.sent)
        [item] = report["leases"]
        assert item.settled >= self.settled
        assert (item.settled == self.steps) == (self.processed == self.booked + self.discarded)
        self.settled = item.settled


TestKeepingMachine = KeepingMachine.TestCase
TestKeepingMachine.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def test_only_what_was_applied_counts_as_merged(ledger: Ledger) -> None:
    ledger.step(10)
    assert ledger.send(0, ledger.unmerged_work(0))
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=False, tokens=10))
    assert ledger.merged == [0]
    ledger.adopt(0, 1)
    ledger.step(4)
    assert ledger.send(0, ledger.unmerged_work(0))
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=1, applied=True, tokens=4))
    assert ledger.merged == [4]


def test_the_last_outcomes_are_kept_as_they_were_told(ledger):
    """By them a worker knows a new timeline that has lost one."""
    for base in range(10):
        ledger.step(10 + base)
        send(ledger)
        late = base % 2 == 0
        if late:
            ledger.adopt(0, base + 1)
        for _ in range(2):
            ledger.record_outcome(verdict(base, 10 + base, applied=late))
        if not late:
            ledger.adopt(0, base + 1)
    assert ledger.known_outcomes(0) == [(base, base % 2 == 0, 10 + base) for base in range(2, 10)]
    ledger.step(5)
    push = ledger.take_push(0).push
    for _ in range(2):
        ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=10, applied=True, tokens=5, parcel=push))
    assert ledger.known_outcomes(0, pushed=True) == [(push, True, 5)]
    assert len(ledger.known_outcomes(0)) == 8


def test_what_is_read_of_the_broadcast_goes_back_under_a_new_timeline_only(ledger: Ledger) -> None:
    ledger.read(7)
    ledger.read(5)
    assert ledger.last_read == 7
    ledger.read(3, anew=True)
    assert ledger.last_read == ledger.report()["read"] == 3


@pytest.mark.parametrize(("has_sent_last", "settled"), [(True, 6), (False, 4)])
def test_steps_that_an_error_leaves_unsent_are_not_settled(ledger: Ledger, has_sent_last, settled) -> None:
    ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    work = ledger.take_push(0)
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=100, parcel=work.push))
    ledger.deliver(1, 6)
    ledger.step(50)
    ledger.farewell(has_sent_last=has_sent_last)
    assert held(ledger) == ledger.final_range_progress() == [RangeProgress(number=1, delivered=6, settled=settled)]


def test_data_of_a_push_is_settled_with_its_outcome(ledger: Ledger) -> None:
    ledger.lease(lease())
    ledger.deliver(1, 4)
    ledger.step(100)
    work = ledger.take_push(0)
    ledger.deliver(1, 6)
    ledger.step(50)
    for version in (1, 2):
        assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=0)]
        ledger.adopt(0, version, keep=True)
    assert (ledger.unmerged_work(0).tokens, ledger.unmerged_work(0).steps) == (50, 1), "the rest is on its way"
    assert ledger.final_range_progress() == [RangeProgress(number=1, delivered=6, settled=6)], (
        "once everything has its outcome"
    )
    ledger.record_outcome(Verdict(incarnation=1, fragment=0, base=0, applied=True, tokens=100, parcel=work.push))
    assert held(ledger) == [RangeProgress(number=1, delivered=6, settled=4)]


def test_who_withdraws_a_contribution_waits_no_more_for_it(ledger: Ledger) -> None:
    ledger.step(10)
    send(ledger)
    ledger.adopt(0, 1)
    for base in (0, 0, 7):
        ledger.withdraw(0, base)
        assert figures(ledger) == (10, 10, 0)
        assert ledger.unsettled_bases(0) == []
