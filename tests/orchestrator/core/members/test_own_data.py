"""Workers with their own data: who can be quarantined, and how contributions are weighted."""

from __future__ import annotations

import pytest

from anabranch.orchestrator.core import stored_state
from anabranch.orchestrator.core.instructions import Merge, Send
from anabranch.orchestrator.core.members.agreement import MIN_COMPARISONS
from anabranch.orchestrator.core.status.findings import KINDS
from anabranch.queue.protocol.messages import Call, Capacity, Setting
from tests.support.core.bench import TOKENS, note, notes, only, told
from tests.support.core.crew import ALL, HONEST, MILLION, Crew, claim, finding
from tests.support.core.crew import LIAR as ODD


def disagree(crew: Crew) -> Crew:
    crew.cosines[ODD] = -0.1
    crew.cycles(MIN_COMPARISONS // 2 + 1)
    return crew


def report_sizes(crew: Crew, odd: float | None) -> None:
    for name in ALL:
        crew.puppets[name].extra["logged"] = {"dataset_size": odd if name == ODD else 1000.0}


def test_a_site_that_disagrees_is_merged_and_reported_and_the_run_is_healthy():
    crew = disagree(Crew(own=ALL))
    assert crew.weight() == 1.0
    found = finding(crew, "disagreeing workers")
    assert f"updates of {ODD} disagree" in found.says
    assert found.remedy.endswith("anabranch set URL limits.quarantine=all")
    assert KINDS[found.kind] == "quiet"


@pytest.mark.parametrize(
    ("scope", "own", "quarantined"),
    [
        ("all", ALL, True),
        ("off", (), False),
        ("shared-data", (ODD,), False),
        ("shared-data", HONEST[:2], True),  # The sites count towards the quorum of three.
        ("shared-data", HONEST[:3], False),  # They do not count towards the majority.
    ],
)
def test_who_is_quarantined(scope, own, quarantined):
    crew = Crew(own=own)
    crew.command("set", "limits.quarantine", scope)
    assert bool(notes("set aside", disagree(crew).log)) == quarantined


def test_only_an_accepted_request_counts_as_shared_data_and_a_successor_knows_it():
    crew = Crew(own=(ODD,))
    crew.ask_for_data(ODD, items=7)
    crew.member("ann").leases.clear()
    assert tuple(m.name for m in crew.reload().members.values() if m.shares_data) == HONEST


@pytest.mark.parametrize(("own", "scope"), [(ALL, "shared-data"), ((), "off")])
def test_a_narrower_setting_releases_workers(own, scope):
    crew = Crew(own=own)
    crew.command("set", "limits.quarantine", "all")
    disagree(crew).command("set", "limits.quarantine", scope)
    assert "does not cover it" in note("let in", crew.elapse(1.0)).reason
    crew.cycles(1)
    assert crew.weight() == 1.0


@pytest.mark.parametrize("own", [(), ALL])
def test_an_upgrade_releases_only_workers_with_their_own_data(own, monkeypatch):
    crew = Crew(own=own)
    crew.command("set", "limits.quarantine", "all")  # as before 0.3.0
    assert disagree(crew).member().standing.aside
    crew.state.spec = crew.state.spec.changed("limits.quarantine", "shared-data")
    monkeypatch.setitem(stored_state.MEMBER_NOT_STORED, "shares_data", "as before 0.3.0")
    upgraded = crew.successor()
    upgraded.engine.start()
    assert bool(notes("let in", upgraded.elapse(1.0))) == bool(own)


def test_a_site_keeps_its_weight_when_it_disagrees_but_its_tokens_are_capped():
    crew = Crew(own=ALL)
    crew.cosines[ODD] = -0.1
    claim(crew, TOKENS * MILLION)
    assert crew.weight() == 2.0
    assert notes("claim cut", crew.log)


def test_equal_weighting_ignores_tokens():
    crew = Crew(own=ALL)
    crew.command("set", "merge.weighting", "equal")
    claim(crew, 10 * TOKENS)
    assert crew.weight() == 1.0


@pytest.mark.parametrize(
    ("size", "weight", "problem"),
    [
        (250.0, 0.25, None),
        (8000.0, 8.0, None),
        (None, 1.0, "missing"),
        (0.0, 1.0, "invalid"),
        (1e300, 1.0, "invalid"),
        (1e9, 100.0, "capped"),
    ],
)
def test_dataset_weighting(size, weight, problem):
    crew = Crew(own=ALL)
    crew.command("set", "merge.weighting", "dataset")
    crew.command("set", "limits.speed_factor", None)
    report_sizes(crew, size)
    crew.cycles(1)
    assert crew.weight() == weight
    found = finding(crew, "dataset size")
    assert problem in found.says if problem else found is None


def test_workers_on_the_shared_dataset_divide_its_size():
    crew = Crew(own=(ODD,))
    crew.command("set", "merge.weighting", "dataset")
    report_sizes(crew, 750.0)
    crew.cycles(1)
    assert crew.weight() == 750 / (6000 / 4)


@pytest.mark.parametrize(("size", "weighting"), [(None, "equal"), (500.0, "dataset")])
def test_unequal_sites_that_disagree_are_given_the_command(size, weighting):
    crew = Crew(own=ALL)
    crew.command("set", "merge.weighting", "tokens")
    crew.puppets[ODD].step_s *= 2
    report_sizes(crew, size)
    remedy = finding(disagree(crew), "disagreeing workers").remedy
    assert remedy.endswith(f"anabranch set URL merge.weighting={weighting}")
    crew.command("set", "merge.weighting", weighting)
    assert "merge.weighting" not in finding(crew, "disagreeing workers").remedy


def slow_site(crew: Crew, cosine: float, slower: int = 4) -> Crew:
    crew.cosines[ODD] = cosine
    for _ in range(2 * MIN_COMPARISONS):
        crew.elapse(0.5)
        said = crew.steps(**dict.fromkeys(HONEST, 4), **{ODD: 4 // slower})
        for call in told(Call, said):
            said = said + [answer for name in (ODD, *HONEST) for answer in crew.contribute(name, call.fragment)]
        for order in only(Merge, said):
            crew.merge(order)
    return crew


@pytest.mark.parametrize(("size", "weighting"), [(None, "equal"), (1000.0, "dataset")])
def test_a_new_run_balances_the_weights_when_a_slow_site_has_other_data(size, weighting):
    crew = Crew(own=ALL)
    report_sizes(crew, size)
    assert slow_site(crew, -0.3).weight() == 1.0
    [choice] = [one for one in only(Send, crew.log) if isinstance(one.message, Setting)]
    assert choice.reason == f"merge.weighting = {weighting}: the data of {ODD} differs from that of faster workers"
    assert slow_site(crew, 0.3).state.spec.merge.weighting == weighting


@pytest.mark.parametrize(
    ("own", "cosine", "slower"),
    [(ALL, 0.2, 4), (ALL, -0.03, 4), (ALL, -0.3, 1), (HONEST, -0.3, 4)],
    ids=["same data", "noise", "same speed", "shared dataset"],
)
def test_token_weights_stay_unless_they_drown_out_a_site(own, cosine, slower):
    assert slow_site(Crew(own=own), cosine, slower).state.spec.merge.weighting == "auto"


def test_token_weights_stay_if_the_user_has_chosen_them():
    chosen = Crew(own=ALL)
    chosen.command("set", "merge.weighting", "tokens")
    assert slow_site(chosen, -0.3).weight() == 0.25


@pytest.mark.parametrize(("weight", "quarantined"), [(0.05, False), (1.0, True)])
def test_a_small_part_of_a_divided_batch_may_disagree(weight, quarantined):
    crew = Crew()
    crew.member(ODD).capacity = Capacity(least=1, most=8, grain=1)
    crew.cosines[ODD] = -0.1
    for _ in range(MIN_COMPARISONS // 2 + 1):
        crew.member(ODD).weight = weight
        for name in HONEST:
            crew.member(name).weight = 1 / weight
        crew.cycles(1)
    assert bool(notes("set aside", crew.log)) == quarantined
