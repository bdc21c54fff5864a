"""A trainer's job whose host shares one worker's machine, while the others need many seconds for each fragment."""

import pytest

from anabranch.orchestrator.core import ranges
from anabranch.orchestrator.core.rounds import link_waits
from anabranch.queue.protocol.messages import Capacity, JobRecipe, JobReport, RangeRequest
from anabranch.spec import RunSpec
from anabranch.workers.member.updates.ledger import Ledger
from tests.support.core.bench import Bench, notes

NEAR = "near"
FAR = ("far1", "far2", "far3")
FRAGMENTS = 8
RECIPE = JobRecipe(steps=4000, batch=32, averaged=True)


def started(far_transfer_s):
    """The far workers seem a little faster, and are always uploading."""
    bench = Bench(RunSpec(), sizes=[100_000] * FRAGMENTS)
    for name in (*FAR, NEAR):
        puppet = bench.worker(name)
        speed = 200.0 if name == NEAR else 202.0
        capacity = Capacity(least=1, most=32, grain=1, items_per_s=speed, alone_per_s=speed)
        fields = {"items": 1000, "fingerprint": "a" * 16, "wanted": 1, "after": 0, "recipe": RECIPE}
        bench.say(name, RangeRequest(incarnation=puppet.incarnation, capacity=capacity, **fields))
        puppet.extra |= {"transfer_s": 0.001 if name == NEAR else far_transfer_s, "uploading": name != NEAR}
    return bench


def train(bench, seconds):
    for _ in range(seconds):
        bench.steps(**{name: 8 for name, puppet in bench.puppets.items() if not puppet.silent})
        for round_ in list(bench.state.rounds.values()):
            if not bench.state.fragments[round_.fragment].in_hand:
                bench.contribute(NEAR, round_.fragment)


def training(bench):
    return [bench.state.members[number].name for number in bench.state.job.batches]


@pytest.mark.parametrize("far_transfer_s", [0.0, 3.0], ids=["unmeasured", "measured"])
def test_the_worker_beside_the_host_trains(far_transfer_s):
    bench = started(far_transfer_s)
    train(bench, 20)
    assert training(bench) == [NEAR]


@pytest.mark.parametrize(("far_transfer_s", "is_kept"), [(0.0, True), (3.0, True), (0.5, False)])
def test_a_very_slow_link_may_delay_a_heartbeat_for_some_seconds(far_transfer_s, is_kept):
    bench = started(far_transfer_s)
    train(bench, 1)
    bench.puppets["far1"].silent = True
    train(bench, 4)
    assert (not notes("gone", bench.log)) == is_kept
    train(bench, 7)
    assert len(notes("gone", bench.log)) == 1


@pytest.mark.parametrize(("far_transfer_s", "far_steps"), [(0.1, 5), (9.0, 60)], ids=["first steps", "spares"])
def test_updates_from_the_warm_up_make_no_later_one_an_outlier(far_transfer_s, far_steps):
    bench = started(far_transfer_s)
    train(bench, 20)
    for name in FAR:
        bench.fetched(bench.contributed(name, 7, steps=far_steps, round=0), 0.001)
    said = bench.fetched(bench.contributed(NEAR, 7, steps=150, round=0), 1.0)
    assert not notes("rejected", said)


def test_an_evaluation_merges_all_fragments_at_once():
    bench = started(0.1)
    train(bench, 2)
    for puppet in bench.puppets.values():
        puppet.extra["idle"] = True
        bench.send(puppet.heartbeat())
    assert len(bench.state.rounds) == FRAGMENTS


def with_all_leases(merges):
    state = started(0.0).state
    state.counts["all arrived"] = merges
    member = state.members[1]
    member.wants = 64
    list(ranges.serve_waiting(state))
    member.wants = 0
    return state, member


@pytest.mark.parametrize(("merges", "seconds"), [(0, 5), (2 * FRAGMENTS, 10)])
def test_a_worker_holds_few_examples_until_the_links_are_known(merges, seconds):
    _, member = with_all_leases(merges)
    assert round(sum(lease.stop for lease in member.leases.values()) / member.capacity.items_per_s) == seconds


def test_a_heartbeat_omits_prefetched_ranges_and_the_run_keeps_them_leased():
    state, member = with_all_leases(0)
    first, second, third, *others = member.leases
    ledger = Ledger(FRAGMENTS)
    for lease in member.leases.values():
        ledger.lease(ranges.to_message(lease, state.data))
    ledger.deliver(first, member.leases[first].stop)
    ledger.pass_over()
    ledger.deliver(second, 1)
    report = ledger.report()
    assert [lease.number for lease in report["leases"]] == [second, third]
    list(ranges.reported(state, member, report["leased"], report["leases"]))
    assert others
    assert list(member.leases) == [second, third, *others]


@pytest.mark.parametrize(
    ("every", "step", "is_held"), [(100, 150, False), (100, 198, True), (100, 201, False), (4, 6, False)]
)
def test_no_round_opens_just_before_the_next_evaluation(every, step, is_held):
    bench = started(0.3)
    train(bench, 2)
    bench.say(NEAR, JobReport(incarnation=bench.puppets[NEAR].incarnation, what="evaluating", step=every))
    bench.state.job.done = step * RECIPE.batch
    assert link_waits.awaits_pause(bench.state.fragments[0], bench.state) == is_held


@pytest.mark.parametrize("is_downloading", [True, False])
def test_the_rounds_do_not_outrun_the_downloads_of_a_worker_that_evaluates(is_downloading):
    bench = started(0.3)
    fragment = bench.state.fragments[0]
    fragment.merged_at = bench.now
    bench.puppets["far1"].held[0] = 0
    bench.puppets["far1"].extra |= {"evaluating": True, "downloading": is_downloading}
    bench.elapse(1)
    assert link_waits.awaits_downloads(fragment, bench.state, bench.now) == is_downloading
