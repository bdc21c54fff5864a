"""Workers on slow networks: nobody calls them or waits for them, and what they send by themselves is merged."""

import pytest

from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.members.distance import limit_s
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.status.announcements import own
from anabranch.orchestrator.core.status.diagnosis import complaint, findings
from anabranch.orchestrator.core.status.view import view
from anabranch.queue.protocol.messages import Abandoned, Call, Load, Merged, Resend, Verdicts
from anabranch.terminal.tables import network_lines
from tests.support.core.bench import Bench, digest, make_spec, note, notes, one, only, told, told_one

FAR_S = 2.0  # of a fragment; a round is due every 0.25 s


def fleet(near=1, far=1, **rounds):
    bench = Bench(make_spec(**rounds))
    for name, transfer_s in [*((f"near{n}", 0.01) for n in range(near)), *((f"far{n}", FAR_S) for n in range(far))]:
        bench.worker(name).extra["transfer_s"] = transfer_s
    return bench


def turn(bench, **made):
    """Everybody trains until a round has opened; who is called answers, and it is merged."""
    said = bench.steps(**(made or dict.fromkeys(bench.puppets, 2)))
    for call in told(Call, said):
        for name, puppet in bench.puppets.items():
            if puppet.incarnation in call.called:
                said = [*said, *bench.contribute(name, call.fragment)]
    for order in only(do.Merge, said):
        said = [*said, *bench.merge(order)]
    return said


def settled(bench):
    """A fleet in which it is known who is distant."""
    for _ in range(4):
        turn(bench)
    bench.elapse(1.0)
    return {m.name for m in bench.state.members.values() if m.distant}


def test_who_cannot_answer_in_time_is_not_called_nor_waited_for():
    bench = fleet()
    assert settled(bench) == {"far0"}
    reason = "far0 switches to push mode: its link takes 2 s per fragment, and a round is due every 0.25 s"
    far = bench.puppets["far0"].incarnation
    assert note("distant", bench.log) == do.Note(reason, "distant", {"incarnation": far, "name": "far0"})
    said = turn(bench)
    call = told_one(Call, said)
    assert call.called == [bench.puppets["near0"].incarnation]
    assert call.distant == [bench.puppets["far0"].incarnation]
    assert one(do.Merge, said).reason.startswith("all arrived after 0.00 s: 1 of 1")


def test_status_and_page_say_why_it_is_not_called():
    bench = fleet()
    settled(bench)
    shown = view(bench.state, bench.now)["members"]
    assert network_lines(shown) == ["far0 has a slow link, so nobody waits for it: a part of the model takes 2 s"]


def test_its_steps_make_no_round_due():
    bench = fleet()
    settled(bench)
    bench.steps(far0=1)
    assert not told(Call, bench.steps(far0=9))
    assert told(Call, bench.steps(near0=4))


def test_a_push_is_merged_into_the_version_that_stands_when_it_is_here():
    bench = fleet()
    settled(bench)
    puppet = bench.puppets["far0"]
    bench.steps(far0=9)
    old = bench.offer("far0", 0, base=0, base_digest=digest(0, 0), tokens=900, parcel=1)
    assert bench.state.fragments[0].version > 0
    one(do.Fetch, bench.send_offer(old))
    assert not only(do.Merge, bench.fetched(old)), "it waits for the next round"
    merged = [m for _ in range(2) for m in told(Merged, turn(bench, near0=2)) if m.fragment == 0]
    verdicts = {v.incarnation: v for v in merged[0].verdicts}
    assert (verdicts[puppet.incarnation].push_number, verdicts[puppet.incarnation].applied) == (1, True)
    assert bench.state.members[puppet.incarnation].account.applied[0] >= 900
    [order] = [order for order in only(do.Merge, bench.log) if old in [offer for offer, _ in order.parts]]
    weights = {offer.sender: weight for offer, weight in order.parts}
    assert weights["far0"] == weights["near0"], "it weighs no more than the heaviest answer"


def test_one_that_comes_while_a_merge_is_under_way_waits_for_the_next():
    bench = fleet()
    settled(bench)
    said = bench.steps(near0=2)
    fragment = told_one(Call, said).fragment
    order = one(do.Merge, bench.contribute("near0", fragment))
    bench.contribute("far0", fragment, parcel=1)
    bench.merge(order)
    assert [offer.message.push_number for offer in bench.state.fragments[fragment].in_hand.values()] == [1]
    said = [*turn(bench, near0=2), *turn(bench, near0=2)]
    assert [
        v.push_number for m in told(Merged, said) if m.fragment == fragment for v in m.verdicts if v.push_number
    ] == [1]


