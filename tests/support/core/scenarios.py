"""Scripted and random scenarios for the decision core."""

from __future__ import annotations

import random

from anabranch.orchestrator.core import instructions as do
from tests.support.core.bench import Adoption, Bench, make_spec, only
from tests.support.core.world import NAMES, Plan


def past_its_deadline() -> Bench:
    """Round 1 has its quorum, `b` is missing, and the grace window is much longer than the deadline, which passed."""
    bench = Bench(make_spec(grace_cap_s=60.0, deadline_intervals=0.1, deadline_min_s=2.0))
    bench.worker("a", step_s=8.0)
    bench.worker("b", step_s=8.0)
    bench.steps(a=2, b=2)
    bench.contribute("a")
    bench.elapse(3.0)
    assert bench.state.rounds[1].stage == "overtime"
    return bench


def below_its_quorum_when_the_window_ends() -> tuple[Bench, list[do.Instruction]]:
    """Round 1 after its window: `a` sends a newer one in the place of the only one that was in hand."""
    bench = Bench()
    bench.worker("a")
    bench.worker("b")
    bench.steps(a=2, b=2)
    bench.contribute("a")
    result = bench.send_offer(bench.offer("a"))
    assert not only(do.Merge, bench.elapse(1.0))
    assert bench.state.rounds[1].stage == "short"
    return bench, result


WHAT = (
    *("together",) * 10,
    *("join",) * 2,
    *("decline",) * 2,
    *("uncalled",) * 3,
    *("again",) * 4,
    *("junk",) * 3,
    *("network",) * 2,
    *("push",) * 2,
    *("wait", "die", "wake", "leave", "quorum", "pause", "failover", "return"),
)
ADOPTIONS: tuple[Adoption, ...] = ("overwrite", "rebase")
START: Plan = [("join", who, 0) for who in range(len(NAMES))]


def random_plan(seed: int, length: int) -> Plan:
    dice = random.Random(seed)
    return [(dice.choice(WHAT), dice.randrange(len(NAMES)), dice.randrange(8)) for _ in range(length)]
