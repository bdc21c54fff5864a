"""When workers synchronize whose machines also serve requests.

A synchronization of such a worker: it adopts what is newest of every fragment and is called once for each. In between
it is *deferred*: it trains on, is not called and adopts nothing, and all its work is kept. Each heartbeat is an
opportunity to begin one, and the policy (`serving.policy`) decides whether to take it:

| policy | synchronizes |
| --- | --- |
| `always` | like any other worker |
| `fixed` | as soon as one synchronization is saved up |
| `gate` | the same, but above a pressure of `serving.gate` only with two |
| `random` | at random: the more is saved up, the likelier |
| `workload-aware` | once `patience` × rank are saved up |
| `schedule` | at given times |

Synchronizations are saved up at a constant rate, one per `serving.every_s`, and each costs one. So over some time all
policies but `always` and `schedule` spend the same, and differ in *when* they do. *Rank* is the share of the last
minutes in which a lower pressure was to be expected: 0 in the quietest moment, near 1 in the busiest, whatever
figures a machine's pressure has. Staleness needs no figure of its own, since it grows as savings do.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

from anabranch.merge.codecs import encoded_bytes
from anabranch.orchestrator.core.instructions import Instruction, Note, Tell
from anabranch.orchestrator.core.members.leaving import who
from anabranch.orchestrator.core.rounds import eligibility
from anabranch.orchestrator.core.state import Member, Serving, State
from anabranch.queue.protocol.messages import Load, Recall
from anabranch.spec import ServingSpec

PARTS, DECADES = 32, 5  # of the range of pressures: of equal ratio, since a server may be lightly loaded all day
USUAL_S = 300.0  # half-life of what is usual
IDLE_PERIODS = 10  # budgets without a request, after which a worker is treated like any other


@dataclass(frozen=True)
class Opportunity:
    """What a policy sees."""

    credit: float  # synchronizations that are saved up
    expected: float  # pressure
    rank: float  # of that, in [0, 1)
    share: float  # of a budget that was saved up since the last opportunity
    draw: float  # in [0, 1), one for each opportunity
    from_s: float  # since the worker's start, at the last opportunity
    to_s: float  # and now


Policy = Callable[[Opportunity, ServingSpec], bool]


def _at_random(seen: Opportunity, _: ServingSpec) -> bool:
    return seen.draw < 2 * seen.credit * seen.share


def _gated(seen: Opportunity, settings: ServingSpec) -> bool:
    return seen.credit >= (1 if seen.expected <= settings.gate else 2)


def _workload_aware(seen: Opportunity, settings: ServingSpec) -> bool:
    return seen.credit >= settings.patience * seen.rank


def _scheduled(seen: Opportunity, settings: ServingSpec) -> bool:
    period_s = settings.schedule_period_s
    return any(seen.from_s < at + math.floor((seen.to_s - at) / period_s) * period_s for at in settings.schedule)


POLICIES: dict[str, Policy] = {
    "always": lambda seen, settings: True,
    "fixed": lambda seen, settings: seen.credit >= 1,
    "gate": _gated,
    "random": _at_random,
    "workload-aware": _workload_aware,
    "schedule": _scheduled,
}


# --- what is known of one machine -------------------------------------------------------------------------


def observe(
    serving: Serving, pressure: float | None, settings: ServingSpec, period_s: float, passed_s: float
) -> None:
    """The member's pressure now, `passed_s` after the last look; None: not known."""
    serving.age_s += passed_s
    serving.credit = min(serving.credit + passed_s / period_s, 1 + max(1.0, settings.patience))
    serving.known = pressure is not None
    if pressure is None:
        return
    share = 1.0 - 0.5 ** (passed_s / settings.smoothing_s) if serving.usual else 1.0
    serving.expected += share * (pressure - serving.expected)
    serving.quiet_s = 0.0 if pressure > 0 else serving.quiet_s + passed_s
    if serving.stage != "synchronizing":  # else we see ourselves
        kept = 0.5 ** (passed_s / USUAL_S)
        serving.usual = [seconds * kept for seconds in serving.usual or [0.0] * PARTS]
        serving.usual[_place(serving.expected)[0]] += passed_s


def _place(pressure: float) -> tuple[int, float]:
    """In which of the `PARTS` ranges of pressure this one lies, and how far into it, from 0 to 1."""
    place = PARTS * min(1.0, max(0.0, 1 + math.log10(pressure) / DECADES)) if pressure > 0 else 0.0
    part = min(PARTS - 1, int(place))
    return part, place - part


def rank(serving: Serving) -> float:
    """Which share of the last minutes had less pressure than is expected now."""
    total, (part, within) = sum(serving.usual), _place(serving.expected)
    return (sum(serving.usual[:part]) + within * serving.usual[part]) / total if total > 0 else 0.0


def opportunity(serving: Serving, period_s: float, passed_s: float, draw: float) -> Opportunity:
    return Opportunity(
        serving.credit, serving.expected, rank(serving), passed_s / period_s, draw,
        serving.age_s - passed_s, serving.age_s,
    )  # fmt: skip


def period_s(state: State) -> float:
    """In how many seconds one synchronization is saved up: as the stricter of the two budgets allows."""
    settings = state.spec.serving
    if settings.max_bytes_per_s is None:
        return settings.every_s
    workers = state.spec.workers
    total = sum(encoded_bytes(workers.codec, size) + encoded_bytes(workers.broadcast, size) for size in state.sizes)
    return max(settings.every_s, total / settings.max_bytes_per_s)