def test_a_push_gets_one_outcome_however_often_it_comes():
    bench = fleet()
    settled(bench)
    first = bench.offer("far0", 0, parcel=1)
    for offer in (first, again := bench.offer("far0", 0, parcel=1)):
        bench.send_offer(offer)
    assert [o.entry for o in bench.state.members[first.message.incarnation].fetching.values()] == [again.entry]
    [resend] = told(Resend, bench.fetch_failed(again, "it ran out", gone=True))
    assert (resend.fragment, resend.base, resend.push_number) == again.message.key
    refused = bench.offer("far0", 0, parcel=1)
    bench.send_offer(refused)
    [verdict] = told_one(Verdicts, bench.fetch_failed(refused, "not finite")).verdicts
    assert (verdict.push_number, verdict.applied, verdict.tokens) == (1, False, refused.message.tokens)
    account = bench.state.members[first.message.incarnation].account
    rejected = account.rejected[0]
    [once_more] = told_one(Verdicts, bench.contribute("far0", 0, parcel=1)).verdicts
    assert (once_more.reason, account.rejected[0]) == ("outcome repeated", rejected)


def test_who_reads_the_run_anew_finds_the_outcomes_of_its_pushes():
    bench = fleet()
    settled(bench)
    refused = bench.offer("far0", 0, parcel=1)
    bench.send_offer(refused)
    [verdict] = told_one(Verdicts, bench.fetch_failed(refused, "not finite")).verdicts
    shown = own(bench.state.members[refused.message.incarnation], bench.state).outcomes
    assert [v for v in shown if v.push_number] == [verdict.model_copy(update={"reason": ""})]


def test_an_answer_does_not_push_a_push_out():
    bench = fleet()
    settled(bench)
    bench.contribute("far0", 0, parcel=1)
    said = bench.contribute("far0", 0)
    assert "is waiting to be merged" in note("rejected", said).reason
    assert [offer.message.push_number for offer in bench.state.fragments[0].in_hand.values()] == [1]


@pytest.mark.parametrize(
    ("rounds", "near", "far"),
    [({"quorum": "all"}, 1, 1), ({}, 0, 2), ({"quorum": 2}, 1, 1), ({"inner_steps": 400}, 1, 1)],
    ids=["everybody is waited for", "all are slow", "it is needed", "there is time"],
)
def test_nobody_is_distant_where(rounds, near, far):
    bench = fleet(near, far, **rounds)
    assert settled(bench) == set()


def test_it_is_called_again_once_the_others_are_gone():
    bench = fleet()
    assert settled(bench) == {"far0"}
    bench.puppets["near0"].silent = True
    bench.steps(far0=30)
    reason = "far0 leaves push mode: its link keeps up with the rounds"
    far = bench.puppets["far0"].incarnation
    assert note("near", bench.log) == do.Note(reason, "near", {"incarnation": far, "name": "far0"})
    assert told(Call, bench.steps(far0=3))


def test_who_is_taken_for_gone_is_told_to_send_no_more_and_its_ledger_is_closed():
    """Its heartbeats do not come through, but its pushes do."""
    bench = fleet()
    settled(bench)
    bench.puppets["far0"].silent = True
    bench.contribute("far0", 0, parcel=1)
    for _ in range(20):
        calls = told(Call, turn(bench, near0=2))
    assert [call.distant for call in calls] == [[]] * len(calls) != []
    assert [gone.name for gone in bench.state.departed] == ["far0"]


def test_a_new_leader_knows_who_is_distant():
    bench = fleet()
    settled(bench)
    again = bench.successor()
    assert [m.name for m in again.state.members.values() if m.distant] == ["far0"]


def test_one_network_that_wavers_around_the_limit_is_not_called_now_and_then():
    bench = fleet()
    settled(bench)
    limit = limit_s(bench.state, bench.now)
    for share in (0.9, 1.1, 0.6, 1.2):
        bench.puppets["far0"].extra["transfer_s"] = share * limit
        for _ in range(4):
            turn(bench)
    assert not notes("near", bench.log)
    assert len(notes("distant", bench.log)) == 1


def test_who_cannot_make_a_quorum_sends_nobody_away():
    """Else there would be no round any more: the one is distant, the other's step is too long for `overwrite`."""
    bench = Bench(make_spec("overwrite"))
    bench.worker("busy").extra["transfer_s"] = 0.01
    bench.worker("slow", step_s=3.0).extra["transfer_s"] = 0.01
    for _ in range(8):
        turn(bench, busy=2)
    bench.puppets["busy"].extra["transfer_s"] = 0.2
    for _ in range(4):
        assert only(do.Merge, turn(bench, busy=8))
    assert not notes("distant", bench.log)


def test_a_fast_link_of_a_deferred_worker_sends_nobody_away():
    """Otherwise no worker would make rounds due until the serving machine synchronizes."""
    bench = fleet()
    assert settled(bench) == {"far0"}
    near = bench.puppets["near0"]
    near.extra["load"] = Load(pressure=0.9)
    assert settled(bench) == set()
    assert bench.state.members[near.incarnation].deferred
    assert only(do.Merge, turn(bench))


