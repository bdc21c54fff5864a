"""The run's condition in words: right in every situation, silent in a run that is well, and in the runbook."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Literal

import pytest

from anabranch.orchestrator.core import events as ev
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.rounds import eligibility, standstill
from anabranch.orchestrator.core.state import LeasedRange
from anabranch.orchestrator.core.status import diagnosis, findings, goodput
from anabranch.orchestrator.core.status.findings import KINDS, Finding
from anabranch.orchestrator.reporting.event_log import EventLog
from anabranch.orchestrator.reporting.history import RunHistory
from anabranch.orchestrator.reporting.overview import current_status
from anabranch.orchestrator.reporting.replicas import Replicas
from tests.support.core.bench import Bench, make_spec, one, only

RUNBOOK = Path(__file__).parents[4] / "docs/reference/runbook.md"


def said(bench: Bench) -> dict[str, str]:
    return {finding.kind: finding.sentence for finding in diagnosis.findings(bench.state, bench.now)}


def pair(adoption: str = "rebase", **rounds: object) -> Bench:
    """Two workers that train."""
    bench = Bench(make_spec(adoption, **rounds))
    for name in ("a", "b"):
        bench.worker(name)
    return bench


def cycle(bench: Bench, times: int = 1, late: tuple[str, ...] = ()) -> None:
    """Rounds of both fragments that all but these answer in time."""
    for fragment in [0, 1] * times:
        names = [name for name, puppet in bench.puppets.items() if not puppet.silent]
        bench.steps(**dict.fromkeys(names, 2))
        made = [i for name in names if name not in late for i in bench.contribute(name, fragment)]
        deadline = bench.now + 10.0
        while not only(do.Merge, made) and bench.now < deadline:  # any longer would count as the merge's own time
            made += bench.elapse(0.125)
        for order in only(do.Merge, made)[:1]:
            bench.merge(order)


# --- silent in a run that is well ---------------------------------------------------------------------------


def test_a_healthy_run_has_no_findings() -> None:
    bench = pair()
    cycle(bench, 4)
    bench.state.heldout = [(0, 5.0), (1000, 3.0), (2000, 3.1), (3000, 2.9)]
    assert said(bench) == {}
    assert diagnosis.phase(bench.state, bench.now) == "training"


# --- what keeps it from going on ----------------------------------------------------------------------------


def unborn() -> Bench:
    return Bench(make_spec(), born=False)


def asked() -> Bench:
    bench = unborn()
    bench.join("ada", can_init=True)
    return bench


def lost() -> Bench:
    bench = pair()
    bench.state.orphaned = True
    return bench


def stopped() -> Bench:
    bench = pair()
    bench.command("stop")
    return bench


def paused() -> Bench:
    bench = pair()
    bench.command("pause")
    return bench


def measured() -> Bench:
    bench = pair()
    bench.command("pause", value="measuring version 0")
    return bench


def full() -> Bench:
    bench = pair()
    bench.send(ev.MemorySeen(0.84))
    return bench


def left_alone() -> Bench:
    bench = pair()
    for name in ("a", "b"):
        bench.leave(name)
    bench.elapse(diagnosis.REPORT_AFTER_S + 0.1)
    return bench


def without_data() -> Bench:
    bench = pair()
    for puppet in bench.puppets.values():
        puppet.extra = {"idle": True}
        bench.send(puppet.heartbeat())
    return bench


def all_stuck() -> Bench:
    bench = pair()
    bench.elapse(60.0)
    return bench


def nothing_arrives() -> Bench:
    """Workers train and are called; what they send never comes."""
    bench = pair()
    cycle(bench)
    for _ in range(100):
        bench.steps(a=2, b=2)
    return bench


def refused_each_time() -> Bench:
    """A lone worker that nobody can use."""
    bench = Bench(make_spec())
    bench.worker("a")
    while bench.now < 60.0:
        bench.steps(a=2)
        for round_ in list(bench.state.rounds.values()):
            offer = bench.offer("a", round_.fragment)
            bench.send_offer(offer)
            bench.merge(one(do.Merge, bench.fetch_failed(offer, "norm 7 exceeds the limit 1")))
    return bench


def merging_for_ever() -> Bench:
    bench = pair()
    cycle(bench)
    bench.steps(a=2, b=2)
    [round_] = bench.state.rounds.values()
    for name in ("a", "b"):
        bench.contribute(name, round_.fragment)
    for _ in range(100):
        bench.steps(a=2, b=2)
    return bench


def joining(*names: str) -> Bench:
    bench = Bench(make_spec())
    for name in names:
        bench.join(name)
    return bench


def in_a_long_first_step() -> Bench:
    bench = joining("ada", "bob")
    bench.elapse(2 * diagnosis.PATIENCE_S)
    return bench


def below_quorum() -> Bench:
    bench = pair(quorum=4)
    bench.steps(a=1, b=1)
    return bench


@pytest.mark.parametrize(
    ("situation", "kind", "says"),
    [
        (unborn, "no model yet", "waiting for a first worker; start one: anabranch launch URL -- python train.py"),
        (asked, "no model yet", "waiting for the initial model from ada; its weights become the first global model"),
        (lost, "lost run", "the server lost this run: continue from a checkpoint; stop this synchronizer, "),
        (stopped, "stopped", "stopped; restart the synchronizer"),
        (paused, "paused", "paused; no round opens until anabranch resume URL"),
        (measured, "short pause", "paused: measuring version 0; the run resumes automatically"),
        (full, "full server", "the server is 84% full: no round opens; workers keep training; raise the server"),
        (left_alone, "no worker", "no live worker; start one"),
        (without_data, "no data left", "no data left: data.epochs is reached; to continue training"),
        (all_stuck, "no steps", "no worker is making progress; "),
        (in_a_long_first_step, "no steps", "no worker has finished a step yet; a long step or a compilation"),
        (nothing_arrives, "standstill", "nothing is merged although workers train: rounds keep failing (quorum 0"),
        (refused_each_time, "standstill", "nothing is merged although workers train: rounds keep failing (work "),
        (merging_for_ever, "standstill", "nothing is merged although workers train: "),
        (lambda: joining("ada"), "joining", "ada joins; a new worker downloads the global model"),
        (lambda: joining("ada", "bob"), "joining", "ada and bob join; a new worker downloads"),
        (below_quorum, "below quorum", "quorum 2/4; needs 2 more workers to merge: start some, or anabranch set "),
    ],
)
def test_why_it_does_not_go_on(situation: Callable[[], Bench], kind: str, says: str) -> None:
    bench = situation()
    first = diagnosis.findings(bench.state, bench.now)[0]
    assert first.kind == kind
    assert first.sentence.startswith(says)
    assert diagnosis.phase(bench.state, bench.now) == first.says


def test_that_nobody_is_left_is_no_trouble_at_once() -> None:
    """Workers that are done leave before their run is stopped."""
    bench = pair()
    cycle(bench)
    for name in ("a", "b"):
        bench.leave(name, "done")
    assert said(bench) == {}
    bench.elapse(diagnosis.REPORT_AFTER_S + 0.1)
    assert "no worker" in said(bench)


def test_who_is_joining_is_not_asked_for_once_more() -> None:
    """Its first step may compile the model for a minute."""
    bench = Bench(make_spec(quorum=2))
    bench.worker("a")
    bench.join("b")
    bench.steps(a=8)
    assert said(bench)["joining"].startswith("b joins; ")
    assert "below quorum" not in said(bench)
    bench.command("set", "rounds.quorum", 3)
    assert said(bench)["below quorum"].startswith("quorum 1/3; ")


@pytest.mark.parametrize("quorum", ["all", 2])
def test_whose_answers_a_merge_waits_for_is_said_before_the_round_fails(quorum: int | Literal["all"]) -> None:
    """Its heartbeats arrive, and its uploads do not: every round fails at its deadline."""
    bench, wanted = pair(quorum=quorum, deadline_min_s=30.0), "b has not answered; check its log and its network; "
    cycle(bench)
    bench.steps(a=8, b=8)
    opened_at = bench.now

    def answer() -> None:
        for round_ in list(bench.state.rounds.values()):
            if bench.state.members[1].incarnation not in bench.state.fragments[round_.fragment].in_hand:
                bench.contribute("a", round_.fragment)

    answer()
    assert said(bench) == {}
    while "below quorum" not in said(bench):
        bench.steps(a=2, b=2)
        answer()
        assert bench.now - opened_at < diagnosis.REPORT_AFTER_S + 1.0
    while "standstill" not in said(bench):
        assert said(bench)["below quorum"].startswith(f"quorum 1/2: {wanted}")
        bench.steps(a=2, b=2)
        answer()
    assert bench.state.counts["abandoned"] > 0
    assert wanted in said(bench)["standstill"]
    assert "rounds.quorum=1" in said(bench)["standstill"]
    for order in only(do.Merge, bench.command("set", "rounds.quorum", 1) + bench.elapse(60.0)):
        bench.merge(order)
    assert not {"below quorum", "standstill"} & said(bench).keys()


def test_a_standstill_is_over_with_the_next_merge() -> None:
    bench = nothing_arrives()
    assert "standstill" in said(bench)
    cycle(bench, 2)
    assert "standstill" not in said(bench)


def test_a_round_that_fails_now_and_then_is_no_standstill() -> None:
    bench = pair()
    cycle(bench)
    until = bench.now + bench.state.averages.deadline_s(bench.state.pacing)
    while bench.now < until:
        bench.steps(a=2, b=2)
        assert said(bench) == {}


def alarmed_until_merged(bench: Bench, seconds: float) -> bool:
    """Both train on for so long, and only then what they send arrives; whether a standstill was said meanwhile."""
    until, alarmed = bench.now + seconds, False
    while bench.now < until or not bench.state.rounds:
        bench.steps(a=2, b=2)
        alarmed = alarmed or "standstill" in said(bench)
    fragment = next(iter(bench.state.rounds.values())).fragment
    bench.merge(one(do.Merge, [i for name in ("a", "b") for i in bench.contribute(name, fragment)]))
    return alarmed


@pytest.mark.slow
def test_a_slow_network_is_no_standstill_once_it_is_known() -> None:
    """Rounds fail, since contributions need longer than a deadline; but there is a merge every half minute."""
    bench = pair()
    assert not alarmed_until_merged(bench, 12.0)
    assert [alarmed_until_merged(bench, 30.0) for _ in range(5)] == [False] * 5
    assert alarmed_until_merged(bench, 1000.0)
    assert alarmed_until_merged(bench, 200.0), "one standstill does not make the next one usual"


def test_a_slow_machine_that_is_left_alone_has_time_for_its_steps() -> None:
    """The run went at the pace of the fast one until it left."""
    bench = Bench(make_spec())
    bench.worker("laptop", step_s=40.0)
    bench.worker("gpu")
    for fragment in [0, 1] * 4:
        bench.steps(gpu=2)
        bench.merge(one(do.Merge, [*bench.contribute("gpu", fragment), *bench.contribute("laptop", fragment)]))
    bench.leave("gpu")
    del bench.puppets["gpu"]
    for _ in range(75):
        bench.elapse(1.0)
        assert said(bench) == {}
    bench.elapse(1000.0)
    assert said(bench)


def test_under_a_new_leader_a_long_step_has_its_time() -> None:
    """Until it is over, that leader has seen none."""
    before = Bench(make_spec())
    before.worker("a", step_s=100.0)
    bench = before.successor()
    bench.engine.start()
    for _ in range(90):
        bench.elapse(1.0)
        bench.send(bench.puppets["a"].heartbeat())
        assert set(said(bench)) <= {"joining"}


@pytest.mark.slow
def test_the_first_merge_of_a_large_model_has_time_for_its_upload() -> None:
    bench = Bench(make_spec(), sizes=(2_000_000_000, 2_000_000_000))
    bench.worker("a")
    bench.steps(a=2)
    bench.contribute("a", 0)
    for seconds, found in ((600.0, False), (3000.0, True)):
        while bench.now < seconds:
            bench.steps(a=10)
        assert ("standstill" in said(bench)) is found


@pytest.mark.parametrize(
    ("begin", "end"),
    [
        (lambda bench: bench.command("pause"), lambda bench: bench.command("resume")),
        (lambda bench: bench.send(ev.MemorySeen(0.95)), lambda bench: bench.send(ev.MemorySeen(0.5))),
    ],
    ids=["paused", "full server"],
)
@pytest.mark.parametrize("steps", [0, 20], ids=["at rest", "training on"])
@pytest.mark.slow
def test_where_nothing_can_be_merged_no_standstill_is_counted(
    begin: Callable[[Bench], object], end: Callable[[Bench], object], steps: int
) -> None:
    """After a long pause the first round has its time."""
    bench = pair()
    cycle(bench)
    begin(bench)
    until = bench.now + 1000.0
    while bench.now < until:
        bench.steps(a=steps, b=steps) if steps else bench.elapse(1000.0)
    end(bench)
    bench.steps(a=2, b=2)
    assert "standstill" not in said(bench)


def test_who_holds_all_the_data_it_may_lacks_no_data() -> None:
    """It waits for a merge, which takes another worker."""
    bench = Bench(make_spec(quorum=2))
    bench.worker("a")
    member = next(iter(bench.state.members.values()))
    member.leases = {n: LeasedRange(n, 0, n, 0, 10, 10, 0) for n in range(eligibility.MAX_HELD)}
    bench.puppets["a"].extra = {"idle": True}
    bench.send(bench.puppets["a"].heartbeat())
    assert said(bench)["below quorum"].startswith("quorum 1/2; needs 1 more worker to merge: start one")


@pytest.mark.parametrize(
    ("others", "says"),
    [("", "quorum 1/2: the others have not applied the latest version yet"), ("c", "quorum 1/2 (c: stuck)")],
)
def test_a_round_that_is_due_and_cannot_open_names_whom_it_waits_for(others: str, says: str) -> None:
    bench = pair(quorum=2)
    for name in others:
        bench.worker(name)
    for name in ("b", *others):
        bench.puppets[name].adopted = [-1, -1]
    for _ in range(16):
        bench.steps(a=2, b=2)
    assert said(bench)["below quorum"] == f"{says}; a round opens once enough workers can contribute"
    bench.puppets["b"].adopted = [0, 0]
    bench.steps(a=2, b=2)
    assert "below quorum" not in said(bench)


def test_a_standstill_that_nothing_has_failed_in_says_what_is_waited_for() -> None:
    bench = pair()

    def reason() -> str | None:
        bench.state.unmerged_since, bench.state.failure = -1e6, ""
        return standstill.reason(bench.state, bench.now)

    assert reason() == "no round opens"
    bench.steps(a=2, b=2)
    assert reason() == "a round waits for contributions"
    bench.contribute("a")
    bench.contribute("b")
    assert reason() == "a merge is still running"


# --- what is wrong although it goes on ----------------------------------------------------------------------


def test_too_little_time_between_rounds_names_the_setting_that_gives_more() -> None:
    bench = pair("overwrite")
    cycle(bench, 6, late=("b",))
    assert set(said(bench)) == {"wasted work"}, "there is slack: it is b's own matter"
    bench.state.averages.quorum_s, bench.state.averages.sync_s = 0.9, 0.3
    bench.state.averages.step_s = 0.05
    found = said(bench)
    assert set(found) == {"rounds too fast"}, "not said twice"
    assert found["rounds too fast"] == (
        "1 of 2 workers contribute: 50% of recent work is not merged, because a round takes 1.2 s and one is due "
        "every 0.1 s; anabranch set URL rounds.inner_steps=30"
    )
    changed = bench.state.pacing.model_copy(update={"inner_steps": 30})
    assert bench.state.averages.slack_s(changed) > 0
    assert bench.state.averages.steps_needed(changed) is None


def test_too_little_time_is_said_though_it_is_one_of_many_whose_work_is_not_merged() -> None:
    bench = Bench(make_spec("overwrite", quorum=10))
    for name in "abcdefghijk":
        bench.worker(name)
    cycle(bench, 3, late=("k",))
    bench.state.averages.quorum_s, bench.state.averages.sync_s = 0.9, 0.3
    bench.state.averages.step_s = 0.05
    found = said(bench)["rounds too fast"]
    assert found.startswith("10 of 11 workers contribute: 9% of recent work is not merged")


def test_too_little_time_is_nobodys_matter_while_everybodys_work_is_merged() -> None:
    bench = pair()
    cycle(bench, 4)
    bench.state.averages.quorum_s = 10.0
    assert bench.state.averages.steps_needed(bench.state.pacing) is not None
    assert said(bench) == {}


def test_work_that_cannot_be_used_is_said_until_it_can() -> None:
    bench = pair()
    for name in ("a", "b"):
        offer = bench.offer(name)
        bench.send_offer(offer)
        bench.fetch_failed(offer, "tensor 'head' has non-finite values")
    found = said(bench)["refused work"]
    assert found.startswith("a's and b's contributions are refused: tensor 'head' has non-finite values; ")
    a = next(iter(bench.state.members.values()))
    assert diagnosis.complaint(a, bench.state) == "a's contributions are refused: tensor 'head' has non-finite values"
    bench.contribute("a")
    assert said(bench)["refused work"].startswith("b's contributions")
    bench.contribute("b")
    assert "refused work" not in said(bench)


def test_one_who_is_stuck_is_named_while_others_go_on() -> None:
    bench = pair()
    for _ in range(40):
        bench.steps(a=4)
    assert said(bench)["stuck worker"] == "b is making no progress; the other workers continue; check its machine"


def test_several_who_are_stuck_are_named_together() -> None:
    bench = pair()
    bench.worker("c")
    for _ in range(40):
        bench.steps(a=4)
    assert said(bench)["stuck worker"].startswith("b and c are making no progress; the other workers continue")


def test_of_several_whose_work_is_doubtful_one_is_named_with_what_lets_it_count() -> None:
    bench = pair()
    bench.worker("c")
    a, b, c = bench.state.members.values()
    b.overclaims = "of 9 tokens that b claims for 1 steps 5 count"
    remedy = "if that throughput is real: anabranch set URL limits.speed_factor=…"
    assert said(bench)["doubtful work"] == f"{b.overclaims}; {remedy}"
    c.overclaims = "c, too"
    assert said(bench)["doubtful work"] == f"{b.overclaims} (and 1 other); {remedy}"
    a.standing.aside = True
    assert said(bench)["doubtful work"] == (
        "a is quarantined: its updates disagree with the others' (and 2 others); "
        "check its data; anabranch admit URL a releases it immediately"
    )


def test_workers_that_fall_silent_are_news_for_a_while() -> None:
    bench = Bench(make_spec())
    for name in "abc":
        bench.worker(name)
    cycle(bench)
    bench.puppets["b"].silent = True
    bench.elapse(3.0)
    assert said(bench)["vanished workers"] == (
        "1 of 3 workers vanished in the last minute: b; check its machine, or restart it; "
        "this finding is shown for 10 minutes"
    )
    bench.puppets["c"].silent = True
    bench.elapse(90.0)
    assert said(bench)["vanished workers"].startswith(
        "2 of 3 workers vanished in the last 2 minutes: b and c; check their machines, or restart them; "
    )
    bench.worker("b")
    assert said(bench)["vanished workers"].startswith("1 of 3 workers vanished in the last 2 minutes: c; ")
    bench.leave("b")
    assert said(bench)["vanished workers"].startswith("1 of 2 workers vanished"), "its last life counts"
    bench.elapse(diagnosis.NEWS_S)
    assert "vanished workers" not in said(bench)


def test_who_takes_his_leave_is_no_news_nor_is_one_of_many() -> None:
    bench = Bench(make_spec())
    for number in range(13):
        bench.worker(f"w{number}")
    cycle(bench)
    bench.leave("w1")
    bench.command("drop", key="w2")
    bench.puppets["w3"].silent = True
    bench.elapse(3.0)
    assert said(bench) == {}
    bench.puppets["w4"].silent = True
    bench.elapse(3.0)
    assert said(bench)["vanished workers"].startswith("2 of 11 workers vanished in the last minute: w3 and w4; ")


def test_a_loss_that_is_not_a_number_is_said_while_it_is_none() -> None:
    bench = pair()
    cycle(bench)
    bench.puppets["b"].extra = {"diverged": True}
    bench.steps(b=1)
    assert said(bench)["diverged"].startswith("b's loss is not a number; non-finite updates are never merged; ")
    b = next(member for member in bench.state.members.values() if member.name == "b")
    assert diagnosis.complaint(b, bench.state) == "b's loss is not a number"
    bench.puppets["b"].extra = {}
    bench.steps(b=1)
    assert said(bench) == {}


def test_work_of_which_nothing_arrives_is_said() -> None:
    """It has no share to show: none of its tokens ever had an outcome."""
    bench = pair()
    for _ in range(3 * diagnosis.IDLE_SPANS):
        assert "unsettled work" not in said(bench) or bench.puppets["b"].steps > diagnosis.IDLE_SPANS * 8
        for fragment in (0, 1):
            bench.steps(a=2, b=4)
            made = bench.contribute("a", fragment)
            made += [] if only(do.Merge, made) else bench.elapse(1.0)
            order = one(do.Merge, made)
            bench.commit(order)
            bench.adopt(bench.puppets["a"], fragment, order.base + 1, settled=200)
    b = next(member for member in bench.state.members.values() if member.name == "b")
    assert goodput.shares(b) is None
    assert said(bench)["unsettled work"].startswith(
        f"no update from b's last {b.steps} steps has arrived, although the run "
    )
    assert diagnosis.complaint(b, bench.state).startswith("no update from b's last")


@pytest.mark.parametrize(
    ("adoption", "became", "late_s", "why", "remedy"),
    [
        (
            "rebase",
            (20, 70, 10),
            0.0,
            "70% arrived after their round had closed",
            "a larger rounds.grace_factor waits",
        ),
        (
            "rebase",
            (20, 70, 10),
            0.9,
            "70% arrived after their round had closed",
            "wait for this straggler with rounds.inner_steps=30",
        ),
        ("rebase", (20, 10, 70), 0.0, "70% were discarded when a newer", "a smaller workers.rebase_above keeps it"),
        ("overwrite", (20, 10, 70), 0.0, "70% were discarded when a newer", 'workers.adoption = "rebase" with'),
        ("overwrite", (50, 0, 50), 0.0, None, None),
    ],
)
def test_why_most_of_a_workers_work_is_in_vain(
    adoption: str, became: tuple[int, ...], late_s: float, why: str | None, remedy: str | None
) -> None:
    """Merged, rejected and discarded tokens, and the setting that gives another outcome."""
    bench = pair(adoption)
    if late_s:
        averages = bench.state.averages
        averages.quorum_s, averages.sync_s, averages.step_s = late_s, 0.3, 0.05
    a, b = bench.state.members.values()
    for member in (a, b):
        member.lately.ends = [[0.0, 0.0, 0.0], [float(tokens) for tokens in became]]
    if why is None or remedy is None:
        assert diagnosis.complaint(a, bench.state) is None
        assert said(bench) == {}
        return
    complaint = diagnosis.complaint(a, bench.state) or ""
    assert complaint.startswith(f"20% of a's recent tokens were merged: {why}")
    assert remedy in complaint
    if not late_s:  # else it is everybody's matter
        found, _, advice = complaint.partition("; ")
        assert said(bench) == {"wasted work": f"{found} (and 1 other); {advice}"}
    a.standing.aside = True
    assert "quarantined" in (diagnosis.complaint(a, bench.state) or "")


def test_whoever_merged_and_is_gone_is_named_with_who_does_it_now() -> None:
    assert [findings.lost_merger(names, left).says for names, left in ((["a"], 0), (["a", "b"], 1))] == [
        "a is gone: the synchronizer takes over its fragments",
        "a and b are gone: other mergers take over their fragments",
    ]
    assert findings.standby(None) == findings.no_status()


def test_one_who_is_too_slow_is_named() -> None:
    bench = pair("overwrite")
    bench.puppets["b"].step_s = 4.0
    for _ in range(12):
        bench.steps(a=32, b=1)
    assert said(bench)["slow steps"].startswith(
        "b is too slow to contribute: its step takes longer than a sync period; "
    )


def test_books_that_do_not_add_up() -> None:
    bench = pair()
    cycle(bench, 1)
    next(iter(bench.state.members.values())).account.add("applied", 0, 64)
    bench.steps(a=1, b=1)
    assert said(bench)["wrong books"].startswith("a's token ledger does not balance: 32 tokens are unexplained; ")


def test_a_loss_that_rises_again_and_again() -> None:
    bench = pair()
    bench.state.heldout = [(0, 5.0), (1, 3.0), (2, 3.5), (3, 3.6), (4, 4.0)]
    assert said(bench) == {
        "rising loss": (
            "the held-out loss is rising: 4.000 now, 3.000 at best; lower the learning rate, or go back to a "
            "checkpoint: anabranch restore"
        )
    }
    bench.state.heldout += [(5, 3.1)]
    assert said(bench) == {}
    bench.state.heldout += [(6, 4.0)]
    assert said(bench) == {}, "once is no rise"


def test_a_loss_below_zero_that_falls_does_not_rise() -> None:
    """That of a density may be."""
    bench = pair()
    bench.state.heldout = [(0, 1.0), (1, -3.0), (2, -4.0), (3, -4.9), (4, -5.0)]
    assert said(bench) == {}
    bench.state.heldout += [(5, -4.0), (6, -4.0), (7, -4.0)]
    assert "rising loss" in said(bench)


def test_a_checkpoint_that_is_not_written_is_said_until_one_is() -> None:
    bench = pair()
    bench.send(ev.Saved("", "No space left on device"))
    assert said(bench)["no checkpoint"].startswith("the last checkpoint was not written: No space left on device; ")
    bench.send(ev.Saved("", "there is no place for one", command="0000000a"))
    assert "No space left" in said(bench)["no checkpoint"], "who asked is told"
    bench.send(ev.Saved("checkpoints/3"))
    assert said(bench) == {}


def test_nobody_who_measures_is_said_once_there_is_something_to_measure() -> None:
    bench = pair()
    bench.state.counts["all arrived"] = diagnosis.MERGES_UNTIL_EVALUATION
    assert said(bench) == {
        "no evaluator": ("no evaluator measures the held-out loss; start one: anabranch evaluator URL")
    }
    assert KINDS["no evaluator"] == "quiet"


def test_who_trains_in_a_loop_of_his_own_is_told_how_to_measure_there() -> None:
    bench = Bench(make_spec())
    bench.join("a", task="")
    bench.steps(a=1)
    bench.state.counts["all arrived"] = diagnosis.MERGES_UNTIL_EVALUATION
    assert said(bench)["no evaluator"].endswith(
        "; start one in a separate script: anabranch.evaluator(url, model, loss)"
    )


@pytest.mark.parametrize(("address", "says"), [("runs/a", "anabranch set runs/a k=1"), ("", "anabranch set k=1")])
def test_advice_names_the_run(address: str, says: str) -> None:
    finding = Finding("paused", "the URL", "anabranch set URL k=1")
    assert finding.at(address).sentence == f"the URL; {says}"
    assert findings.addressed({"findings": [finding.plain()]}, address)["findings"][0]["remedy"] == says


# --- words --------------------------------------------------------------------------------------------------


def test_many_names_are_some_names() -> None:
    assert [findings.several(list("abcdef")[:n]) for n in (1, 2, 3, 4, 6)] == [
        "a",
        "a and b",
        "a, b and c",
        "a, b, c and 1 other",
        "a, b, c and 3 others",
    ]


def test_the_most_important_comes_first_and_the_run_itself_before_its_members() -> None:
    bench = pair(quorum=3)
    bench.state.heldout = [(0, 5.0), (1, 3.0), (2, 3.5), (3, 4.0), (4, 4.0)]
    found = [finding.kind for finding in diagnosis.findings(bench.state, bench.now)]
    assert found == sorted(found, key=list(KINDS).index) == ["below quorum", "rising loss"]
    shown: dict[str, object] = {"phase": "training", "findings": []}
    findings.first(shown, findings.server("Redis does not answer"))
    assert shown["phase"] == "Redis does not answer"


def test_the_runbook_has_an_entry_for_each_kind_in_their_order() -> None:
    text = RUNBOOK.read_text()
    assert re.findall(r"^## (.+)$", text, re.MULTILINE) == list(KINDS)
    entries = dict(zip(KINDS, re.split(r"^## .+$", text, flags=re.MULTILINE)[1:], strict=True))
    assert all(len(entry.split()) > 15 for entry in entries.values()), "an entry says something"


def test_shares_need_a_cycle() -> None:
    """So nobody complains of a run that has just begun."""
    bench = pair("overwrite")
    bench.state.averages.quorum_s, bench.state.averages.step_s = 9.0, 0.1
    assert all(goodput.shares(member) is None for member in bench.state.members.values())
    assert said(bench) == {}


def test_a_finding_is_plain_for_json() -> None:
    assert Finding("paused", "it", "do").plain() == {"kind": "paused", "says": "it", "remedy": "do", "tone": "warn"}


def test_what_the_core_cannot_see_stands_before_what_is_only_worth_knowing() -> None:
    bench = pair()
    bench.state.counts["all arrived"] = diagnosis.MERGES_UNTIL_EVALUATION
    shown = current_status(
        bench.state, bench.now, EventLog(None), RunHistory(), Replicas(), findings.lost_merger(["box"], 1)
    )
    assert [finding["kind"] for finding in shown["findings"]] == ["lost merger", "no evaluator"]