# --- what is decided --------------------------------------------------------------------------------------


def look(state: State, member: Member, earlier: Load | None, passed_s: float, now: float) -> Iterator[Instruction]:
    """Decide after a heartbeat whether the member synchronizes now; `earlier` is the load in the heartbeat before,
    `passed_s` ago."""
    load, settings = member.load, state.spec.serving
    if load is None or not state.born:
        member.serving = None
        return
    if (serving := member.serving) is None:
        serving = member.serving = Serving(steps=member.steps)
    budget_s = period_s(state)
    observe(serving, load.pressure, settings, budget_s, passed_s)
    if serving.stage == "synchronizing":
        _count(serving, load, earlier, passed_s)
        if not all(member.synchronized(fragment.index) for fragment in state.fragments):
            return
    if (why := like_any_other(serving, state)) is not None:
        if serving.stage != "free":
            yield _recall(member, f"{member.name} synchronizes like any other worker: {why}", "free")
        serving.credit = 0.0  # nothing is saved up meanwhile
        return
    if serving.stage != "deferred":
        yield from _defer(state, member, now)
    made, draw = member.steps - serving.steps, _draw(state, member)
    if made >= settings.max_steps:
        yield begin(state, member, f"{made} steps without (serving.max_steps)")
    elif made >= settings.min_steps and POLICIES[settings.policy](
        opportunity(serving, budget_s, passed_s, draw), settings
    ):
        yield begin(state, member, _situation(serving))


def like_any_other(serving: Serving, state: State) -> str | None:
    """Why this worker is not deferred although its machine serves requests; None if it may be."""
    settings, adoption = state.spec.serving, state.spec.workers.adoption
    if settings.policy == "always":
        return 'serving.policy is "always"'
    if adoption != "rebase":
        return f'workers.adoption = "{adoption}" would discard the work of who is deferred'
    if not serving.known:
        return "the pressure on its machine is not known"
    if serving.quiet_s > IDLE_PERIODS * settings.every_s:
        return "its machine serves nothing at the moment"
    return None


def _defer(state: State, member: Member, now: float) -> Iterator[Instruction]:
    serving = member.serving
    assert serving is not None
    again = serving.stage == "synchronizing"
    serving.stage, serving.steps = "deferred", member.steps
    state.changed.add(member.incarnation)
    if not any(eligibility.paces(other, state, now) for other in state.members.values()):
        state.due_at = None  # nobody is waited for: whoever synchronizes next opens rounds
    what = "has synchronized" if again else "serves requests, too"
    yield Note(f"{member.name} {what}: deferred at {_situation(serving)}", "deferred", who(member))


def begin(state: State, member: Member, why: str) -> Instruction:
    """Let the member synchronize now."""
    serving = member.serving
    assert serving is not None
    serving.marks = [member.account.settled(fragment.index) for fragment in state.fragments]
    serving.credit -= 1
    serving.synchronizations += 1
    state.changed.add(member.incarnation)
    return _recall(member, f"{member.name} synchronizes: {why}", "synchronizing")


def _recall(member: Member, reason: str, stage: Literal["free", "synchronizing"]) -> Instruction:
    assert member.serving is not None
    member.serving.stage = stage
    return Tell(reason, Recall(incarnations=[member.incarnation]), "recalled", who(member))


def _count(serving: Serving, load: Load, earlier: Load | None, passed_s: float) -> None:
    """Add up the requests that were answered while it synchronized."""
    serving.took_s += passed_s
    if earlier is not None:
        serving.requests += max(0, load.requests - earlier.requests)
        serving.late += max(0, load.late - earlier.late)


def _draw(state: State, member: Member) -> float:
    """A number from 0 to 1 that only seed, member and time decide: a replay draws the same."""
    assert member.serving is not None
    key = f"{state.spec.seed} {member.incarnation} {member.serving.age_s!r}"
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:6], "big") / 2**48


def _situation(serving: Serving) -> str:
    return f"pressure {serving.expected:.2f}, more than in {rank(serving):.0%} of the last minutes"


def fill_quorum(state: State, now: float) -> Iterator[Instruction]:
    """If a round waits for K workers and too few are awake, call the deferred ones with the least pressure, too."""
    quorum = state.spec.rounds.quorum
    deferred = [member for member in state.members.values() if member.live and member.deferred]
    if not deferred or quorum == "all":
        return
    there = sum(eligibility.paces(member, state, now) for member in state.members.values())
    if not 0 < there < quorum:
        return
    for member in sorted(deferred, key=_pressure)[: quorum - there]:
        yield begin(state, member, f"{there} others are too few for rounds.quorum = {quorum}")


def _pressure(member: Member) -> tuple[float, int]:
    assert member.serving is not None
    return member.serving.expected, member.incarnation


def explain(member: Member, state: State) -> str | None:
    """What the member does about its requests, in one sentence; None if its machine serves none."""
    if (serving := member.serving) is None:
        return None
    if serving.stage == "synchronizing":
        return "synchronizes now"
    if (why := like_any_other(serving, state)) is not None:
        return f"synchronizes like any other: {why}"
    often = f"a synchronization every {period_s(state):.0f} s on average (serving.every_s)"
    return f"deferred: {_situation(serving)}; {often}"