def test_they_are_called_again_once_the_only_near_one_is_set_aside():
    bench = fleet(far=2)
    assert settled(bench) == {"far0", "far1"}
    bench.command("set", "limits.quarantine", "all")
    next(m for m in bench.state.members.values() if m.name == "near0").standing.aside = True
    bench.elapse(1.0)
    assert len(notes("near", bench.log)) == 2
    assert only(do.Merge, turn(bench))


def test_what_hardly_helps_is_said_with_its_remedy_and_no_goodput():
    bench = fleet()
    settled(bench)
    life_s = bench.state.averages.sync_period_s(bench.state.pacing)
    member = next(m for m in bench.state.members.values() if m.name == "far0")
    for lives, helps in ((1.4, True), (2.0, False)):
        bench.puppets["far0"].extra["transfer_s"] = lives * life_s
        turn(bench)
        found = {finding.kind: finding.sentence for finding in findings(bench.state, bench.now)}
        assert eligibility.helps(member, bench.state) == helps
        assert ("slow network" in found) != helps
        assert ("too stale to help" in (complaint(member, bench.state) or "")) != helps
    says = (
        "far0's link takes 1 s per fragment, and the model changes every 0.5 s: "
        "its updates are too stale to help much; "
        "anabranch set URL rounds.inner_steps=8"
    )
    assert found["slow network"] == says
    spec = bench.state.spec
    bench.state.spec = spec.model_copy(update={"workers": spec.workers.model_copy(update={"codec": "bf16"})})
    [said] = [finding.sentence for finding in findings(bench.state, bench.now) if finding.kind == "slow network"]
    assert said == f'{says}, or start a new run with workers.codec = "int4"'
    rounds = spec.rounds.model_copy(update={"adaptive": True})
    bench.state.spec = spec.model_copy(update={"rounds": rounds})
    [said] = [finding.sentence for finding in findings(bench.state, bench.now) if finding.kind == "slow network"]
    assert said.endswith("too stale to help much; H = 4 is best for the fleet as a whole; a faster link would help")
    bench.state.spec = spec
    bench.contribute("far0", 0, parcel=1)
    turn(bench, near0=2)
    turn(bench, near0=2)
    bench.leave("far0")
    bench.elapse(1.0)
    assert [(gone.name, gone.helped, gone.useful_s) for gone in bench.state.departed] == [("far0", False, 0.0)]


def test_nobody_waits_any_more_for_who_turns_out_to_be_distant():
    bench = fleet(near=2, far=0, quorum=2)
    for _ in range(3):
        turn(bench)
    bench.worker("slow").adopted = [fragment.version for fragment in bench.state.fragments]
    call = told_one(Call, bench.steps(slow=2, near0=2, near1=2))
    assert bench.puppets["slow"].incarnation in call.called
    assert not only(do.Merge, bench.contribute("near0", call.fragment))
    bench.puppets["slow"].extra["transfer_s"] = FAR_S
    bench.elapse(1.1)
    assert one(do.Merge, bench.contribute("near1", call.fragment)).reason.startswith("all arrived")


def test_where_all_are_on_slow_networks_a_round_waits_as_long_as_these_need():
    bench = fleet(near=0, far=0)
    for name in ("a", "b"):
        bench.worker(name).extra["transfer_s"] = 30.0
    bench.elapse(1.0)  # their reports say so
    said = [*bench.steps(a=2, b=2), *bench.elapse(60.0)]
    assert not told(Abandoned, said)
    said = bench.contribute("a", told(Call, said)[0].fragment)
    assert one(do.Merge, [*said, *bench.elapse(50.0)]).reason.startswith("grace expired after 108.")


def test_who_cannot_answer_soon_does_not_say_how_long_a_round_waits():
    """The laptop's network is quick, but its step takes longer than the other one's whole answer."""
    bench = Bench(make_spec("overwrite"))
    bench.worker("laptop", step_s=1000.0).extra["transfer_s"] = 2.0
    bench.worker("gpu", step_s=20.0).extra["transfer_s"] = 100.0
    [call] = told(Call, bench.steps(gpu=2))
    assert call.called == [bench.puppets["gpu"].incarnation]
    assert not told(Abandoned, bench.elapse(200.0)), "two answers at a time are on its network"
    assert only(do.Merge, bench.contribute("gpu", call.fragment))


def test_a_fast_worker_on_a_slow_link_stays_in_push_mode():
    bench = Bench(make_spec())
    bench.worker("slow", step_s=1.0).extra["transfer_s"] = 0.01
    bench.worker("fast", step_s=0.0625).extra["transfer_s"] = 0.2
    for _ in range(30):
        turn(bench, fast=32, slow=2)
    assert notes("distant", bench.log)
    assert not notes("near", bench.log)
