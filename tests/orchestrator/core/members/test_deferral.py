"""Workers whose machines also serve: when they synchronize, at which rate, and what becomes of their work."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from functools import partial
from typing import Any

import pytest

from anabranch.errors import SpecError
from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core import instructions as do
from anabranch.orchestrator.core.members.deferral import (
    IDLE_PERIODS,
    POLICIES,
    Opportunity,
    explain,
    like_any_other,
    observe,
    opportunity,
    rank,
)
from anabranch.orchestrator.core.state import Serving, State
from anabranch.orchestrator.core.status.view import view
from anabranch.orchestrator.reporting.event_log import logged_event
from anabranch.queue.protocol.messages import Call, Load, Merged
from anabranch.spec import ServingSpec, parse_spec
from tests.support.core.bench import Bench, make_spec, only
from tests.support.core.served import EVERY_S, Fleet, waves

BUDGETED = ("fixed", "gate", "random", "workload-aware")


# --- what is published and does not hold (../shared/reference/workload-aware.md) ---------------------------


@pytest.mark.release
def test_flaw_1_one_draw_per_opportunity_not_one_that_all_have_to_agree_on() -> None:
    """Eight workers that draw at random synchronize as often as one does."""
    counts = Fleet({"policy": "random"}, served=8).run().synchronizations()
    assert len(counts) == 8
    assert all(abs(count - 1800 / EVERY_S) <= 3 for count in counts), counts


@pytest.mark.release
def test_flaw_2_policies_have_the_same_rate_per_second_not_the_same_number_of_steps() -> None:
    """Whatever the pressure, and however long a synchronization takes."""
    for pressure in (waves, lambda now: 0.9, lambda now: 0.01 + 0.9 * (now % 300 < 30)):
        rates = {name: Fleet({"policy": name}, pressure=pressure).run().synchronizations()[0] for name in BUDGETED}
        assert max(rates.values()) - min(rates.values()) <= 3, rates
        assert abs(rates["workload-aware"] - 1800 / EVERY_S) <= 3, rates


@pytest.mark.release
def test_flaw_3_load_windows_and_budget_are_on_one_clock() -> None:
    """A synchronization happens while the pressure is what it was decided by: low."""
    fleet = Fleet({"policy": "workload-aware"}).run()
    assert sum(map(waves, fleet.recalls())) / len(fleet.recalls()) < 0.15
    blind = Fleet({"policy": "random"}).run()
    assert sum(map(waves, blind.recalls())) / len(blind.recalls()) > 0.25


# --- policies ---------------------------------------------------------------------------------------------


def seen(credit: float = 0.0, *, expected: float = 0.5, rank_: float = 0.5, draw: float = 0.5) -> Opportunity:
    return Opportunity(credit, expected, rank_, 1 / EVERY_S, draw, 99.0, 100.0)


@pytest.mark.parametrize(
    ("policy", "credit", "others", "takes"),
    [
        ("always", -1.0, {}, True),
        ("fixed", 0.9, {}, False),
        ("fixed", 1.0, {"expected": 1.0}, True),
        ("gate", 1.0, {"expected": 0.6}, False),
        ("gate", 1.0, {"expected": 0.4}, True),
        ("gate", 2.0, {"expected": 0.6}, True),
        ("random", 1.0, {"draw": 0.03}, True),
        ("random", 1.0, {"draw": 0.04}, False),
        ("random", -0.1, {"draw": 0.0}, False),
        ("workload-aware", 0.0, {"rank_": 0.0}, True),
        ("workload-aware", 1.4, {"rank_": 0.5}, False),
        ("workload-aware", 1.5, {"rank_": 0.5}, True),
    ],
)
def test_what_each_policy_does(policy: str, credit: float, others: dict[str, float], takes: bool) -> None:
    assert POLICIES[policy](seen(credit, **others), ServingSpec()) is takes


def test_a_schedule_is_kept_and_begins_anew() -> None:
    settings = ServingSpec(policy="schedule", schedule=(5.0, 30.0), schedule_period_s=40.0)
    taken = [
        t for t in range(1, 120) if POLICIES["schedule"](Opportunity(0, 0, 0, 0, 0, t - 1.0, float(t)), settings)
    ]
    assert taken == [5, 30, 45, 70, 85, 110]


def test_rank_needs_no_scale() -> None:
    """The same order of pressures gives the same ranks, however small the figures are."""
    chance = random.Random(0)
    found = []
    for scale in (1.0, 0.05, 0.0005):
        serving, ranks = Serving(), []
        chance.seed(0)
        for _ in range(600):
            observe(serving, scale * chance.random(), ServingSpec(smoothing_s=0.01), EVERY_S, 1.0)
            ranks.append(rank(serving))
        found.append(ranks[300:])
    assert max(max(ranks) - min(ranks) for ranks in zip(*found, strict=True)) < 0.1
    assert min(found[0]) < 0.1 < 0.9 < max(found[0])


def test_looking_more_often_saves_up_no_more() -> None:
    def saved(every_s: float) -> float:
        serving = Serving()
        for _ in range(int(30 / every_s)):
            observe(serving, 0.5, ServingSpec(), EVERY_S, every_s)
        return opportunity(serving, EVERY_S, every_s, 0.0).credit

    assert saved(0.1) == pytest.approx(saved(1.0)) == pytest.approx(0.5)


# --- in a run ---------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("others", [0, pytest.param(3, marks=pytest.mark.slow)])
def test_work_of_who_is_deferred_is_kept_and_merged(others: int) -> None:
    fleet = Fleet(others=others).run()
    member, world = fleet.members()[0], fleet.world
    assert member.serving is not None
    assert member.serving.deferrals > 300 if others else member.serving.deferrals == 0
    assert world.share_of(world.workers[0]) > 0.9
    world.finish()
    assert world.notes == []
    assert max(member.discarded) < 0.03 * member.processed, "what it made while its contributions were on their way"


@pytest.mark.slow
def test_who_is_deferred_is_not_called_and_named() -> None:
    fleet = Fleet(others=1).run()
    number = fleet.members()[0].incarnation
    calls = Counter((number in c.called, number in c.deferred) for _, c in fleet.heard if isinstance(c, Call))
    assert calls[(True, True)] == 0
    assert calls[(False, True)] > calls[(True, False)] > 20


@pytest.mark.slow
def test_a_synchronization_is_every_fragment_once() -> None:
    fleet = Fleet().run()
    [first, second, *_] = fleet.recalls()[1:]
    merged = [m.fragment for now, m in fleet.heard if isinstance(m, Merged) and first <= now < second]
    assert sorted(merged) == [0, 1, 2, 3]


@pytest.mark.slow
def test_the_least_pressured_come_where_others_are_too_few_for_a_quorum() -> None:
    fleet = Fleet(served=3, others=1, quorum=2, end=600.0)
    for number, worker in enumerate(fleet.world.workers[:3]):
        worker.load = partial(Load, pressure=(0.9, 0.2, 0.6)[number])
    busiest, least, other = fleet.run().synchronizations()
    assert least > 3 * max(busiest, other)
    assert fleet.world.state.merges > 250, "nobody waits for who is deferred"


@pytest.mark.slow
def test_only_served_machines_and_a_quorum_of_two() -> None:
    fleet = Fleet(served=2, quorum=2).run()
    assert all(20 < count < 70 for count in fleet.synchronizations())
    assert fleet.world.merged_share > 0.85


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "says"),
    [
        pytest.param({"settings": {"policy": "always"}}, 'serving.policy is "always"', marks=pytest.mark.slow),
        ({"adoption": "overwrite"}, "would discard a deferred worker's work"),
        pytest.param({"pressure": lambda now: None}, "is unknown", marks=pytest.mark.slow),
        pytest.param({"pressure": lambda now: 0.0}, "is serving no requests", marks=pytest.mark.slow),
    ],
)
def test_who_is_treated_like_any_other_and_why(changes: dict[str, Any], says: str) -> None:
    fleet = Fleet(**changes, others=1, end=(IDLE_PERIODS + 5) * EVERY_S).run()
    [shown, _] = view(fleet.world.state, fleet.world.now)["members"]
    assert shown["condition"] == "live"
    assert says in shown["serving"]["says"]
    assert shown["last_round"] > fleet.world.state.next_round - 10


@pytest.mark.parametrize(
    ("given", "known", "quiet_s", "says"),
    [
        ({}, True, IDLE_PERIODS * EVERY_S, None),
        ({"serving": {"policy": "always"}}, True, 0.0, 'serving.policy is "always"'),
        ({"workers": {"adoption": "blend"}}, True, 0.0, 'workers.adoption = "blend" would discard a deferred'),
        ({}, False, 0.0, "the serving pressure on its machine is unknown"),
        ({}, True, IDLE_PERIODS * EVERY_S + 1, "its machine is serving no requests"),
    ],
)
def test_why_nobody_is_deferred(given: dict[str, Any], known: bool, quiet_s: float, says: str | None) -> None:
    spec = parse_spec({**given, "serving": {"every_s": EVERY_S, **given.get("serving", {})}})
    found = like_any_other(Serving(known=known, quiet_s=quiet_s), State(spec, "x"))
    assert found == says if says is None else found is not None and found.startswith(says)


def test_requests_that_met_a_synchronization_are_counted_apart() -> None:
    bench = Bench()
    a = bench.worker("a")

    def answered(requests: int, late: int) -> Serving:
        a.extra["load"] = Load(pressure=0.5, requests=requests, late=late).model_dump()
        bench.elapse(0.5)
        serving = bench.state.members[1].serving
        assert serving is not None
        return serving

    serving = answered(100, 10)
    assert (serving.stage, serving.requests) == ("deferred", 0)
    serving.stage, serving.marks = "synchronizing", [0, 0]
    answered(130, 14)
    assert (serving.requests, serving.late, serving.took_s) == (30, 4, 0.5)


class Beside(Bench):
    """`a`, whose machine serves requests, and `b`, whose does not."""

    def __init__(self, quorum: int = 1, **settings: Any) -> None:
        super().__init__(make_spec(quorum=quorum).model_copy(update={"serving": ServingSpec(**settings)}))
        self.worker("a")
        self.worker("b")

    def beat(self, pressure: float | None) -> str | None:
        """Half a second; what is said of `a` then."""
        self.puppets["a"].extra["load"] = Load(pressure=pressure).model_dump()
        self.puppets["a"].train(4)
        self.elapse(0.5)
        return explain(self.state.members[1], self.state)

    def merge_all(self) -> None:
        """Both answer for every open round."""
        for round_ in list(self.state.rounds.values()):
            said = [each for name in "ab" for each in self.contribute(name, round_.fragment)]
            for order in only(do.Merge, said):
                self.merge(order)

    def told(self) -> list[tuple[str, str]]:
        """Kind and reason of each event about that, all of which name it."""
        events = [event for each in self.log if (event := logged_event(each)) is not None]
        found = [event for event in events if event["kind"] in ("deferred", "recalled")]
        assert {(event["incarnation"], event["name"]) for event in found} == {(1, "a")}
        return [(event["kind"], event["reason"]) for event in found]


def test_people_are_told_when_a_machine_that_serves_synchronizes_and_why() -> None:
    bench = Beside(policy="fixed", every_s=2.0)
    situation = "pressure 0.50, higher than in 7% of the last minutes"  # all of them alike
    deferred = f"deferred: {situation}; a synchronization every 2 s on average (serving.every_s)"
    assert [bench.beat(0.5) for _ in range(5)] == [*4 * [deferred], "synchronizing now"]
    while bench.beat(0.5) != deferred:
        bench.merge_all()
        assert bench.now < 10.0
    assert bench.beat(None) == "synchronizes like any other worker: the serving pressure on its machine is unknown"
    serving = bench.state.members[1].serving
    assert serving is not None
    assert (serving.stage, serving.synchronizations, serving.credit) == ("free", 1, 0.0), "nothing is saved up now"
    assert bench.told() == [
        ("deferred", f"a also serves requests: deferred at {situation}"),
        ("recalled", f"a synchronizes: {situation}"),
        ("deferred", f"a has synchronized: deferred at {situation}"),
        ("recalled", "a synchronizes like any other worker: the serving pressure on its machine is unknown"),
    ]


@pytest.mark.parametrize(
    ("quorum", "most", "why"),
    [
        (1, 12, "12 steps without a synchronization (serving.max_steps)"),
        (2, 10**6, "1 active workers are too few for rounds.quorum = 2"),
    ],
)
def test_it_may_have_to_synchronize_before_it_is_time(quorum: int, most: int, why: str) -> None:
    bench = Beside(quorum, policy="fixed", every_s=1e6, max_steps=most)
    while bench.beat(0.5) != "synchronizing now":
        bench.steps(b=1)
        assert bench.now < 10.0
    assert bench.told()[1:] == [("recalled", f"a synchronizes: {why}")]


@pytest.mark.slow
def test_staleness_has_a_bound_whatever_the_pressure() -> None:
    fleet = Fleet({"policy": "fixed", "every_s": 1e6, "max_steps": 100}, pressure=lambda now: 1.0).run()
    recalls = fleet.recalls()
    assert len(recalls) >= 15
    assert max(b - a for a, b in itertools.pairwise(recalls)) < 120


@pytest.mark.slow
def test_the_budget_in_bytes() -> None:
    """Four fragments go up and come down in a synchronization."""
    bytes_each = 4 * 2 * encoded_bytes("int4", 1)
    counts = Fleet({"policy": "fixed", "max_bytes_per_s": bytes_each / 180}).run().synchronizations()
    assert abs(counts[0] - 10) <= 1


@pytest.mark.slow
def test_an_hour_without_pressure_that_is_known_is_not_made_up_for() -> None:
    fleet = Fleet({"policy": "fixed"}, pressure=lambda now: None if now < 900 else 0.5).run()
    assert abs(fleet.synchronizations()[0] - 900 / EVERY_S) <= 1


def test_settings_that_cannot_act_are_refused() -> None:
    with pytest.raises(SpecError, match="`anabranch calibrate --json` has one"):
        parse_spec({"serving": {"policy": "schedule"}})
    with pytest.raises(SpecError, match="min_steps = 9 is above max_steps = 8"):
        parse_spec({"serving": {"min_steps": 9, "max_steps": 8}})


def test_before_there_is_a_model_no_machine_is_deferred():
    bench = Bench(born=False)
    bench.join("a")
    bench.puppets["a"].extra["load"] = Load(pressure=0.9).model_dump()
    bench.elapse(5.0)
    assert [member.serving for member in bench.state.members.values()] == [None]
