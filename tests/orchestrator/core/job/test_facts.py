"""The run keeps the first value of each fact, within a bounded size, and gives it to every worker."""

import pytest

from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.events import Received
from anabranch.orchestrator.core.instructions import Send
from anabranch.orchestrator.core.job import facts
from anabranch.queue.protocol.messages import FACT_LIMIT, FactsRequest, Proposal, encode
from tests.support.core.job_fleet import Fleet


@pytest.fixture
def state():
    fleet = Fleet()
    fleet.join("a")
    fleet.join("b")
    fleet.world.engine.elapse(2)
    return fleet.world.state


def ask(state, name, kind, **fields):
    number = next(member.incarnation for member in state.members.values() if member.name == name)
    message = kind(incarnation=number, **fields)
    told = facts.asked(state, Received(name, b"1-0", message, b""), message)
    return next((one.message for one in told if isinstance(one, Send)), None)


def test_the_first_value_wins_also_under_a_new_leader(state):
    assert ask(state, "a", Proposal, key="loss", value=b"1").facts == {"loss": b"1"}
    record = stored_state.core_record(state, 2.0)
    state.job = stored_state.restore(record, [], {}, spec=state.spec, nonce="next", broadcast=0, now=2.0).job
    assert ask(state, "b", Proposal, key="loss", value=b"2").facts == {"loss": b"1"}


def test_a_joiner_reads_all_facts_in_pages_that_fit_a_message(state):
    stored = {f"fact {number}": bytes(FACT_LIMIT if number % 7 == 0 else 3000) for number in range(40)}
    for key, value in stored.items():
        ask(state, "a", Proposal, key=key, value=value)
    pages = [ask(state, "b", FactsRequest, page=page) for page in range(ask(state, "b", FactsRequest, page=0).pages)]
    assert len(pages) > 5
    assert all(encode(page, "run") for page in pages)
    assert {key: value for page in pages for key, value in page.facts.items()} == stored
    assert ask(state, "b", FactsRequest, page=999).facts == {}


def test_a_full_store_forgets_old_facts_but_not_the_first(state):
    for number in range(facts.MAX_PAGES + 10):
        ask(state, "a", Proposal, key=str(number), value=bytes(facts.PAGE_BYTES))
    kept = [int(key) for page in state.job.facts for key in page]
    assert kept == [0, *range(11, facts.MAX_PAGES + 10)]


def test_a_site_with_its_own_data_leaves_an_evaluation_to_the_others(state):
    [site] = (member for member in state.members.values() if member.name == "b")
    site.shares_data, state.scores.by = False, "a"
    assert ask(state, "b", Proposal, key="loss", value=b"2", comparable_only=True) is None
    assert ask(state, "a", Proposal, key="loss", value=b"1", comparable_only=True).facts == {"loss": b"1"}
    assert ask(state, "b", Proposal, key="next", value=b"2").facts == {"next": b"2"}


def test_transient_facts_are_few_and_never_stored(state, monkeypatch):
    monkeypatch.setattr(facts, "MAX_TRANSIENT", 2)

    def propose(key, value):
        return ask(state, "a", Proposal, key=key, value=value, transient=True).facts[key]

    assert [propose(key, b"1") for key in "abc"] == [b"1"] * 3
    assert (propose("c", b"2"), propose("a", b"2")) == (b"1", b"2")
    assert (state.job.facts, len(state.job_end.transient)) == ([], 2)
